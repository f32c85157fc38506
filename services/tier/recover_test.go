package tier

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
func (w *world) diskAt(v *metadata.View) survivorDisk {
	disk := survivorDisk{}
	for t := range v.Topics {
		for _, r := range t.Ranges() {
			for _, seg := range r.Closed {
				disk[seg.ID] = survivingReplica{seg.Base, w.made[seg.ID]}
			}
			if seg := r.Open; seg != nil {
				disk[seg.ID] = survivingReplica{seg.Base, segmenttest.Build(w.t, seg.ID, seg.Base, 1)}
			}
		}
	}
	return disk
}

// completeRoot gives the root state the default policy of a bootstrapped cluster, so that it can be
// reloaded.
func (w *world) completeRoot() {
	w.root.PolicyVersion, w.root.Policies, w.root.FoundNonce = 0, nil, metadata.Nonce{1}
	st, err := w.root.Reload()
	if err != nil {
		w.t.Fatal(err)
	}
	w.root = *st
}

func (w *world) split(t *metadata.Topic, k int) {
	w.must(&metadata.ReplaceRanges{
		TopicName: t.Name, Topic: t.UID, Ranges: []storage.RangeID{w.record(t.UID).Owners()[k].ID},
	})
}

// runHistory seals, splits, creates and flushes at random, and then kills the
// cluster. It returns the state after every command, and the flushed segments.
func (w *world) runHistory(rng *rand.Rand) (states []*metadata.View, flushed []*metadata.Segment) {
	w.lose = func(metadata.Command) bool {
		states = append(states, w.machine.View())
		return false
	}
	all := []*metadata.Topic{w.topic("t0", 1)}
	w.startAll()
	for range 16 {
		t := w.record(all[rng.IntN(len(all))].UID)
		switch k := rng.IntN(len(t.Owners())); rng.IntN(8) {
		case 0:
			all = append(all, w.topic(fmt.Sprint("t", len(all)), 1))
		case 1:
			w.split(t, k)
		case 2:
			pass(3 * time.Second) // uploads get ahead of the manifest
		case 3, 4:
			if err := w.brokers[brokerB].service.Flush(w.t.Context(), t.Name, nil); err != nil {
				w.t.Fatal(err)
			}
			flushed = slices.AppendSeq(flushed, topics.SealedSegments(w.record(t.UID)))
		default:
			w.seal(t, k, 3, brokerB, brokerA, brokerC)
		}
	}
	w.killAll()
	w.lose = nil
	return states, flushed
}

// recoverFrom merges the bucket into an old state, which then becomes the world's.
func (w *world) recoverFrom(old recovery.Metadata, on restore.Survivor, bucketErr error) *restore.Merged {
	open := func(context.Context, string) (objectstore.Bucket, error) { return w.store, bucketErr }
	on.Timeline = cmp.Or(on.Timeline, 0x77)
	on.Self, on.Nonce, on.Now = brokerA, metadata.Nonce{0x77}, storage.Time(time.Now().UnixNano())
	merged, err := restore.SurveyBuckets(w.t.Context(), old, "mem:/", open).Merge(on)
	if err != nil {
		w.t.Fatal(err)
	}
	var image bytes.Buffer
	if err := errors.Join(merged.Metadata.Vnodes[0].WriteSnapshot(&image), w.machine.Restore(&image)); err != nil {
		w.t.Fatal(err)
	}
	w.root = *merged.Metadata.Root
	return merged
}

// checkRecoveredTopic compares a recovered topic with the one that was lost.
func (w *world) checkRecoveredTopic(t, lost *metadata.Topic, disk survivorDisk) {
	for _, r := range t.Owners() {
		if r.State != metadata.RangeActive || r.ID.Timeline == 0 {
			w.t.Errorf("range %s continues in the lost timeline", r.ID)
		}
	}
	for was := range topics.SealedSegments(lost) {
		r := t.Range(was.ID.Range)
		if r == nil {
			if gone, _ := (metadata.Lineage{Topic: t}).Range(was.ID.Range); len(gone.Cut) == 0 {
				w.t.Errorf("a cursor in range %s has nowhere to continue", was.ID.Range)
			}
			continue
		}
		seg := r.SegmentAt(was.Base)
		if seg == nil {
			w.t.Errorf("segment %s is lost without a gap", was.ID)
			continue
		}
		kept, _, _ := seg.Remaining()
		if kept < disk[was.ID].End || kept < was.End && seg.Loss() == nil {
			w.t.Errorf("segment %s of %d records ends at %d; the survivor has %d",
				was.ID, was.End, kept, disk[was.ID].End)
		}
		if _, local := disk[seg.ID]; seg.HasData() && seg.Object == nil && !local {
			w.t.Errorf("segment %s is neither readable nor marked as lost", seg.ID)
		}
	}
}

