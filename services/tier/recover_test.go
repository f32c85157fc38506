package tier_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// survivorDisk holds the replicas that a broker had when it went down.
type survivorDisk map[storage.SegmentID]survivingReplica

type survivingReplica struct {
	base storage.Offset
	segmenttest.Sealed
}

func (d survivorDisk) Info(id storage.SegmentID) (rangelog.Info, error) {
	r, ok := d[id]
	if !ok {
		return rangelog.Info{}, storage.ErrUnknownSegment
	}
	return rangelog.Info{Base: r.base, End: r.End}, nil
}

func (d survivorDisk) ValidPrefix(id storage.SegmentID, _ storage.End) (have rangelog.Recorded, fault, err error) {
	_, err = d.Info(id)
	return rangelog.Recorded{End: d[id].End, Bytes: d[id].Bytes, Digest: d[id].Digest}, nil, err
}

// diskAt has the sealed segments of a view, and the first batch of its open ones.
func diskAt(w *World, v *metadata.View) survivorDisk {
	disk := survivorDisk{}
	for t := range v.Topics {
		for _, r := range t.Ranges() {
			for _, seg := range r.Sealed {
				disk[seg.ID] = survivingReplica{seg.Base, w.Made[seg.ID]}
			}
			if seg := r.Open; seg != nil {
				disk[seg.ID] = survivingReplica{seg.Base, segmenttest.Build(w.T, seg.ID, seg.Base, 1)}
			}
		}
	}
	return disk
}

func split(w *World, t *metadata.Topic, k int) {
	w.MustApply(&metadata.ReplaceRanges{
		TopicName: t.Name, Topic: t.UID, Ranges: []storage.RangeID{w.Topic(t.UID).Owners()[k].ID},
	})
}

// runHistory seals, splits, creates and flushes at random, and then kills the
// cluster. It returns the state after every command, and the flushed segments.
func runHistory(w *World, rng *rand.Rand) (states []*metadata.View, flushed []*metadata.Segment) {
	w.LoseResponse = func(metadata.Command) bool {
		states = append(states, w.Machine.View())
		return false
	}
	all := []*metadata.Topic{w.CreateTopic("t0", 1)}
	w.StartAll()
	for range 16 {
		t := w.Topic(all[rng.IntN(len(all))].UID)
		switch k := rng.IntN(len(t.Owners())); rng.IntN(8) {
		case 0:
			all = append(all, w.CreateTopic(fmt.Sprint("t", len(all)), 1))
		case 1:
			split(w, t, k)
		case 2:
			Pass(3 * time.Second) // uploads get ahead of the manifest
		case 3, 4:
			if err := w.Brokers[BrokerB].Service.Flush(w.T.Context(), t.Name, nil); err != nil {
				w.T.Fatal(err)
			}
			flushed = slices.AppendSeq(flushed, topics.SealedSegments(w.Topic(t.UID)))
		default:
			w.Seal(t, k, 3, BrokerB, BrokerA, BrokerC)
		}
	}
	w.KillAll()
	w.LoseResponse = nil
	return states, flushed
}

// recoverFrom merges the bucket into an old state, which then becomes the world's.
func recoverFrom(w *World, old recovery.Metadata, on restore.Survivor, bucketErr error) *restore.Merged {
	open := func(context.Context, string) (objectstore.Bucket, error) { return w.Store, bucketErr }
	on.Timeline = cmp.Or(on.Timeline, 0x77)
	on.Self, on.Nonce, on.Now = BrokerA, metadata.Nonce{0x77}, storage.Time(time.Now().UnixNano())
	merged, err := restore.SurveyBuckets(w.T.Context(), old, "mem:/", open).Merge(on)
	if err != nil {
		w.T.Fatal(err)
	}
	var image bytes.Buffer
	if err := errors.Join(merged.Metadata.Vnodes[0].WriteSnapshot(&image), w.Machine.Restore(&image)); err != nil {
		w.T.Fatal(err)
	}
	w.Root = *merged.Metadata.Root
	return merged
}

// checkRecoveredTopic compares a recovered topic with the one that was lost.
func checkRecoveredTopic(w *World, t, lost *metadata.Topic, disk survivorDisk) {
	for _, r := range t.Owners() {
		if r.State != metadata.RangeActive || r.ID.Timeline == 0 {
			w.T.Errorf("range %s continues in the lost timeline", r.ID)
		}
	}
	for was := range topics.SealedSegments(lost) {
		r := t.Range(was.ID.Range)
		if r == nil {
			if gone, _ := (metadata.Lineage{Topic: t}).Range(was.ID.Range); len(gone.Cut) == 0 {
				w.T.Errorf("a cursor in range %s has nowhere to continue", was.ID.Range)
			}
			continue
		}
		seg := r.SegmentAt(was.Base)
		if seg == nil {
			w.T.Errorf("segment %s is lost without a gap", was.ID)
			continue
		}
		kept, _, _ := seg.Remaining()
		if kept < disk[was.ID].End || (kept < was.End && seg.Loss() == nil) {
			w.T.Errorf("segment %s of %d records ends at %d; the survivor has %d",
				was.ID, was.End, kept, disk[was.ID].End)
		}
		if _, local := disk[seg.ID]; seg.HasData() && seg.Object == nil && !local {
			w.T.Errorf("segment %s is neither readable nor marked as lost", seg.ID)
		}
	}
}

// TestRecoverySimulation recovers from a survivor that stopped after a random
// command. Every fourth recovery cannot read the bucket.
func TestRecoverySimulation(t *testing.T) {
	inv.Covers(t, "INV-C16", "INV-T18")
	for seed := range uint64(60) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			Bubble(t, func(_ *testing.T, w *World) { simulateRecovery(w, rand.New(rand.NewPCG(seed, 0)), seed%4 == 3) })
		})
	}
}

