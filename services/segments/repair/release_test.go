package repair

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

const (
	brokerE storage.BrokerID = 0xe5
	brokerF storage.BrokerID = 0xf6
)

type ids = []storage.BrokerID

// newShrinkingWorld returns six brokers with a bucket, and decommissions D, E and F.
func newShrinkingWorld(t *testing.T) (*world, *metadata.Topic) {
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD, brokerE, brokerF)
	w.SetIntact(true)
	w.State.Policy.Tiering, w.State.Policy.TieringBucket = true, "dir:/b"
	for _, id := range (ids{brokerD, brokerE, brokerF}) {
		w.UpdateBroker(id, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	}
	return w, w.AddTopic("t")
}

// addSealedAgo records a segment that was sealed some time ago.
func (w *world) addSealedAgo(t *metadata.Topic, age time.Duration, set ...storage.BrokerID) *metadata.Segment {
	return w.sealAgo(t, w.AddOpen(t, 2, set...), age)
}

func (w *world) sealAgo(t *metadata.Topic, open *metadata.Segment, age time.Duration) *metadata.Segment {
	nonce, _ := w.NewNonce()
	return w.MustApply(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: open.ID, Nonce: nonce, End: storage.EndAfter(open.Base, 10),
		DataBytes: 1000, Digest: 77, Holders: open.Replicas, Reason: metadata.SealSize,
		Time: storage.Time(time.Now().Add(-age).UnixNano()),
	}).Segment
}

// runScans runs both scans of s and the copies that they plan, until nothing is left to do.
func (w *world) runScans(s *Service) {
	ctx := w.T.Context()
	for range 8 {
		s.addReplicas(ctx, s.listTopics(true))
		for _, w.Self = range (ids{brokerC, brokerB, brokerA}) {
			w.service().Upkeep.Heal(ctx, watch.Changes{All: true})
		}
		s.dropReplicas(ctx, s.listTopics(true))
	}
}

func (w *world) countCopies(seg *metadata.Segment) (n int) {
	for _, id := range w.Segment(seg.ID).Replicas {
		if !slices.Contains(seg.Replicas, id) {
			n++
		}
	}
	return n
}

func TestDecommissionEvictsOnlyWhatAVerifiedObjectReplaces(t *testing.T) {
	inv.Covers(t, "INV-T20")
	const old, recent = 2 * retryWindow, retryWindow / 2
	oneLeaves, allLeave := ids{brokerD, brokerA, brokerB}, ids{brokerD, brokerE, brokerF}
	for name, c := range map[string]struct {
		age            time.Duration
		set            ids
		isLast         bool
		arrange        func(*world)
		wanted, copies int
	}{
		"old":                  {age: old, set: oneLeaves, wanted: 2},
		"recent":               {age: recent, set: oneLeaves, wanted: 2},
		"recent, two leave":    {age: recent, set: ids{brokerD, brokerE, brokerA}, wanted: 1},
		"recent, all leave":    {age: recent, set: allLeave, wanted: 1, copies: 1},
		"last of its range":    {age: old, set: oneLeaves, isLast: true, wanted: 3, copies: 1},
		"last, and all leave":  {age: old, set: allLeave, isLast: true, wanted: 3, copies: 3},
		"recent, broker down":  {age: recent, set: oneLeaves, arrange: takeOffline(brokerD), wanted: 3, copies: 1},
		"old, all are offline": {age: old, set: allLeave, arrange: takeOffline(allLeave...), wanted: 0},
		"local retention": {age: old, set: allLeave, wanted: 1, copies: 1, arrange: func(w *world) {
			w.State.Policy.LocalRetentionMaxAge = tiering.Max(2 * old)
		}},
		"failing bucket": {age: old, set: oneLeaves, wanted: 3, copies: 1, arrange: func(w *world) {
			w.ObjectErr = storage.ErrUnavailable
		}},
	} {
		w, topic := newShrinkingWorld(t)
		seg := w.addSealedAgo(topic, c.age, c.set...)
		w.Upload(topic, seg)
		if !c.isLast {
			w.addSealedAgo(topic, c.age, brokerA, brokerB, brokerC)
		}
		if c.arrange != nil {
			c.arrange(w)
		}
		s := w.service()
		s.dropReplicas(t.Context(), s.listTopics(true))
		if got, want := s.CountBytesToCopy(), uint64(c.copies)*seg.DataBytes; got != want {
			t.Errorf("%s: %d bytes are left to copy, want %d", name, got, want)
		}
		w.runScans(s)
		now := w.Segment(seg.ID)
		if now.WantedReplicas(3) != c.wanted || len(now.Replicas) != c.wanted || w.countCopies(seg) != c.copies ||
			slices.ContainsFunc(now.Replicas, s.isDecommissioned) {
			t.Errorf("%s: replicas %v of %d, want %d on the brokers that stay, %d of them copied",
				name, now.Replicas, now.WantedReplicas(3), c.wanted, c.copies)
		}
	}
}

