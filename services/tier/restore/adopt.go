package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Adopted tells how far an adoption is.
type Adopted struct {
	Segments, Left int
	Bytes          uint64
}

var errPaused = fmt.Errorf("nothing is copied while tiering is paused: malachi tiering resume: %w", storage.ErrConflict)

// needsSource reports whether a segment is still read from the source of its restore: whoever is told that it was copied may delete that.
func (s *Service) needsSource(was *metadata.Segment) bool {
	t := s.topics.Active(was.ID.Range.Topic)
	if t == nil {
		return false
	}
	seg := t.Segment(was.ID)
	return seg != nil && seg.Object != nil && seg.Object.Origin != nil && seg.DeleteTime() == 0
}

// Adopt copies the objects of a restored topic into this cluster's bucket, under its own names, so that it needs its source no more. What was copied stays when
// it is broken off. One whose object is damaged or gone keeps no other from being copied. Errors: storage.ErrTopicNotFound, storage.ErrInvalid (there is no
// bucket to copy to), storage.ErrConflict (tiering is paused, or somebody else is at it), storage.ErrCorrupt (some were not copied, for that reason), storage.ErrUnavailable.
func (s *Service) Adopt(ctx context.Context, name string, told func(Adopted)) error {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // the refusals below are final
	}
	if err != nil {
		return err
	}
	var foreign []*metadata.Segment
	for seg := range topics.Closed(t) {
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
			s.log.ErrorContext(ctx, "an object of a restored topic cannot be copied", "segment", seg.ID.String(), "bucket", seg.Object.Bucket, "error", err)
			bad = append(bad, err)
			continue
		}
		if err != nil && (!errors.Is(err, storage.ErrConflict) || s.needsSource(seg)) {
			return fmt.Errorf("adopt topic %s: %d of %d segments are copied: %w", name, done.Segments, len(foreign), err)
		}
		done.Segments++
		done.Left--
		done.Bytes += seg.Object.Bytes
		if told != nil {
			told(done)
		}
	}
	if len(bad) > 0 {
		return fmt.Errorf("adopt topic %s: %d of %d segments stay at their source, whose objects are damaged or gone; the first: %w", name, len(bad), len(foreign), bad[0])
	}
	return nil
}
