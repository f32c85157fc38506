package audit

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// missAgain is the minimum time between repair attempts for one object.
	missAgain = time.Minute
	// missMost bounds the repair queue. The next check finds any overflow.
	missMost = 256
)

// misses holds segments whose objects were reported missing.
type misses struct {
	ids   chan storage.SegmentID
	mu    sync.Mutex
	tried map[storage.SegmentID]time.Time
}

// Missed schedules a recheck of a segment's object, and a re-upload if it is missing. It does not block.
func (s *Service) Missed(id storage.SegmentID) {
	m, now := &s.misses, time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	for old, at := range m.tried {
		if now.Sub(at) >= missAgain || now.Before(at) {
			delete(m.tried, old)
		}
	}
	if _, tried := m.tried[id]; tried {
		return
	}
	select {
	case m.ids <- id:
		m.tried[id] = now
	default:
	}
}

// missLoop processes the queue of missing objects.
func (s *Service) missLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case id := <-s.misses.ids:
			if err := s.replace(ctx, id); err != nil && ctx.Err() == nil {
				s.log.WarnContext(ctx, "failed to repair a missing object", "segment", id.String(), "error", err)
			}
		}
	}
}

// sees reports whether the segment's object exists with the recorded size. On error the result is unknown.
func (s *Service) sees(ctx context.Context, seg *metadata.Segment) (bool, error) {
	b, err := s.buckets.Of(ctx, seg)
	if err != nil {
		return false, err
	}
	info, err := b.Head(ctx, s.buckets.Key(seg))
	if errors.Is(err, objectstore.ErrNotFound) {
		return false, nil
	}
	return err == nil && info.Size == int64(seg.Object.Bytes), buckets.Error(err)
}

// SeeObject reports whether this broker can see a segment's object. If not, and replace is set, it schedules a repair. Errors: storage.ErrConflict (this broker's metadata has a different object or none), storage.ErrUnavailable.
func (s *Service) SeeObject(ctx context.Context, id storage.SegmentID, attempt uint32, replace bool) (bool, error) {
	seg := s.stored(id)
	if seg == nil || seg.Object.Attempt != attempt {
		return false, fmt.Errorf("object %d of segment %s does not match this broker's metadata: %w", attempt, id, storage.ErrConflict)
	}
	seen, err := s.sees(ctx, seg)
	if err == nil && !seen && replace {
		s.Missed(id)
	}
	return seen, err
}

// stored returns the segment if it has an object and is not deleted, or nil.
func (s *Service) stored(id storage.SegmentID) *metadata.Segment {
	t := s.topics.Active(id.Range.Topic)
	if t == nil {
		return nil
	}
	if seg := t.Segment(id); seg != nil && seg.Object != nil && seg.DeleteTime() == 0 {
		return seg
	}
	return nil
}

// replace confirms that an object is missing and has the responsible broker re-upload it.
func (s *Service) replace(ctx context.Context, id storage.SegmentID) error {
	seg := s.stored(id)
	if seg == nil || s.topics.Paused() { // the operator may be about to move the bucket
		return nil
	}
	seen, err := s.sees(ctx, seg)
	if err != nil {
		return err
	}
	if s.proofs.miss(seg, !seen); seen {
		return nil
	}
	if b := s.looker(seg); b != s.topics.Self {
		_, err := s.deps.SeeObject(ctx, b, id, seg.Object.Attempt, true)
		return err
	}
	if err := s.Unseen(ctx, seg); err != nil {
		return err
	}
	level := slog.LevelError
	if len(seg.Replicas) > 0 {
		level = slog.LevelWarn // it will be re-uploaded
	}
	s.log.Log(ctx, level, "an object is missing from its bucket", "segment", id.String(), "bucket", s.topics.Place(seg.Object.Bucket).URL, "object", s.buckets.Key(seg), "copies", len(seg.Replicas))
	if b, err := s.buckets.Of(ctx, seg); err == nil {
		b.Explained.Forget() // manifests may be missing too
	}
	s.giveUpObject(ctx, seg)
	return nil
}

// Unseen returns nil if no other live broker sees the object. If one does, the URL resolves differently on this broker, for example to an unshared directory. Errors: storage.ErrConflict, storage.ErrUnavailable (a live broker did not respond).
func (s *Service) Unseen(ctx context.Context, seg *metadata.Segment) error {
	for _, b := range s.topics.CachedState().Brokers {
		if b.ID == s.topics.Self || s.topics.Gone(b.ID) {
			continue
		}
		seen, err := s.deps.SeeObject(ctx, b.ID, seg.ID, seg.Object.Attempt, false)
		if err != nil {
			return fmt.Errorf("ask broker %s for object %s: %w", b.ID, s.buckets.Key(seg), err)
		}
		if seen {
			return fmt.Errorf("broker %s sees object %s in %s, but broker %s does not: check that both use the same bucket: %w",
				b.ID, s.buckets.Key(seg), seg.Object.Bucket, s.topics.Self, storage.ErrConflict)
		}
	}
	return nil
}

// Absent returns the topic's segments below until whose objects are missing, stopping once the repair queue would be full. It lists the bucket, which is cheap, and confirms each miss with a HEAD request.
func (s *Service) Absent(ctx context.Context, t *metadata.Topic, until map[storage.RangeID]storage.End) (out []*metadata.Segment, err error) {
	type folder struct {
		b      *buckets.Bucket
		prefix string
	}
	wanted := map[folder]map[string]*metadata.Segment{}
	for _, r := range t.Ranges() {
		for _, seg := range r.Closed {
			if seg.Object == nil || !seg.HasData() || seg.DeleteTime() != 0 || !until[r.ID].Holds(seg.Base) {
				continue
			}
			b, err := s.buckets.Of(ctx, seg)
			if err != nil {
				return nil, err
			}
			f := folder{b, tiering.OfTopic(s.buckets.Cluster, t.UID)}
			if o := seg.Object.Origin; o != nil {
				f.prefix = tiering.OfTopic(o.Cluster, o.Topic)
			}
			if wanted[f] == nil {
				wanted[f] = map[string]*metadata.Segment{}
			}
			wanted[f][s.buckets.Key(seg)] = seg
		}
	}
	copies := 0
	for f, objects := range wanted {
		err := objectstore.Each(ctx, f.b, f.prefix, func(o objectstore.Info) error {
			if seg := objects[o.Key]; seg != nil && o.Size == int64(seg.Object.Bytes) {
				delete(objects, o.Key)
			}
			return nil
		})
		if err != nil {
			return nil, buckets.Error(err)
		}
		for _, seg := range objects {
			seen, err := s.sees(ctx, seg)
			if err != nil {
				return nil, err
			}
			if seen {
				continue
			}
			if out = append(out, seg); len(seg.Replicas) > 0 {
				copies++
			}
			if copies == missMost {
				return out, nil
			}
		}
	}
	return out, nil
}