func takeOffline(brokers ...storage.BrokerID) func(*world) {
	return func(w *world) {
		for _, id := range brokers {
			w.Absent[id] = time.Minute
		}
	}
}

func TestWorkingBrokersEvictTheLastReplicasThemselves(t *testing.T) {
	inv.Covers(t, "INV-T20")
	w, topic := newShrinkingWorld(t)
	seg := w.addSealedAgo(topic, 2*retryWindow, brokerD, brokerE, brokerF)
	w.Upload(topic, seg)
	w.addSealedAgo(topic, 0, brokerA, brokerB, brokerC)
	takeOffline(brokerF)(w)
	s := w.service()
	if got := s.CountBytesToCopy(); got != 0 {
		t.Errorf("%d bytes are left to copy, want none", got)
	}
	w.runScans(s)
	if now := w.Segment(seg.ID); now.WantedReplicas(3) != 0 || !slices.Equal(now.Replicas, ids{brokerD, brokerE}) {
		t.Errorf("replicas %v of %d, want those of the online brokers, and a target of 0",
			now.Replicas, now.WantedReplicas(3))
	}
}

func TestEvictionLeavesAReplicaThatCanBeRead(t *testing.T) {
	inv.Covers(t, "INV-T20")
	for name, offline := range map[string]storage.BrokerID{"it leaves too": brokerF, "it stays": brokerA} {
		w, topic := newShrinkingWorld(t)
		seg := w.addSealedAgo(topic, retryWindow/2, brokerD, brokerE, offline)
		w.Upload(topic, seg)
		w.addSealedAgo(topic, 0, brokerA, brokerB, brokerC)
		takeOffline(offline)(w)
		s := w.service()
		s.dropReplicas(t.Context(), s.listTopics(true))
		if got, want := w.Segment(seg.ID).Replicas, (ids{brokerE, offline}); !slices.Equal(got, want) {
			t.Errorf("a broker is offline, and %s: got the replicas %v, want %v", name, got, want)
		}
		delete(w.Absent, brokerA)
		w.runScans(s)
		if got := w.Segment(seg.ID).Replicas; len(got) != 1 || s.isDecommissioned(got[0]) {
			t.Errorf("%s: got the replicas %v in the end, want one on a broker that stays", name, got)
		}
	}
}

func TestEvictionDropsNothingAfterAConcurrentChange(t *testing.T) {
	w, topic := newShrinkingWorld(t)
	seg := w.addSealedAgo(topic, 2*retryWindow, brokerD, brokerA, brokerB)
	w.Upload(topic, seg)
	w.addSealedAgo(topic, 0, brokerA, brokerB, brokerC)
	s := w.service()
	// While the object is being read, the brokers that stay evict their replicas.
	s.deps.CheckObject = func(_ context.Context, seg *metadata.Segment) error {
		now := w.MustApply(&metadata.DropLocal{
			TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
		}).Segment
		for _, b := range (ids{brokerA, brokerB}) {
			now = w.MustApply(&metadata.UpdateReplicas{
				TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(now.ReplicaVersion),
				Change: metadata.ReplicaDrop, Broker: b,
			}).Segment
		}
		return nil
	}
	s.dropReplicas(t.Context(), s.listTopics(true))
	if got := w.Segment(seg.ID).Replicas; !slices.Equal(got, ids{brokerD}) {
		t.Errorf("got the replicas %v, want the last one to be left to its broker", got)
	}
}

func TestOneBadObjectCausesOneCopy(t *testing.T) {
	w, topic := newShrinkingWorld(t)
	var all []*metadata.Segment
	for range 40 {
		all = append(all, w.addSealedAgo(topic, 2*retryWindow, brokerA, brokerB, brokerD))
		w.Upload(topic, all[len(all)-1])
	}
	w.addSealedAgo(topic, 0, brokerA, brokerB, brokerC)
	s := w.service()
	s.deps.CheckObject = func(_ context.Context, seg *metadata.Segment) error {
		if seg.ID == all[0].ID {
			return storage.ErrCorrupt
		}
		return nil
	}
	w.runScans(s)
	for i, seg := range all {
		if copied := w.countCopies(seg) > 0; copied != (i == 0) || isAssigned(w.Segment(seg.ID), brokerD) {
			t.Errorf("segment %d has the replicas %v; only the first has a bad object", i, w.Segment(seg.ID).Replicas)
		}
	}
}

