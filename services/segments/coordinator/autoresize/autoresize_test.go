package autoresize

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

const mergeAfter = time.Hour

// world is an idle cluster without consumer groups, whose time passes only in run.
type world struct {
	*fakecluster.Cluster
	rates   *traffic.Snapshot
	updated chan struct{}
}

func (*world) CachedGroupsOf(storage.TopicUID) []controlplane.NamedGroup { return nil }
func (w *world) Snapshot() *traffic.Snapshot                             { return w.rates }
func (w *world) Updated() <-chan struct{}                                { return w.updated }
func (*world) SetSampled([]storage.RangeID)                              {}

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
	const period = 5 * time.Second
	for range d / period {
		w.rates = &traffic.Snapshot{At: w.rates.At + period}
		w.updated <- struct{}{}
		synctest.Wait()
	}
}

// start runs the service for a topic that has been split automatically. The topic gets no writes,
// so only the scan can find it.
func start(t *testing.T, adjust func(*root.Policy)) (*world, *metadata.Topic) {
	w := &world{
		Cluster: fakecluster.New(t, fakecluster.BrokerA), rates: &traffic.Snapshot{}, updated: make(chan struct{}),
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
		ControlPlane: w, Rates: w, Replace: w.replace, Logger: slog.New(slog.DiscardHandler),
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
