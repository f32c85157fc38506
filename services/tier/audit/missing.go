package audit

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// missingRetryInterval is the minimum time between repair attempts for one object.
	missingRetryInterval = time.Minute
	// forgetInterval is how often the findings are compared with the metadata.
	forgetInterval = 30 * time.Second
	// missingQueueSize bounds the repair queue. The next check finds any overflow.
	missingQueueSize = 256
)

// missingQueue holds segments whose objects were reported missing.
type missingQueue struct {
	ids   chan storage.SegmentID
	mu    sync.Mutex
	tried map[storage.SegmentID]time.Time
}

// ReportMissing schedules a recheck of a segment's object, and a re-upload if it is missing. It
// does not block.
func (s *Service) ReportMissing(id storage.SegmentID) {
	m, now := &s.missing, time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	for old, at := range m.tried {
		if now.Sub(at) >= missingRetryInterval || now.Before(at) {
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

// repairMissingLoop processes the queue of missing objects, and forgets the findings that a repair
// has made obsolete.
func (s *Service) repairMissingLoop(ctx context.Context) {
	tick := time.NewTicker(forgetInterval)
	defer tick.Stop()
	var confirmed map[storage.SegmentID]bool
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			confirmed = s.forgetReplaced(ctx, confirmed)
		case id := <-s.missing.ids:
			jobs.Try(ctx, jobs.Topic(id.Range.Topic), func() {
				if err := s.repairMissing(ctx, id); err != nil && ctx.Err() == nil {
					s.log.WarnContext(ctx, "failed to repair a missing object", "segment", id.String(), "error", err)
				}
			})
		}
	}
}

// forgetReplaced drops the findings about objects that have been replaced, possibly by another
// broker. The status cannot tell that once the segment is folded, and would report it as missing.
// The result holds the folded segments whose findings still apply. Pass it to the next call, so
// that their pages are read only once.
func (s *Service) forgetReplaced(ctx context.Context, confirmed map[storage.SegmentID]bool) map[storage.SegmentID]bool {
	next := map[storage.SegmentID]bool{}
	for id := range s.BadObjects() {
		t := s.topics.Active(id.Range.Topic)
		isFolded := t != nil && t.FoldedAt(id) != nil
		if isFolded && confirmed[id] {
			next[id] = true
		} else if seg := s.lookupTiered(ctx, id); seg != nil {
			s.findings.forgetEarlier(seg)
			next[id] = isFolded
		}
	}
	return next
}

// objectExists reports whether the segment's object exists with the recorded size. On error the
// result is unknown.
func (s *Service) objectExists(ctx context.Context, seg *metadata.Segment) (bool, error) {
	b, err := s.buckets.ForSegment(ctx, seg)
	if err != nil {
		return false, err
	}
	info, err := b.Head(ctx, s.buckets.Key(seg))
	if errors.Is(err, objectstore.ErrNotFound) {
		return false, nil
	}
	return err == nil && info.Size == int64(seg.Object.Bytes), buckets.ToStorageError(err)
}

// SeeObject reports whether this broker can see a segment's object. If not, and replace is set, it
// schedules a repair. Attempt 0 stands for the pending uploads of the segment's topic: they are
// retried soon if replace is set, and otherwise prioritized for a deletion. Errors:
// storage.ErrConflict (this broker's metadata has a different object or none),
// storage.ErrUnavailable.
func (s *Service) SeeObject(ctx context.Context, id storage.SegmentID, attempt uint32, replace bool) (bool, error) {
	if attempt == 0 && replace {
		s.deps.Upload.Probe(ctx, id.Range.Topic)
		return false, nil
	}
	if attempt == 0 {
		s.deps.Upload.Prioritize(id.Range.Topic)
		return false, nil
	}
	seg := s.lookupTiered(ctx, id)
	if seg == nil || seg.Object.Attempt != attempt {
		return false, fmt.Errorf("object %d of segment %s does not match this broker's metadata: %w",
			attempt, id, storage.ErrConflict)
	}
	seen, err := s.objectExists(ctx, seg)
	if err == nil && !seen && replace {
		s.ReportMissing(id)
	}
	return seen, err
}

// lookupTiered returns the segment if it has an object and is not deleted, or nil. It also
// returns nil if the segment is folded and its page is unreadable.
func (s *Service) lookupTiered(ctx context.Context, id storage.SegmentID) *metadata.Segment {
	t := s.topics.Active(id.Range.Topic)
	if t == nil {
		return nil
	}
	if seg, _ := s.buckets.Segment(ctx, t, id); seg != nil && seg.Object != nil && seg.DeleteTime() == 0 {
		return seg
	}
	return nil
}

// repairMissing confirms that an object is missing and has the responsible broker re-upload it.
func (s *Service) repairMissing(ctx context.Context, id storage.SegmentID) error {
	seg := s.lookupTiered(ctx, id)
	if seg == nil || s.topics.Paused() { // the operator may be about to move the bucket
		return nil
	}
	seen, err := s.objectExists(ctx, seg)
	if err != nil {
		return err
	}
	s.findings.setMissing(seg, !seen)
	if seen {
		return nil
	}
	if b := s.auditorOf(seg); b != s.topics.Self {
		_, err := s.deps.SeeObject(ctx, b, id, seg.Object.Attempt, true)
		return err
	}
	if err := s.ConfirmMissingOnPeers(ctx, seg); err != nil {
		return err
	}
	level := slog.LevelError
	if len(seg.Replicas) > 0 {
		level = slog.LevelWarn // it will be re-uploaded
	}
	s.log.Log(ctx, level, "an object is missing from its bucket", "segment", id.String(),
		"bucket", s.topics.Location(seg.Object.Bucket).URL, "object", s.buckets.Key(seg), "copies", len(seg.Replicas))
	if b, err := s.buckets.ForSegment(ctx, seg); err == nil {
		b.ManifestRanges.Clear() // manifests may be missing too
		b.SchemasVersion.Store(0)
	}
	s.requestReupload(ctx, seg)
	return nil
}

// ConfirmMissingOnPeers returns nil if no other live broker sees the object. If one does, the URL
// resolves differently on this broker, for example to an unshared directory. Errors:
// storage.ErrConflict, storage.ErrUnavailable (a live broker did not respond).
func (s *Service) ConfirmMissingOnPeers(ctx context.Context, seg *metadata.Segment) error {
	for _, b := range s.topics.CachedState().Brokers {
		if b.ID == s.topics.Self || s.topics.IsDown(b.ID) {
			continue
		}
		seen, err := s.deps.SeeObject(ctx, b.ID, seg.ID, seg.Object.Attempt, false)
		if err != nil {
			return fmt.Errorf("ask broker %s for object %s: %w", b.ID, s.buckets.Key(seg), err)
		}
		if seen {
			return fmt.Errorf(
				"broker %s sees object %s in %s, but broker %s does not: check that both use the same bucket: %w",
				b.ID, s.buckets.Key(seg), seg.Object.Bucket, s.topics.Self, storage.ErrConflict)
		}
	}
	return nil
}

// location is a key prefix in a bucket.
type location struct {
	b      *buckets.Bucket
	prefix string
}

// FindMissing returns the topic's unfolded segments below until whose objects are missing, stopping
// once the repair queue would be full. It lists the bucket, which is cheap, and confirms each miss
// with a HEAD request.
func (s *Service) FindMissing(
	ctx context.Context, t *metadata.Topic, until map[storage.RangeID]storage.End,
) (out []*metadata.Segment, err error) {
	wanted := map[location]map[string]*metadata.Segment{}
	for _, r := range t.Ranges() {
		for _, seg := range r.Sealed {
			if seg.Object == nil || !seg.HasData() || seg.DeleteTime() != 0 || !until[r.ID].Holds(seg.Base) {
				continue
			}
			b, err := s.buckets.ForSegment(ctx, seg)
			if err != nil {
				return nil, err
			}
			f := location{b, s.topicPrefix(seg, tiering.TopicPrefix)}
			if wanted[f] == nil {
				wanted[f] = map[string]*metadata.Segment{}
			}
			wanted[f][s.buckets.Key(seg)] = seg
		}
	}
	copies := 0
	for f, objects := range wanted {
		if err := removeListed(ctx, f.b, f.prefix, objects, nil); err != nil {
			return nil, err
		}
		for _, seg := range objects {
			seen, err := s.objectExists(ctx, seg)
			if err != nil {
				return nil, err
			}
			if seen {
				continue
			}
			out = append(out, seg)
			if len(seg.Replicas) > 0 {
				copies++
			}
			if copies == missingQueueSize {
				return out, nil
			}
		}
	}
	return out, nil
}