func TestDecommissionWaitsBrieflyForAnUpload(t *testing.T) {
	for name, c := range map[string]struct {
		arrange func(*world)
		waits   bool
	}{
		"prompt uploads": {func(*world) {}, true},
		"no bucket":      {func(w *world) { w.State.Policy.TieringBucket = "" }, false},
		"delayed upload": {func(w *world) { w.State.Policy.TieringDelay = time.Hour }, false},
		"lost replica":   {takeOffline(brokerD), false},
	} {
		synctest.Test(t, func(t *testing.T) {
			w, topic := newShrinkingWorld(t)
			c.arrange(w)
			seg := w.addSealedAgo(topic, 0, brokerA, brokerB, brokerD)
			w.addSealedAgo(topic, 0, brokerA, brokerB, brokerC)
			s := w.service()
			w.runScans(s)
			if waits := w.countCopies(seg) == 0; waits != c.waits {
				t.Errorf("%s: waits %v, want %v", name, waits, c.waits)
			}
			<-time.After(uploadWait)
			w.runScans(s)
			if got := w.Segment(seg.ID).Replicas; !slices.Equal(got, ids{brokerA, brokerB, brokerC}) {
				t.Errorf("%s: replicas %v after the wait, want a copy", name, got)
			}
		})
	}
}

func TestDecommissionCopiesOneLastSegmentOfARange(t *testing.T) {
	w, topic := newShrinkingWorld(t)
	earlier := w.addSealedAgo(topic, time.Minute, brokerA, brokerB, brokerD)
	w.Upload(topic, earlier)
	open, s := w.AddOpen(topic, 2, brokerA, brokerB, brokerD), w.service()
	w.runScans(s)
	last := w.sealAgo(topic, open, 0)
	w.runScans(s)
	if a, b := w.countCopies(earlier), w.countCopies(last); a != 0 || b != 1 {
		t.Errorf("%d copies of the earlier segment and %d of the last, want 0 and 1", a, b)
	}
}

// countedReplicas counts the replicas that are read in full.
type countedReplicas struct {
	Replicas
	reads *atomic.Int64
}

func (c countedReplicas) Prefix(ctx context.Context, id storage.SegmentID, end storage.End) (wire.Prefix, error) {
	c.reads.Add(1)
	return c.Replicas.Prefix(ctx, id, end)
}

func TestDropReadsOneReplicaOnlyIfTheObjectIsIntact(t *testing.T) {
	inv.Covers(t, "INV-R1")
	for name, c := range map[string]struct {
		objectErr error
		corrupt   ids
		reads     int64
		drops     bool
	}{
		"intact object":           {nil, nil, 1, true},
		"one corrupt replica":     {nil, ids{brokerC}, 2, true},
		"no intact replica":       {nil, ids{brokerA, brokerB, brokerC}, 3, false},
		"bad object":              {storage.ErrCorrupt, nil, 3, true},
		"bad object, and replica": {storage.ErrCorrupt, ids{brokerA}, 3, false},
	} {
		w, topic := newShrinkingWorld(t)
		w.SetReplicationFactor(4)
		seg := w.sealAgo(topic, w.AddOpen(topic, 3, brokerD, brokerA, brokerB, brokerC), time.Minute)
		w.SetReplicationFactor(3)
		w.Upload(topic, seg)
		w.ObjectErr = c.objectErr
		for _, id := range c.corrupt {
			w.SetIntact(false, id)
		}
		var reads atomic.Int64
		s := w.service()
		s.deps.Replicas = func(id storage.BrokerID) Replicas { return countedReplicas{w.Brokers[id], &reads} }
		if drops := w.step(s, seg.ID) != nil; drops != c.drops || reads.Load() != c.reads {
			t.Errorf("%s: drops %v after %d reads, want %v after %d", name, drops, reads.Load(), c.drops, c.reads)
		}
	}
}

// The target stays lowered if a broker stops between the two commands of an eviction.
func TestSurplusOfAPartlyEvictedSegmentIsDropped(t *testing.T) {
	w, topic := newShrinkingWorld(t)
	seg := w.addSealedAgo(topic, time.Minute, brokerD, brokerA, brokerB)
	w.Upload(topic, seg)
	w.MustApply(&metadata.DropLocal{
		TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, Wanted: 1,
		ExpectVersion: uint64(w.Segment(seg.ID).ReplicaVersion),
	})
	w.runScans(w.service())
	if got := w.Segment(seg.ID).Replicas; len(got) != 1 || got[0] == brokerD || w.countCopies(seg) > 0 {
		t.Errorf("replicas %v, want one of those that stay", got)
	}
}
