package salvage

import (
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/commitnotes"
	"github.com/malachilog/malachi/storage/rangelog"
)

const (
	created              = 100
	intactID, restoredID = storage.BrokerID(7), storage.BrokerID(8)
)

// newIntact returns a broker with one replica. In the cluster, segment 0 has expired, segment 1 has
// the offsets from 10 to 19, and segment 2 was abandoned.
func newIntact(t *testing.T, held rangelog.Info, noted storage.End) (*survivor, *Keeper) {
	r := &metadata.Range{ID: known, State: metadata.RangeActive, Start: 10, SealedEnd: 20, NextSegment: 3}
	r.Sealed = []*metadata.Segment{
		{ID: storage.SegmentID{Range: known, Seq: 1}, State: metadata.SegmentSealed, Base: 10, End: 20},
		{ID: storage.SegmentID{Range: known, Seq: 2}, State: metadata.SegmentAbandoned, Base: 20, End: 20},
	}
	for _, seg := range r.Sealed {
		seg.Replicas, seg.CreateTime, seg.SealTime = []storage.BrokerID{restoredID}, created, created+10
		seg.Quorum, seg.ReplicationFactor, seg.SealReason = 1, 1, metadata.SealPrimaryGone
	}
	empty, _ := newViews(t, metadata.Nonce{}, metadata.TopicActive)
	b := empty.Rebuild(storage.CurrentLevel)
	topic := metadata.Topic{UID: known.Topic, Name: "t", State: metadata.TopicActive, InitialRanges: 1}
	b.Put(topic.WithRecoveredRanges([]*metadata.Range{r}, 1))
	view, err := b.Finish()
	if err != nil {
		t.Fatal(err)
	}
	note := commitnotes.Note{End: noted, Holders: []storage.BrokerID{intactID, restoredID}}
	s := &survivor{current: view, cached: view, held: held, note: note}
	k := s.newKeeper()
	k.Dir.Self = intactID
	return s, k
}

func describeReplica(state string, seq uint32, base storage.Offset, end storage.End, at storage.Time) rangelog.Info {
	held := replica(known, seq, base, end)
	held.State, held.Created = state, at
	return held
}

func TestOnlyCommittedRecordsThatTheClusterLacksAreSaved(t *testing.T) {
	inv.Covers(t, "INV-N1")
	type offsets = []storage.Offset
	for name, c := range map[string]struct {
		held  rangelog.Info
		noted storage.End
		saved offsets
		moved bool
	}{
		"an uncommitted tail":       {describeReplica("open", 1, 10, 30, created), 20, nil, false},
		"a partly noted tail":       {describeReplica("open", 1, 10, 30, created), 21, offsets{20}, false},
		"a lagging follower":        {describeReplica("open", 1, 10, 15, created), 30, nil, false},
		"the same seal":             {describeReplica("sealed", 1, 10, 20, created), 0, nil, false},
		"a lost seal":               {describeReplica("sealed", 1, 10, 30, created), 0, offsets{20}, false},
		"uncommitted and abandoned": {describeReplica("open", 2, 20, 30, created), 0, nil, false},
		"committed and abandoned":   {describeReplica("open", 2, 20, 30, created), 30, offsets{20}, true},
		"an expired segment":        {describeReplica("open", 0, 0, 15, created), 10, nil, false},
		"more than has expired":     {describeReplica("sealed", 0, 0, 15, created), 0, offsets{10}, false},
		"a reused ID":               {describeReplica("open", 1, 12, 15, created), 0, offsets{12}, true},
		"a reused ID and base":      {describeReplica("open", 1, 10, 15, created-1), 0, offsets{10}, true},
		"a corrected clock":         {describeReplica("open", 1, 10, 15, created+1), 15, nil, false},
		"a lost segment":            {describeReplica("sealed", 3, 30, 40, created), 0, offsets{30}, true},
		"a lost empty segment":      {describeReplica("open", 3, 30, 30, created), 0, nil, true},
	} {
		s, k := newIntact(t, c.held, c.noted)
		if err := k.Protect(c.held.ID); err != nil || !slices.Equal(listSaved(k), c.saved) {
			t.Errorf("%s: Protect saved %v: %v", name, listSaved(k), err)
		}
		err := k.Collect(t.Context(), []storage.SegmentID{c.held.ID})
		if err != nil || !slices.Equal(listSaved(k), c.saved) || s.dropped != c.moved {
			t.Errorf("%s: saved %v, dropped %v: %v", name, listSaved(k), s.dropped, err)
		}
		if got := k.Dir.ListSuspects(); slices.Equal(got, []string{restoredID.String()}) != (c.saved != nil) {
			t.Errorf("%s: the suspects are %v", name, got)
		}
	}
}

func TestRaisedCreationTimeIsNoRollback(t *testing.T) {
	inv.Covers(t, "INV-N1")
	held := describeReplica("open", 1, 10, 15, created-1)
	for name, change := range map[string]func(*metadata.Topic){
		"a clock jump":           func(t *metadata.Topic) { t.CorrectedUntil = created },
		"a time from a manifest": func(t *metadata.Topic) { t.Segment(held.ID).SealTime = created },
		"a recovery in progress": func(t *metadata.Topic) { t.Range(known).State = metadata.RangeSealing },
	} {
		s, _ := newIntact(t, held, 15)
		topic := s.cached.TopicByUID(known.Topic)
		before := IsSuperseded(topic, held)
		change(topic)
		if after := IsSuperseded(topic, held); !before || after {
			t.Errorf("%s: superseded without it: %t, with it: %t", name, before, after)
		}
	}
}

func TestReplicaWithAnUnknownSealIsSavedAfterARollback(t *testing.T) {
	inv.Covers(t, "INV-N1")
	s, k := newIntact(t, describeReplica("open", 0, 0, 8, created), 8)
	err := errors.Join(k.Dir.SaveSuspects([]storage.BrokerID{restoredID}), k.Protect(s.held.ID))
	if err != nil || !slices.Equal(listSaved(k), []storage.Offset{0}) {
		t.Errorf("saved %v: %v", listSaved(k), err)
	}
}

func TestErasureWaitsForLostRecordsBeforeAndAfterTheyAreSaved(t *testing.T) {
	inv.Covers(t, "INV-N1")
	topic := &metadata.Topic{UID: known.Topic, Name: "t"}
	s, k := newIntact(t, describeReplica("sealed", 1, 10, 20, created), 20)
	if err := k.CheckAbsent(topic); err != nil {
		t.Errorf("without a loss: %v", err)
	}
	s.held = describeReplica("open", 3, 30, 40, created)
	if err := k.CheckAbsent(topic); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("before the replica is saved: %v", err)
	}
	if err := errors.Join(k.Protect(s.held.ID), k.CheckAbsent(topic)); !errors.Is(err, storage.ErrConflict) {
		t.Errorf("after it is saved: %v", err)
	}
}
