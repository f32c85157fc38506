package fetch

// During every roll, the primary stops serving a segment a moment before the metadata has its seal.
// A page waits for that in readPage. This file does the same for the calls that ask about one
// segment, so that a client without retries sees no error from a healthy cluster.

import (
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// rollingReplicas answers from the sealed segment if a call meets a roll. The end of an open
// segment is then its final end, which covers at least as much as the primary would have reported.
// It says nothing about later segments, so an end covers all acknowledged records only if the topic
// came from a linearizable read.
type rollingReplicas struct {
	Replicas
	service *Service
}

func (s *Service) acrossRolls(replicas Replicas) Replicas {
	return rollingReplicas{replicas, s}
}

// ReadCommittedEnd returns the committed end of an open segment, or its final end if it is rolled
// meanwhile. See rollingReplicas for what that covers.
func (s *Service) ReadCommittedEnd(ctx context.Context, open *metadata.Segment) (storage.End, error) {
	return s.acrossRolls(s.deps.Replicas).Committed(ctx, open)
}

// Committed implements Replicas.
func (r rollingReplicas) Committed(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	end, err := r.Replicas.Committed(ctx, seg)
	if sealed := r.service.awaitSeal(ctx, seg, err); sealed != nil {
		return sealed.End, nil
	}
	return end, err
}

// Latest implements Replicas.
func (r rollingReplicas) Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	end, err := r.Replicas.Latest(ctx, seg)
	if sealed := r.service.awaitSeal(ctx, seg, err); sealed != nil {
		return sealed.End, nil
	}
	return end, err
}

// Read implements Replicas.
func (r rollingReplicas) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	batches, limit, err := r.Replicas.Read(ctx, seg, from, maxBytes, alloc)
	if sealed := r.service.awaitSeal(ctx, seg, err); sealed != nil && sealed.End.Holds(from) {
		return r.Replicas.Read(ctx, sealed, from, maxBytes, alloc)
	}
	return batches, limit, err
}

// awaitSeal returns a segment as it was sealed, if failure says that its primary no longer serves
// it, and the seal arrives within blockedGrace. Otherwise it returns nil. The cache is enough,
// because a seal is final.
func (s *Service) awaitSeal(ctx context.Context, open *metadata.Segment, failure error) *metadata.Segment {
	isRolling := errors.Is(failure, storage.ErrStaleRoute) || errors.Is(failure, storage.ErrFenced)
	if !isRolling || open.State != metadata.SegmentOpen {
		return nil
	}
	uid := open.ID.Range.Topic
	changed, stopWatching := s.deps.Topics.Changed(uid) // before the topic is read, so that no change is missed
	defer stopWatching()
	timeout := time.NewTimer(blockedGrace)
	defer timeout.Stop()
	for {
		t, err := s.deps.Topics.CachedActiveTopic(uid)
		if err != nil {
			return nil
		}
		if hasEnded(t, open.ID) {
			return t.Segment(open.ID) // nil if it has been folded or removed since
		}
		if s.stuck.has(t) {
			return nil
		}
		select {
		case <-changed:
		case <-timeout.C:
			s.stuck.add(open.ID)
			return nil
		case <-ctx.Done():
			return nil
		}
	}
}

// hasEnded reports whether a topic has had a segment, and it is no longer open. The topic can be
// older than the segment.
func hasEnded(t *metadata.Topic, id storage.SegmentID) bool {
	r := t.Range(id.Range)
	return r != nil && id.Seq < r.NextSegment && (r.Open == nil || r.Open.ID != id)
}

// stuckPause is the longest time for which a topic counts as stuck.
const stuckPause = 10 * time.Second

// stuckTopics are those in which a call has recently waited in vain for a seal that is still
// missing. No other wait begins there, or a call about many blocked ranges would wait for each in
// turn.
type stuckTopics struct {
	mu    sync.Mutex
	waits map[storage.TopicUID]failedWait
}

type failedWait struct {
	segment storage.SegmentID
	at      time.Time
}

func (w failedWait) isExpired() bool { return time.Since(w.at) >= stuckPause }

func (s *stuckTopics) add(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waits == nil {
		s.waits = map[storage.TopicUID]failedWait{}
	}
	maps.DeleteFunc(s.waits, func(_ storage.TopicUID, w failedWait) bool { return w.isExpired() })
	s.waits[id.Range.Topic] = failedWait{segment: id, at: time.Now()}
}

func (s *stuckTopics) has(t *metadata.Topic) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	w, ok := s.waits[t.UID]
	return ok && !w.isExpired() && !hasEnded(t, w.segment)
}
