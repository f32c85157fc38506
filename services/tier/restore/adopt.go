package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Adopted is the progress of Adopt.
type Adopted struct {
	Segments, Left int
	Bytes          uint64
}

var errPaused = fmt.Errorf("cannot copy objects while tiering is paused: run `malachi tiering resume`: %w",
	storage.ErrConflict)

// needsSource reports whether a segment still depends on its restore source. It must not be
// reported as copied then, or the operator might delete the source.
func (s *Service) needsSource(was *metadata.Segment) bool {
	t := s.topics.Active(was.ID.Range.Topic)
	if t == nil {
		return false
	}
	seg := t.Segment(was.ID)
	return seg != nil && seg.Object != nil && seg.Object.Origin != nil && seg.DeleteTime() == 0
}

// Adopt copies a restored topic's objects into this cluster's bucket, so that the topic no longer
// depends on its source. It can be resumed, and skips corrupt or missing objects. Errors:
// storage.ErrTopicNotFound, ErrInvalid (no destination bucket), ErrConflict (tiering is paused, or
// a concurrent adoption), ErrCorrupt (objects were skipped), ErrUnavailable.
func (s *Service) Adopt(ctx context.Context, name string, progress func(Adopted)) error {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // the refusals below are final
	}
	if err != nil {
		return err
	}
	var foreign []*metadata.Segment
	for seg := range topics.SealedSegments(t) {
		if seg.Object != nil && seg.Object.Origin != nil && seg.DeleteTime() == 0 {
			foreign = append(foreign, seg)
		}
	}
	if len(foreign) == 0 {
		return nil
	}
	p := s.topics.Policy(t)
	if p.Bucket == "" {
		return fmt.Errorf("adopt topic %s: no bucket is configured to copy it to: %w", name, storage.ErrInvalid)
	}
	if s.topics.Paused() {
		return fmt.Errorf("adopt topic %s: %w", name, errPaused)
	}
	b, err := s.buckets.Get(ctx, p.Bucket)
	if err != nil {
		return fmt.Errorf("adopt topic %s: %w", name, err)
	}
	done := Adopted{Left: len(foreign)}
	var bad []error
	for _, seg := range foreign {
		err := s.deps.Upload.Copy(ctx, b, t, seg, p)
		if errors.Is(err, storage.ErrCorrupt) {
			s.log.ErrorContext(ctx, "an object of a restored topic cannot be copied",
				"segment", seg.ID.String(), "bucket", seg.Object.Bucket, "error", err)
			bad = append(bad, err)
			continue
		}
		if err != nil && (!errors.Is(err, storage.ErrConflict) || s.needsSource(seg)) {
			return fmt.Errorf("adopt topic %s: %d of %d segments are copied: %w",
				name, done.Segments, len(foreign), err)
		}
		done.Segments++
		done.Left--
		done.Bytes += seg.Object.Bytes
		if progress != nil {
			progress(done)
		}
	}
	if len(bad) > 0 {
		return fmt.Errorf("adopt topic %s: %d of %d segments were not copied because their objects are corrupt or "+
			"missing; the first: %w", name, len(bad), len(foreign), bad[0])
	}
	return nil
}
