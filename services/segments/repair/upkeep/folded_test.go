package upkeep

import (
	"context"
	"log/slog"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

// strayReplica is a broker with one replica, and a cache that may lag.
type strayReplica struct {
	ControlPlane
	Replicas
	disk
	id              storage.SegmentID
	cached, current *metadata.Topic
	dropped         bool
}

func (s *strayReplica) List() ([]storage.SegmentID, error) { return []storage.SegmentID{s.id}, nil }

func (s *strayReplica) CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool) {
	return s.cached, true
}

func (s *strayReplica) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return s.current, nil
}

func (s *strayReplica) Drop(context.Context, storage.SegmentID) error { s.dropped = true; return nil }

// An unfolded segment can be assigned to this broker again.
func TestReplicaOfFoldedSegmentIsDroppedAfterAFreshRead(t *testing.T) {
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}, Seq: 1}
	topic := func(entry *metadata.Segment) *metadata.Topic {
		return metadata.Topic{UID: id.Range.Topic}.WithRecoveredRanges([]*metadata.Range{
			{ID: id.Range, State: metadata.RangeActive, Sealed: []*metadata.Segment{entry}},
		}, 1)
	}
	folded := topic(metadata.NewFolded(id.Range, page.Ref{Last: 1}, 0, &metadata.Location{},
		[]page.Entry{{}, {Seq: 1}}))
	unfolded := topic(&metadata.Segment{ID: id, State: metadata.SegmentSealed, Replicas: []storage.BrokerID{7}})
	for current, want := range map[*metadata.Topic]bool{folded: true, unfolded: false} {
		s := &strayReplica{id: id, cached: folded, current: current}
		New(Deps{
			Self: 7, ControlPlane: s, Own: s, Store: s, Logger: slog.New(slog.DiscardHandler),
			Topics: func(yield func(*metadata.Topic) bool) { yield(folded) },
		}).Heal(t.Context(), watch.Changes{All: true})
		if s.dropped != want {
			t.Errorf("dropped: %t, want %t", s.dropped, want)
		}
	}
}

// fullDisk cannot save a replica.
type fullDisk struct{ keepNothing }

func (fullDisk) Protect(storage.SegmentID) error { return storage.ErrDiskFull }

func TestReplicaIsNotDroppedUntilItIsSaved(t *testing.T) {
	inv.Covers(t, "INV-F4")
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}
	lost := &metadata.Range{ID: id.Range, State: metadata.RangeSealed}
	lost.AppendLostTail(metadata.Segment{ID: id}, metadata.Extent{}, 1)
	topic := metadata.Topic{UID: id.Range.Topic}.WithRecoveredRanges([]*metadata.Range{lost}, 1)
	for keeper, want := range map[Keeper]bool{keepNothing{}: true, fullDisk{}: false} {
		s := &strayReplica{id: id, cached: topic}
		u := New(Deps{ControlPlane: s, Own: s, Keeper: keeper, Logger: slog.New(slog.DiscardHandler)})
		u.finishReplica(t.Context(), id)
		finished := s.dropped
		s.dropped = false
		u.dropReassigned(t.Context(), id)
		if finished != want || s.dropped != want {
			t.Errorf("%T: dropped as lost: %t, as reassigned: %t", keeper, finished, s.dropped)
		}
	}
}

// noWaiters is a broker without waiting appends.
type noWaiters struct{ Local }

func (noWaiters) ResolveAsUnknown(storage.SegmentID, storage.End) {}

func TestReplicaOfAnAbandonedSegmentIsNotDroppedUntilItIsSaved(t *testing.T) {
	inv.Covers(t, "INV-N1")
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}
	r := &metadata.Range{ID: id.Range, Sealed: []*metadata.Segment{{ID: id, State: metadata.SegmentAbandoned}}}
	topic := metadata.Topic{UID: id.Range.Topic}.WithRecoveredRanges([]*metadata.Range{r}, 1)
	for keeper, want := range map[Keeper]bool{keepNothing{}: true, fullDisk{}: false} {
		s := &strayReplica{id: id, cached: topic}
		u := New(
			Deps{ControlPlane: s, Own: s, Local: noWaiters{}, Keeper: keeper, Logger: slog.New(slog.DiscardHandler)},
		)
		if finished := u.finishReplica(t.Context(), id); finished != want || s.dropped != want {
			t.Errorf("%T: finished: %t, dropped: %t", keeper, finished, s.dropped)
		}
	}
}