func simulateRecovery(w *World, rng *rand.Rand, unreachable bool) {
	t := w.T
	w.Grace = time.Second
	w.CompleteRoot()
	first := w.CachedState()
	states, flushed := runHistory(w, rng)
	lost, survivor := w.View(), states[rng.IntN(len(states))]
	old := recovery.Metadata{
		Root: []*root.State{first, w.CachedState()}[rng.IntN(2)], Vnodes: map[uint32]*metadata.View{0: survivor},
	}
	disk := diskAt(w, survivor)
	var bucketErr error
	if unreachable {
		bucketErr = objectstore.ErrUnavailable
	}
	if merged := recoverFrom(
		w,
		old,
		restore.Survivor{Disk: disk},
		bucketErr,
	); (len(merged.Skipped) > 0) != unreachable {
		t.Fatalf("skipped: %v", merged.Skipped)
	}
	a := w.Brokers[BrokerA]
	clear(a.Disk)
	for id, replica := range disk {
		a.Disk[id] = replica.File
	}
	a.Start()
	for topic := range w.View().Topics {
		checkRecoveredTopic(w, topic, lost.TopicByUID(topic.UID), disk)
		split(w, topic, 0)
		w.Seal(topic, 0, 2, BrokerA)
		if unreachable {
			continue
		}
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		if err := a.Service.Flush(ctx, topic.Name, nil); err != nil {
			t.Errorf("tiering does not resume: %v", err)
		}
		cancel()
	}
	Pass(time.Minute)
	if _, err := a.Service.Sweep.SweepBuckets(t.Context(), false); err != nil && !unreachable {
		t.Error(err)
	}
	for _, was := range flushed {
		key := a.Service.Buckets.Key(was)
		if w.Object(key) == nil {
			t.Errorf("flushed object %s was deleted", key)
		}
		if unreachable {
			continue
		}
		topic := w.Topic(was.ID.Range.Topic)
		if topic == nil {
			t.Fatalf("the topic of flushed segment %s is missing", was.ID)
		}
		if seg := topic.Segment(was.ID); seg == nil || seg.Object == nil || seg.Loss() != nil ||
			a.Service.Buckets.Key(seg) != key {
			t.Errorf("flushed segment %s is recovered as %+v", was.ID, seg)
		}
	}
}

// An open segment with a replica on another remaining broker is left to the seal protocol.
func TestRecoveredRangeEndsWithItsOpenSegment(t *testing.T) {
	inv.Covers(t, "INV-C16")
	w := NewWorld(t)
	w.CompleteRoot()
	topic := w.CreateTopic("orders", 1)
	open := metadata.OpenSegment{
		TopicName: topic.Name, Topic: topic.UID, Range: topic.Ranges()[0].ID, Nonce: w.NextNonce(), Time: 1,
		Replicas: []storage.BrokerID{BrokerB}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
		Header: []byte("header"),
	}
	seg := w.MustApply(&open).Segment
	old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: w.View()}}
	recoverFrom(w, old, restore.Survivor{Others: open.Replicas, Disk: survivorDisk{}}, nil)
	open.Seq, open.Base, open.Nonce = 1, 5, w.NextNonce()
	w.MustApply(&metadata.SealSegment{
		TopicName: topic.Name,
		Topic:     topic.UID,
		Segment:   seg.ID,
		Nonce:     w.NextNonce(),
		End:       5,
		DataBytes: 100,
		Digest:    1,
		Holders:   open.Replicas,
		Time:      2,
		Reason:    metadata.SealSize,
		Next:      &open,
	})
	now := w.Topic(topic.UID)
	ended, next := now.Range(seg.ID.Range), now.Owners()[0]
	if ended.Open != nil || ended.Last().Loss() == nil || ended.Last().Loss().From != 5 || next.ID.Timeline == 0 {
		t.Errorf("range %+v is followed by %+v", ended, next)
	}
}

// A vnode that missed its split knows no topic.
func TestRecoveryRefillsAVnodeFromTheBucket(t *testing.T) {
	inv.Covers(t, "INV-Z5")
	Bubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		topic := w.CreateTopic("orders", 1)
		flushed := w.Seal(topic, 0, 3, BrokerB)
		w.StartAll()
		if err := w.Brokers[BrokerB].Service.Flush(t.Context(), topic.Name, nil); err != nil {
			t.Fatal(err)
		}
		w.KillAll()
		empty := metadata.New(storage.CurrentLevel).View().WithArc(ClusterID, 0, 1, w.View().Arcs()[0])
		old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: empty}}
		recoverFrom(w, old, restore.Survivor{Disk: survivorDisk{}}, nil)
		if seg := w.Topic(topic.UID).Segment(flushed.ID); seg == nil || seg.Object == nil || seg.End != flushed.End {
			t.Errorf("the flushed segment is recovered as %+v", seg)
		}
	})
}

func TestRecoveryRepeatsARaiseOfTheFactorThatTheSurvivorMissed(t *testing.T) {
	inv.Covers(t, "INV-A7")
	Bubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		w.Root.RaiseBuiltInFactor(1)
		topic := w.CreateTopic("orders", 1)
		old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: w.View()}}
		w.Root.RaiseBuiltInFactor(3)
		w.Root.PolicyVersion++
		w.Seal(topic, 0, 3, BrokerB)
		w.StartAll()
		if err := w.Brokers[BrokerB].Service.Flush(t.Context(), topic.Name, nil); err != nil {
			t.Fatal(err)
		}
		w.KillAll()
		recoverFrom(w, old, restore.Survivor{Disk: survivorDisk{}}, nil)
		if got := w.Root.BuiltInFactor(); got != 3 {
			t.Errorf("the recovered factor is %d, want 3", got)
		}
	})
}
