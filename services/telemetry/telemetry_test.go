package telemetry

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	sdk "go.opentelemetry.io/otel/sdk/metric"
	"go.uber.org/goleak"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func uid(i int) storage.TopicUID {
	return storage.TopicUID{1, byte(i), byte(i >> 8), byte(i >> 16)}
}

func topicName(id storage.TopicUID) (string, bool) {
	return fmt.Sprintf("orders-of-shop-%04d", int(id[1])|int(id[2])<<8|int(id[3])<<16), true
}

func opened(t testing.TB, groups int) *Telemetry {
	t.Helper()
	return openedAs(t, groups, Config{})
}

func openedAs(t testing.TB, groups int, cfg Config) *Telemetry {
	t.Helper()
	m, err := New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := m.Close(context.Background()); err != nil && !errors.Is(err, sdk.ErrReaderShutdown) {
			t.Error(err)
		}
	})
	no, none := func() bool { return false }, func() int { return 0 }
	lags := make([]GroupLag, groups)
	for i := range lags {
		lags[i] = GroupLag{"orders", fmt.Sprint("bills-", i), 2, time.Duration(i) * time.Second, 3, 1, nil}
	}
	if err := m.Observe(Gauges{
		Compaction: func() Compaction { return Compaction{} },
		Reserved:   func() map[string]int64 { return map[string]int64{"requests": 0} },
		AccessMode: func() access.Mode { return access.Open },
		Users:      func() []gate.UserUsage { return []gate.UserUsage{{User: "u"}} },
		Survey: func() *redundancy.Survey {
			return redundancy.NewSurvey(redundancy.Cluster{Topics: func(func(*metadata.Topic) bool) {}})
		},
		Journal: func() journal.Stats { return journal.Stats{} }, StorageFailed: no, DiskFull: no, Serving: none,
		Topics: none, Leaderless: none, Offline: none, Blocked: none, HeldTopics: none,
		Disk: func() (uint64, uint64) { return 0, 0 }, DiskReserve: func() uint64 { return 0 },
		Short: func() (int, int64) { return 0, 0 },
		Tier:  func() Tier { return Tier{} }, Lags: func() map[storage.BrokerID]int64 { return nil },
		Groups: func() []GroupLag { return lags }, TopicName: topicName,
	}); err != nil {
		t.Fatal(err)
	}
	return m
}

func scrape(t testing.TB, m *Telemetry) string {
	t.Helper()
	w := httptest.NewRecorder()
	m.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	if w.Code != http.StatusOK {
		t.Fatalf("got %d %s, want status OK", w.Code, w.Body)
	}
	return w.Body.String()
}

var sample = regexp.MustCompile(`(?m)^(malachi_\w+)\{(.*)\} (\S+)$`)

// TestScrapeStaysSmall: a thousand topics that are written and read make less than 1 MB.
func TestScrapeStaysSmall(t *testing.T) {
	m := opened(t, 100)
	for i := range 1000 {
		m.Produced(uid(i), 100, 1<<20, "ok", 1234567*time.Nanosecond)
		m.Fetched(uid(i), 100, 1<<20, 1234567*time.Nanosecond, nil)
	}
	out := scrape(t, m)
	if n := strings.Count(out, "malachi_topic_produce_records_total{"); n != 1000 || len(out) > 1e6 {
		t.Errorf("%d topics in %d bytes", n, len(out))
	}
}

