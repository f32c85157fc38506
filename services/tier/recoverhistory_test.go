package tier

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// changeTopic applies a random change. The metadata may reject merges and
// retention steps, which then do nothing.
func (w *world) changeTopic(rng *rand.Rand, t *metadata.Topic) {
	now := storage.Time(time.Now().UnixNano())
	k, r := rng.IntN(len(t.Owners())), t.Ranges()[rng.IntN(len(t.Ranges()))]
	switch rng.IntN(14) {
	case 0:
		w.split(t, k)
	case 1, 2:
		pair := []storage.RangeID{t.Owners()[max(k-1, 0)].ID, t.Owners()[k].ID}
		_, _ = w.command(&metadata.ReplaceRanges{TopicName: t.Name, Topic: t.UID, Ranges: pair})
	case 3, 4:
		if len(r.Closed) > 0 {
			start := r.Closed[rng.IntN(len(r.Closed))].End.Next()
			_, _ = w.command(&metadata.AdvanceStart{
				TopicName: t.Name, Topic: t.UID, Range: r.ID, Start: start, Time: now,
			})
		}
	case 5:
		w.must(&metadata.DeleteTopic{Name: t.Name, Nonce: w.nonce(), Time: now})
		pass(time.Millisecond)
		w.topic(t.Name, 2)
	case 6, 7:
		pass(3 * time.Second)
	default:
		w.seal(t, k, 3, brokerA)
	}
}

// TestRepeatedRecovery recovers twice from histories with merges, retention and
// re-created topics.
func TestRepeatedRecovery(t *testing.T) {
	for seed := range uint64(25) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble(t, func(_ *testing.T, w *world) {
				rng := rand.New(rand.NewPCG(seed, 1))
				w.grace = time.Second
				w.completeRoot()
				w.topic("orders", 2)
				w.startAll()
				w.loseAndRecover(rng, 0x77)
				w.loseAndRecover(rng, 0x33)
				w.flushTopics()
			})
		})
	}
}

func (w *world) flushTopics() (flushed []*metadata.Segment) {
	ctx, cancel := context.WithTimeout(w.t.Context(), 5*time.Minute)
	defer cancel()
	for t := range w.view().Topics {
		if err := w.brokers[brokerA].service.Flush(ctx, t.Name, nil); err != nil {
			w.t.Fatalf("flush %s: %v", t.Name, err)
		}
		flushed = slices.AppendSeq(flushed, topics.SealedSegments(w.record(t.UID)))
	}
	return flushed
}

func (w *world) loseAndRecover(rng *rand.Rand, timeline storage.Timeline) {
	states := []*metadata.View{w.view()}
	var flushed []*metadata.Segment
	for step := range 20 {
		if len(w.CachedTopics(0)) == 0 {
			w.topic("orders", 2)
		}
		if step%14 == 0 {
			flushed = w.flushTopics()
		}
		w.changeTopic(rng, w.CachedTopics(0)[0])
		states = append(states, w.view())
	}
	w.killAll()
	lost, survivor := w.view(), states[rng.IntN(len(states))]
	old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: survivor}}
	merged := w.recoverFrom(old, restore.Survivor{Disk: w.diskAt(survivor), Timeline: timeline}, nil)
	if len(merged.Skipped) > 0 {
		w.t.Fatalf("skipped: %v", merged.Skipped)
	}
	w.startAll()
	pass(time.Minute)
	for _, was := range flushed {
		if why, _ := lost.ObsoleteReason(metadata.Name{Segment: was.ID}); why != "" || was.Object == nil {
			continue
		}
		seg := w.record(was.ID.Range.Topic).Segment(was.ID)
		if seg == nil || seg.Object == nil || w.object(w.brokers[brokerA].service.Buckets.Key(seg)) == nil {
			w.t.Errorf("flushed segment %s is recovered as %+v", was.ID, seg)
		}
	}
}

// After a recovery without the bucket, reclaiming it must not hide flushed records,
// however far the topic's version has advanced.
func TestReclaimAfterPartialRecovery(t *testing.T) {
	for _, missed := range []string{"nothing", "segment", "range"} {
		t.Run(missed, func(t *testing.T) {
			bubble(t, func(t *testing.T, w *world) {
				w.completeRoot()
				topic := w.topic("orders", 1)
				w.startAll()
				w.seal(topic, 0, 3, brokerA)
				survivor := w.view()
				if missed == "range" {
					w.split(topic, 0)
				}
				var want error
				if missed != "nothing" {
					w.seal(topic, 0, 3, brokerA)
					want = storage.ErrConflict
				}
				w.flushTopics()
				w.killAll()
				old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: survivor}}
				w.recoverFrom(old, restore.Survivor{Disk: w.diskAt(survivor)}, storage.ErrUnavailable)
				w.startAll()
				for range 10 {
					w.seal(topic, 0, 1, brokerA)
				}
				pass(time.Minute)
				if err := w.brokers[brokerA].service.Reclaim(t.Context(), ""); !errors.Is(err, want) {
					t.Errorf("reclaim: %v, want %v", err, want)
				}
			})
		})
	}
}
