package tier_test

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
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// changeTopic applies a random change. The metadata may reject merges and
// retention steps, which then do nothing.
func changeTopic(w *World, rng *rand.Rand, t *metadata.Topic) {
	now := storage.Time(time.Now().UnixNano())
	k, r := rng.IntN(len(t.Owners())), t.Ranges()[rng.IntN(len(t.Ranges()))]
	switch rng.IntN(14) {
	case 0:
		split(w, t, k)
	case 1, 2:
		pair := []storage.RangeID{t.Owners()[max(k-1, 0)].ID, t.Owners()[k].ID}
		_, _ = w.Apply(&metadata.ReplaceRanges{TopicName: t.Name, Topic: t.UID, Ranges: pair})
	case 3, 4:
		if len(r.Sealed) > 0 {
			start := r.Sealed[rng.IntN(len(r.Sealed))].End.Next()
			_, _ = w.Apply(&metadata.AdvanceStart{
				TopicName: t.Name, Topic: t.UID, Range: r.ID, Start: start, Time: now,
			})
		}
	case 5:
		w.MustApply(&metadata.DeleteTopic{Name: t.Name, Nonce: w.NextNonce(), Time: now})
		Pass(time.Millisecond)
		w.CreateTopic(t.Name, 2)
	case 6, 7:
		Pass(3 * time.Second)
	default:
		w.Seal(t, k, 3, BrokerA)
	}
}

// TestRepeatedRecovery recovers twice from histories with merges, retention and
// re-created topics.
func TestRepeatedRecovery(t *testing.T) {
	for seed := range uint64(25) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			Bubble(t, func(_ *testing.T, w *World) {
				rng := rand.New(rand.NewPCG(seed, 1))
				w.Grace = time.Second
				w.CompleteRoot()
				w.CreateTopic("orders", 2)
				w.StartAll()
				loseAndRecover(w, rng, 0x77)
				loseAndRecover(w, rng, 0x33)
				flushTopics(w)
			})
		})
	}
}

func flushTopics(w *World) (flushed []*metadata.Segment) {
	ctx, cancel := context.WithTimeout(w.T.Context(), 5*time.Minute)
	defer cancel()
	for t := range w.View().Topics {
		if err := w.Brokers[BrokerA].Service.Flush(ctx, t.Name, nil); err != nil {
			w.T.Fatalf("flush %s: %v", t.Name, err)
		}
		flushed = slices.AppendSeq(flushed, topics.SealedSegments(w.Topic(t.UID)))
	}
	return flushed
}

func loseAndRecover(w *World, rng *rand.Rand, timeline storage.Timeline) {
	states := []*metadata.View{w.View()}
	var flushed []*metadata.Segment
	for step := range 20 {
		if len(w.CachedTopics(0)) == 0 {
			w.CreateTopic("orders", 2)
		}
		if step%14 == 0 {
			flushed = flushTopics(w)
		}
		changeTopic(w, rng, w.CachedTopics(0)[0])
		states = append(states, w.View())
	}
	w.KillAll()
	lost, survivor := w.View(), states[rng.IntN(len(states))]
	old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: survivor}}
	merged := recoverFrom(w, old, restore.Survivor{Disk: diskAt(w, survivor), Timeline: timeline}, nil)
	if len(merged.Skipped) > 0 {
		w.T.Fatalf("skipped: %v", merged.Skipped)
	}
	w.StartAll()
	Pass(time.Minute)
	for _, was := range flushed {
		if why, _ := lost.ObsoleteReason(metadata.Name{Segment: was.ID}); why != "" || was.Object == nil {
			continue
		}
		seg := w.Topic(was.ID.Range.Topic).Segment(was.ID)
		if seg == nil || seg.Object == nil || w.Object(w.Brokers[BrokerA].Service.Buckets.Key(seg)) == nil {
			w.T.Errorf("flushed segment %s is recovered as %+v", was.ID, seg)
		}
	}
}

// After a recovery without the bucket, reclaiming it must not hide flushed records,
// however far the topic's version has advanced.
func TestReclaimAfterPartialRecovery(t *testing.T) {
	for _, missed := range []string{"nothing", "segment", "range"} {
		t.Run(missed, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				w.CompleteRoot()
				topic := w.CreateTopic("orders", 1)
				w.StartAll()
				w.Seal(topic, 0, 3, BrokerA)
				survivor := w.View()
				if missed == "range" {
					split(w, topic, 0)
				}
				var want error
				if missed != "nothing" {
					w.Seal(topic, 0, 3, BrokerA)
					want = storage.ErrConflict
				}
				flushTopics(w)
				w.KillAll()
				old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: survivor}}
				recoverFrom(w, old, restore.Survivor{Disk: diskAt(w, survivor)}, storage.ErrUnavailable)
				w.StartAll()
				for range 10 {
					w.Seal(topic, 0, 1, BrokerA)
				}
				Pass(time.Minute)
				if err := w.Brokers[BrokerA].Service.Reclaim(t.Context(), ""); !errors.Is(err, want) {
					t.Errorf("reclaim: %v, want %v", err, want)
				}
			})
		})
	}
}