// Excess series are aggregated, and no counter decreases as topics change.
func TestSeriesAreBounded(t *testing.T) {
	const topics = 3000
	m := opened(t, topics)
	before := map[string]float64{}
	for round := range 3 {
		for i := range topics {
			m.Produced(uid(i+round*topics/2), 1, 10, "ok", 0)
		}
		out := scrape(t, m)
		if strings.Contains(out, "otel_metric_overflow") {
			t.Fatal("the SDK has folded what is not to be folded")
		}
		now, series, sum := map[string]float64{}, map[string]int{}, map[string]float64{}
		for _, s := range sample.FindAllStringSubmatch(out, -1) {
			v, err := strconv.ParseFloat(s[3], 64)
			if err != nil {
				t.Fatal(err)
			}
			series[s[1]]++
			sum[s[1]] += v
			if strings.HasPrefix(s[1], "malachi_topic_") {
				now[s[1]+s[2]] = v
			}
		}
		for name, v := range before {
			if now[name] < v {
				t.Errorf("%s fell from %v to %v", name, v, now[name])
			}
		}
		maps.Copy(before, now)
		if n := series["malachi_topic_produce_records_total"]; n != maxSeries+1 {
			t.Errorf("%d series of topics", n)
		}
		if got := sum["malachi_topic_produce_records_total"]; got != float64(topics*(round+1)) {
			t.Errorf("%v records in all in round %d", got, round)
		}
		if got := sum["malachi_group_expired_records"]; got != 3*topics {
			t.Errorf("%v expired records, want %d", got, 3*topics)
		}
		if series["malachi_group_lag_records"] != maxSeries+1 || sum["malachi_group_lag_records"] != 2*topics ||
			!strings.Contains(out, `malachi_group_lag_seconds{group="_others",topic="_others"} 2999`) {
			t.Errorf("%d series of groups, %v records",
				series["malachi_group_lag_records"], sum["malachi_group_lag_records"])
		}
	}
}

func TestFailuresAreNotCountedAsTraffic(t *testing.T) {
	m := opened(t, 0)
	m.Produced(uid(1), 7, 70, "ok", time.Second)
	m.Produced(uid(1), 5, 50, "NO_QUORUM", time.Minute)
	m.Fetched(uid(1), 7, 70, time.Second, nil)
	m.Fetched(uid(1), 0, 0, time.Minute, nil) // nothing came
	m.Fetched(uid(1), 0, 0, time.Minute, errors.New("no"))
	out := scrape(t, m)
	for series, want := range map[string]string{
		"produce_batches": "1", "produce_errors": "1", "produce_records": "7", "produce_bytes": "70",
		"produce_time_seconds": "1", "fetch_pages": "1", "fetch_errors": "1", "fetch_records": "7", "fetch_bytes": "70",
		"fetch_time_seconds": "1",
	} {
		if line := "malachi_topic_" + series + `_total{topic="orders-of-shop-0001"} ` + want +
			"\n"; !strings.Contains(out, line) {
			t.Errorf("missing: %s", line)
		}
	}
}

func TestTimeToFullUsesLastHour(t *testing.T) {
	var p fillEstimator
	now, free := time.Unix(1_800_000_000, 0), uint64(1000e9)
	for range 60 { // 1 GB a minute
		now, free = now.Add(time.Minute), free-1e9
		p.timeToFull(now, free, 40e9)
	}
	if left := p.timeToFull(now, free, 40e9); left < 895*time.Minute || left > 905*time.Minute {
		t.Errorf("900 minutes are reported as %v", left)
	}
	if left := p.timeToFull(now, 40e9, 40e9); left != 0 {
		t.Errorf("a full disk has %v left", left)
	}
	for range 600 {
		now = now.Add(time.Minute)
		p.timeToFull(now, free, 40e9)
	}
	if left := p.timeToFull(now, free, 40e9); left < 30*24*time.Hour {
		t.Errorf("ten hours after the last growth %v are left", left)
	}
	if left := (&fillEstimator{}).timeToFull(now, free, 40e9); left != maxTimeToFull {
		t.Errorf("an unmonitored disk has %v left", left)
	}
}

func BenchmarkScrape(b *testing.B) {
	m := opened(b, 100)
	for i := range 1000 {
		m.Produced(uid(i), 100, 1<<20, "ok", time.Millisecond)
		m.Fetched(uid(i), 100, 1<<20, time.Millisecond, nil)
	}
	for b.Loop() {
		b.SetBytes(int64(len(scrape(b, m))))
	}
}

func BenchmarkRecord(b *testing.B) {
	m := opened(b, 0)
	for b.Loop() {
		m.Produced(uid(1), 100, 1<<20, "ok", time.Millisecond)
		m.Committed(time.Millisecond)
	}
}
