package autoresize

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

const (
	mergeAfter = time.Hour
	period     = 5 * time.Second
)

// world is a cluster whose time passes only in run.
type world struct {
	*fakecluster.Cluster
	rates   *traffic.Snapshot
	updated chan struct{}
	groups  []controlplane.NamedGroup // of every topic
	visits  map[storage.TopicUID]int
}

func (w *world) CachedGroupsOf(uid storage.TopicUID) []controlplane.NamedGroup {
	w.visits[uid]++
	return w.groups
}

func (w *world) Snapshot() *traffic.Snapshot { return w.rates }
func (w *world) Updated() <-chan struct{}    { return w.updated }
func (*world) SetSampled([]storage.RangeID)  {}

func countNoBacklogs(_ context.Context, groups []controlplane.NamedGroup) []map[storage.RangeID]uint64 {
	return make([]map[storage.RangeID]uint64, len(groups))
}

func (w *world) replace(ctx context.Context, d demand.Decision, ids ...storage.RangeID) ([]storage.RangeID, error) {
	t, err := w.ReplaceRanges(ctx, metadata.ReplaceRanges{
		TopicName: "orders", Topic: ids[0].Topic, Ranges: ids, Decision: &d,
	})
	if err != nil {
		return nil, err
	}
	return t.Range(ids[0]).Children, nil
}

func (w *world) run(d time.Duration) {
	for range d / period {
		w.rates = &traffic.Snapshot{At: w.rates.At + period, Ranges: w.rates.Ranges}
		w.updated <- struct{}{}
		synctest.Wait()
	}
}

// start runs the service for a topic that has been split automatically. The topic gets no writes,
// so only the scan can find it.
func start(t *testing.T, adjust func(*root.Policy)) (*world, *metadata.Topic) {
	w := &world{
		Cluster: fakecluster.New(t, fakecluster.BrokerA), rates: &traffic.Snapshot{}, updated: make(chan struct{}),
		visits: map[storage.TopicUID]int{},
	}
	rate := tiering.Max[uint64](1000)
	policy := root.Policy{
		MaxRanges: 8, MergeAfter: tiering.Max(mergeAfter), SplitBytesPerSecond: rate, SplitRecordsPerSecond: rate,
	}
	adjust(&policy)
	w.State.Policies = []root.NamedPolicy{{Name: root.DefaultPolicy, Policy: policy}}
	topic := w.AddTopic("orders")
	if _, err := w.replace(t.Context(), demand.Decision{Cause: demand.CauseBytes}, topic.Owners()[0].ID); err != nil {
		t.Fatal(err)
	}
	s := New(Config{Self: fakecluster.BrokerA, SplitAfter: time.Minute}, Deps{
		ControlPlane: w, Rates: w, Replace: w.replace, CountBacklogs: countNoBacklogs,
		Logger: slog.New(slog.DiscardHandler),
	})
	go s.Run(t.Context())
	return w, topic
}

func TestNothingMergesWhileASplitRateIsOff(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	for name, turnOff := range map[string]func(*root.Policy){
		"bytes":   func(p *root.Policy) { p.SplitBytesPerSecond.On = false },
		"records": func(p *root.Policy) { p.SplitRecordsPerSecond.On = false },
	} {
		synctest.Test(t, func(t *testing.T) {
			w, topic := start(t, turnOff)
			w.run(2 * mergeAfter)
			if n := len(w.Topic(topic.UID).Owners()); n != 2 {
				t.Errorf("without a rate for %s: got %d ranges, want 2", name, n)
			}
		})
	}
}

func TestIdleTopicMergesAfterOneCoordinatorHasWatchedItThroughout(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	synctest.Test(t, func(t *testing.T) {
		w, topic := start(t, func(*root.Policy) {})
		w.run(mergeAfter / 2)
		w.Do(func() { w.Self = fakecluster.BrokerB })
		w.run(10 * time.Second)
		w.Do(func() { w.Self = fakecluster.BrokerA })
		w.run(mergeAfter - time.Minute)
		if n := len(w.Topic(topic.UID).Owners()); n != 2 {
			t.Fatalf("got %d ranges although another broker has had the topic's reports, want 2", n)
		}
		w.run(3 * time.Minute)
		if n := len(w.Topic(topic.UID).Owners()); n != 1 {
			t.Errorf("got %d ranges, want 1", n)
		}
	})
}

func TestTopicIsWatchedBetweenWritesOnlyIfItMaySplit(t *testing.T) {
	for name, c := range map[string]struct {
		bytesPerSecond      float64
		members, wantVisits int
	}{
		"a small write":                   {bytesPerSecond: 1, members: 1, wantVisits: 1},
		"a burst, until its window fails": {bytesPerSecond: 1001, members: 1, wantVisits: 3},
		"a group with idle members":       {bytesPerSecond: 1, members: 8, wantVisits: 13},
	} {
		synctest.Test(t, func(t *testing.T) {
			w, _ := start(t, func(p *root.Policy) { p.SplitForConsumers = true })
			w.groups = []controlplane.NamedGroup{{Name: "workers", Group: &group.Group{
				Members: make([]group.Member, c.members),
			}}}
			id, rate := w.AddTopic("jobs").Owners()[0].ID, traffic.Rate{Bytes: c.bytesPerSecond, Records: 1}
			w.rates = &traffic.Snapshot{Ranges: map[storage.RangeID]traffic.Reading{id: {Latest: rate, Mean: rate}}}
			w.run(period)
			w.rates = &traffic.Snapshot{At: period, Ranges: map[storage.RangeID]traffic.Reading{id: {Mean: rate}}}
			w.run(12 * period)
			if got := w.visits[id.Topic]; got != c.wantVisits {
				t.Errorf("%s: got %d visits, want %d", name, got, c.wantVisits)
			}
		})
	}
}
