package main

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
)

// metricsPage has a row for each instrument that package telemetry declares, as Prometheus gets it.
func metricsPage(t *testing.T) string {
	copier := telemetry.ForCopier(func() telemetry.CopierTotals { return telemetry.CopierTotals{} })
	iceberg := telemetry.ForIceberg(func() telemetry.IcebergTotals { return telemetry.IcebergTotals{} })
	page := "# Metrics\n\nBrokers serve these Prometheus metrics at `/metrics` on the operations port, " +
		"along with Go runtime\nand process metrics. See [monitoring](../operate/monitoring.md).\n\n" +
		tabulateMetrics(scrapeBroker(t)) +
		"\nA broker reports up to 1,998 topics and groups individually, and sums the rest as `_others`.\n" +
		"\n## Copiers\n\nA [copier](../kafka/mirrors.md) serves these metrics at the address of `--metrics`.\n\n" +
		tabulateMetrics(scrapeClient(t, copier)) +
		"\n## Iceberg writers\n\n[`malachi-iceberg`](../data/iceberg.md) serves these metrics at the address of " +
		"`--metrics`.\n\n" + tabulateMetrics(scrapeClient(t, iceberg))
	for _, name := range listDeclaredMetrics(t) {
		// The exporter appends the unit and the kind.
		row := "\\| `" + strings.ReplaceAll(
			name,
			".",
			"_",
		) + "(_bytes|_seconds|_ratio|_percent)?(_per_second|_total)?` "
		if !regexp.MustCompile(row).MatchString(page) {
			t.Errorf("the page lacks %s: make scrapeBroker use it", name)
		}
	}
	return page
}

func listDeclaredMetrics(t *testing.T) (names []string) {
	files, err := filepath.Glob("../../services/telemetry/*.go")
	if err != nil {
		t.Fatal(err)
	}
	// A name is followed by a unit or a description. The name of an attribute is not.
	declaration := regexp.MustCompile(`"(malachi[._][a-z_.]+)",\s*("|metric\.With)`)
	for _, file := range slices.DeleteFunc(files, func(name string) bool { return strings.HasSuffix(name, "_test.go") }) {
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range declaration.FindAllSubmatch(source, -1) {
			names = append(names, string(m[1]))
		}
	}
	if len(names) == 0 {
		t.Fatal("found no declaration of a metric")
	}
	return names
}

func tabulateMetrics(scraped string) string {
	var out strings.Builder
	out.WriteString("| metric | type | labels | meaning |\n| --- | --- | --- | --- |\n")
	label := regexp.MustCompile(`(\w+)="`)
	family := regexp.MustCompile(`# HELP (malachi_\S+) (.*)\n# TYPE \S+ (\w+)\n((?:malachi_.*\n)+)`)
	for _, m := range family.FindAllStringSubmatch(scraped, -1) {
		var labels []string
		for _, l := range label.FindAllStringSubmatch(m[4], -1) {
			if l[1] != "le" {
				labels = append(labels, "`"+l[1]+"`")
			}
		}
		slices.Sort(labels)
		labels = slices.Compact(labels)
		fmt.Fprintf(&out, "| `%s` | %s | %s | %s |\n", m[1], m[3], strings.Join(labels, ", "), m[2])
	}
	return out.String()
}

func scrape(h http.Handler) string {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return w.Body.String()
}

func scrapeClient(t *testing.T, instruments telemetry.Instruments) string {
	c, err := telemetry.NewClient(t.Context(), telemetry.Config{}, slog.New(slog.DiscardHandler), instruments)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	return scrape(c.Handler())
}

// scrapeBroker uses each instrument once, because only a sample shows its labels.
func scrapeBroker(t *testing.T) string {
	m, err := telemetry.New(telemetry.Config{}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	zero := func() bool { return false }
	none := func() int { return 0 }
	sizes := func() []telemetry.TopicSize { return []telemetry.TopicSize{{Topic: "t"}} }
	partition := &v1.RangeNumber{KafkaPartition: new(int32(0))}
	if err := m.ObserveReady(zero); err != nil {
		t.Fatal(err)
	}
	if err := m.Observe(telemetry.Gauges{
		Brokers: func() []telemetry.Broker { return []telemetry.Broker{{IsSelf: true}} },
		Health: func() *v1.ClusterHealth {
			return &v1.ClusterHealth{HotRanges: []*v1.HotRange{{Range: &v1.RangeNumber{}}, {Range: partition}}}
		},
		SealedSizes: sizes, OpenSizes: sizes,
		KafkaConnections: func() int64 { return 0 },
		KafkaJumps:       func() uint64 { return 0 },
		KafkaKeyless:     func() uint64 { return 0 },
		Mirrors:          func() []telemetry.MirrorLag { return []telemetry.MirrorLag{{Topic: "t"}} },
		Transactions:     func() telemetry.Transactions { return telemetry.Transactions{Used: true} },
		Resources: func() telemetry.Resources {
			one := map[string]uint64{"a": 0}
			return telemetry.Resources{Panics: one, Shortages: one}
		},

		Feeds:      func() int64 { return 0 },
		Windows:    func() fetch.WindowStats { return fetch.WindowStats{} },
		Reserved:   func() map[string]int64 { return map[string]int64{"requests": 0} },
		AccessMode: func() access.Mode { return access.Open },
		Users:      func() []gate.UserUsage { return []gate.UserUsage{{User: "u"}} },
		Survey: func() *redundancy.Survey {
			return redundancy.NewSurvey(redundancy.Cluster{Topics: func(func(*metadata.Topic) bool) {}})
		},
		Journal: func() journal.Stats { return journal.Stats{} }, StorageFailed: zero, DiskFull: zero, Serving: none,
		Topics: none, Leaderless: none, Offline: none,
		Disk: func() (uint64, uint64) { return 0, 0 }, DiskReserve: func() uint64 { return 0 },
		Short: func() (int, int64) { return 0, 0 }, Blocked: none, HeldTopics: none, SchemaBytes: none,
		Lags: func() map[storage.BrokerID]int64 { return map[storage.BrokerID]int64{0: 0} },
		Groups: func() []telemetry.GroupLag {
			return []telemetry.GroupLag{{StuckRange: &v1.RangeNumber{}}, {StuckRange: partition}}
		},
		TopicName:       func(storage.TopicUID) (string, bool) { return "", true },
		Tier:            func() telemetry.Tier { return telemetry.Tier{} },
		Compaction:      func() telemetry.Compaction { return telemetry.Compaction{} },
		CertificateEnds: func() time.Time { return time.Time{} },
	}); err != nil {
		t.Fatal(err)
	}
	m.Call("Produce", "ok", 0)
	m.KafkaRequest("Produce", "NONE", 0)
	m.Produced(storage.TopicUID{1}, 1, 1, "ok", 0)
	m.ProducedIf("ok", false)
	m.Fetched(storage.TopicUID{1}, 1, 1, 0, nil)
	m.Decoded(1, 0)
	m.Validated(1, 0)
	m.Committed(0)
	m.Barrier(0)
	m.Transferred("read", "a", "b", 1)
	m.Requested("put", nil, 0)
	scraped := scrape(m.Handler())
	if err := m.Close(t.Context()); err != nil {
		t.Error(err)
	}
	return scraped
}
