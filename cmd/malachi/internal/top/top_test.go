package top

import (
	"context"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func sampled(t *testing.T, at time.Time, texts map[string]string) *sample {
	t.Helper()
	s := &sample{byBroker: map[string]scrape{}, missing: map[string]string{}}
	for _, b := range []string{"a", "b"} {
		s.brokers = append(s.brokers, &v1.Broker{Id: b, State: "serving"})
		got, err := parseMetrics(strings.NewReader(texts[b]))
		if err != nil {
			t.Fatal(err)
		}
		s.byBroker[b] = scrape{at, got}
	}
	return s
}

func TestRatesSumBrokersAndSurviveRestarts(t *testing.T) {
	began := time.Now()
	before := sampled(t, began, map[string]string{
		"a": "malachi_produce_records_total{outcome=\"ok\"} 100\n" +
			"malachi_topic_produce_records_total{topic=\"orders\"} 100\n" +
			"malachi_topic_produce_bytes_total{topic=\"orders\"} 0\n",
		"b": "malachi_produce_records_total{outcome=\"ok\"} 900\n",
	})
	now := sampled(t, began.Add(2*time.Second), map[string]string{
		"a": "malachi_produce_records_total{outcome=\"ok\"} 300\nmalachi_tier_waiting_bytes 12\n" +
			"malachi_topic_produce_records_total{topic=\"orders\"} 300\n" +
			"malachi_topic_produce_bytes_total{topic=\"orders\"} 4000\n" +
			"malachi_topic_produce_records_total{topic=\"quiet\"} 7\n" +
			"malachi_group_lag_records{group=\"bills\",topic=\"orders\"} 5\n" +
			"malachi_group_lag_seconds{group=\"bills\",topic=\"orders\"} 9\n" +
			"malachi_group_lag_records{group=\"done\",topic=\"orders\"} 0\n",
		"b": "malachi_produce_records_total{outcome=\"ok\"} 10\nmalachi_tier_waiting_bytes 12\n" +
			"malachi_tier_oldest_waiting_seconds 3\n",
	})
	now.health = &v1.ClusterHealth{State: v1.ClusterHealth_HEALTHY}
	got := now.ratesSince(before, 10)
	want := View{
		Brokers: []Broker{
			{ID: "a", Name: "a", State: "serving", Written: Flow{Records: 100}}, {ID: "b", Name: "b", State: "serving"},
		},
		Topics:        []Topic{{Name: "orders", Written: Flow{Records: 100, Bytes: 2000}}},
		Groups:        []Group{{Topic: "orders", Name: "bills", Records: 5, Seconds: 9}},
		ToBucketBytes: 12, ToBucketSeconds: 3, Health: "HEALTHY",
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
	if got := now.ratesSince(before, 0); len(got.Topics)+len(got.Groups) > 0 {
		t.Errorf("0 rows: %+v", got)
	}
}

func TestHungBrokerDoesNotSkewRates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		brokers := []*v1.Broker{{Id: "hangs", Alive: true}, {Id: "works", Alive: true}, {Id: "gone"}}
		began := time.Now()
		look := func() *sample {
			return scrapeBrokers(t.Context(), brokers, func(ctx context.Context, b *v1.Broker) ([]byte, error) {
				if b.GetId() == "hangs" {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				return fmt.Appendf(nil, "malachi_produce_records_total{outcome=\"ok\"} %f\n",
					100*time.Since(began).Seconds()), nil
			})
		}
		before := look()
		<-time.After(2 * time.Second)
		brokers[0].Alive = false
		now := look()
		if took := time.Since(began); took != scrapeTimeout+2*time.Second {
			t.Errorf("two looks took %v", took)
		}
		got := now.ratesSince(before, 1).Brokers
		if got[1].Written.Records != 100 || got[0].Missing == "" || got[2].Missing == "" ||
			before.missing["hangs"] == "" {
			t.Errorf("got %+v, want 100 records from the second broker, and the others missing", got)
		}
	})
}

func TestProblemsAreShown(t *testing.T) {
	s := sampled(t, time.Now(), map[string]string{
		"a": "malachi_ready_ratio 0\nmalachi_metadata_leaderless 4\n",
	})
	s.health = &v1.ClusterHealth{
		State:  v1.ClusterHealth_DOWN,
		Causes: []*v1.HealthCause{{Text: "Full.", Broker: "a", Alert: "MalachiDiskFull"}},
	}
	var out strings.Builder
	if err := printView(terminal.Streams{Out: &out}, "table", false, s.ratesSince(s, 10)); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"DOWN", "Full. (ID a; runbook", "not_ready", lagIncomplete} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("no %q in:\n%s", want, &out)
		}
	}
}