// TestRecoverySimulation recovers from a survivor that stopped after a random
// command. Every fourth recovery cannot read the bucket.
func TestRecoverySimulation(t *testing.T) {
	inv.Covers(t, "INV-C16", "INV-T18")
	for seed := range uint64(60) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble(t, func(_ *testing.T, w *world) { w.simulateRecovery(rand.New(rand.NewPCG(seed, 0)), seed%4 == 3) })
		})
	}
}

func (w *world) simulateRecovery(rng *rand.Rand, unreachable bool) {
	t := w.t
	w.grace = time.Second
	w.completeRoot()
	first := w.CachedState()
	states, flushed := w.runHistory(rng)
	lost, survivor := w.view(), states[rng.IntN(len(states))]
	old := recovery.Metadata{
		Root: []*root.State{first, w.CachedState()}[rng.IntN(2)], Vnodes: map[uint32]*metadata.View{0: survivor},
	}
	disk := w.diskAt(survivor)
	var bucketErr error
	if unreachable {
		bucketErr = objectstore.ErrUnavailable
	}
	if merged := w.recoverFrom(old, restore.Survivor{Disk: disk}, bucketErr); (len(merged.Skipped) > 0) != unreachable {
		t.Fatalf("skipped: %v", merged.Skipped)
	}
	a := w.brokers[brokerA]
	clear(a.disk)
	for id, replica := range disk {
		a.disk[id] = replica.File
	}
	a.start()
	for topic := range w.view().Topics {
		w.checkRecoveredTopic(topic, lost.TopicByUID(topic.UID), disk)
		w.split(topic, 0)
		w.seal(topic, 0, 2, brokerA)
		if unreachable {
			continue
		}
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		if err := a.service.Flush(ctx, topic.Name, nil); err != nil {
			t.Errorf("tiering does not resume: %v", err)
		}
		cancel()
	}
	pass(time.Minute)
	if _, err := a.service.Sweep.SweepBuckets(t.Context(), false); err != nil && !unreachable {
		t.Error(err)
	}
	for _, was := range flushed {
		key := a.service.Buckets.Key(was)
		if w.object(key) == nil {
			t.Errorf("flushed object %s was deleted", key)
		}
		if unreachable {
			continue
		}
		topic := w.record(was.ID.Range.Topic)
		if topic == nil {
			t.Fatalf("the topic of flushed segment %s is missing", was.ID)
		}
		if seg := topic.Segment(was.ID); seg == nil || seg.Object == nil || seg.Loss() != nil ||
			a.service.Buckets.Key(seg) != key {
			t.Errorf("flushed segment %s is recovered as %+v", was.ID, seg)
		}
	}
}

// An open segment with a replica on another remaining broker is left to the seal protocol.
func TestRecoveredRangeEndsWithItsOpenSegment(t *testing.T) {
	inv.Covers(t, "INV-C16")
	w := newWorld(t)
	w.completeRoot()
	topic := w.topic("orders", 1)
	open := metadata.OpenSegment{
		TopicName: topic.Name, Topic: topic.UID, Range: topic.Ranges()[0].ID, Nonce: w.nonce(), Time: 1,
		Replicas: []storage.BrokerID{brokerB}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
		Header: []byte("header"),
	}
	seg := w.must(&open).Segment
	old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: w.view()}}
	w.recoverFrom(old, restore.Survivor{Others: open.Replicas, Disk: survivorDisk{}}, nil)
	open.Seq, open.Base, open.Nonce = 1, 5, w.nonce()
	w.must(&metadata.SealSegment{
		TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, Nonce: w.nonce(), End: 5, DataBytes: 100, Digest: 1,
		Votes: open.Replicas, Time: 2, Reason: metadata.SealSize, Next: &open,
	})
	now := w.record(topic.UID)
	ended, next := now.Range(seg.ID.Range), now.Owners()[0]
	if ended.Open != nil || ended.Last().Loss() == nil || ended.Last().Loss().From != 5 || next.ID.Timeline == 0 {
		t.Errorf("range %+v is followed by %+v", ended, next)
	}
}

// A vnode that missed its split knows no topic.
func TestRecoveryRefillsAVnodeFromTheBucket(t *testing.T) {
	inv.Covers(t, "INV-Z5")
	bubble(t, func(t *testing.T, w *world) {
		w.completeRoot()
		topic := w.topic("orders", 1)
		flushed := w.seal(topic, 0, 3, brokerB)
		w.startAll()
		if err := w.brokers[brokerB].service.Flush(t.Context(), topic.Name, nil); err != nil {
			t.Fatal(err)
		}
		w.killAll()
		empty := metadata.New(storage.CurrentLevel).View().WithArc(cluster, 0, 1, w.view().Arcs()[0])
		old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: empty}}
		w.recoverFrom(old, restore.Survivor{Disk: survivorDisk{}}, nil)
		if seg := w.record(topic.UID).Segment(flushed.ID); seg == nil || seg.Object == nil || seg.End != flushed.End {
			t.Errorf("the flushed segment is recovered as %+v", seg)
		}
	})
}
