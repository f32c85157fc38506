package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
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
	t := s.findRetained(was.ID.Range.Topic)
	if t == nil {
		return false
	}
	seg := cmp.Or(t.SegmentOrCompacted(was.ID), t.FoldedAt(was.ID)) // this view may precede the unfold
	return seg != nil && seg.IsForeign()
}

// findRetained returns an active or draining topic from the cache, or nil.
func (s *Service) findRetained(uid storage.TopicUID) *metadata.Topic {
	return cmp.Or(s.topics.Active(uid), s.topics.Draining(uid))
}

// Adopt copies a restored topic's objects into this cluster's bucket, so that the topic no longer
// depends on its source. If the cluster adopts the topic anyway, Adopt waits for that. It can be
// resumed, and skips corrupt or missing objects. Errors: storage.ErrTopicNotFound, ErrInvalid (no
// destination bucket), ErrConflict (tiering is paused, the policy names the source, or a concurrent
// adoption), ErrCorrupt (objects were skipped), ErrTooLarge (folded segments were skipped, because
// the topic has too many entries), ErrUnavailable.
func (s *Service) Adopt(ctx context.Context, name string, progress func(Adopted)) error {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // the refusals are final
	}
	if err != nil {
		return err
	}
	if !t.Adopts {
		return s.copyForeign(ctx, t, progress)
	}
	// Two brokers that copy one object would keep superseding each other's uploads.
	copied, err := s.awaitJob(ctx, t)
	if err == nil && progress != nil {
		progress(copied)
	}
	return err
}

// copyForeign is Adopt on this broker. t and the cached state must come from linearizable reads.
func (s *Service) copyForeign(ctx context.Context, t *metadata.Topic, progress func(Adopted)) error {
	name, total := t.Name, 0
	for seg := range t.Foreign {
		total += countObjects(seg)
	}
	if !t.Borrows() {
		return s.recordAdoption(ctx, t) // an earlier call may have failed at this step
	}
	if url := s.topics.PolicyOf(t).Bucket; s.topics.NamesSource(t, url) {
		return fmt.Errorf("adopt topic %s: %s: %w", name, explainSourceBucket(t.Policy, url), storage.ErrConflict)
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
	a := adoption{Service: s, t: t, to: b, policy: p, progress: progress, done: Adopted{Left: total}}
	if err := a.run(ctx); err != nil {
		return fmt.Errorf("adopt topic %s: %d of %d segments are copied: %w", name, a.done.Segments, total, err)
	}
	if a.firstSkipped != nil {
		return fmt.Errorf("adopt topic %s: %d of %d segments were not copied; the first: %w",
			name, a.skipped, total, a.firstSkipped)
	}
	return s.recordAdoption(ctx, t)
}

// recordAdoption replaces the manifest that names the source, which may be deleted next. It clears
// the topic's mark only afterwards, so the job repeats this step after a crash.
func (s *Service) recordAdoption(ctx context.Context, t *metadata.Topic) error {
	switch url := s.topics.Policy(t).Bucket; {
	case t.RestoreTime == 0 || url == "" || s.topics.NamesSource(t, url):
	case s.topics.Draining(t.UID) != nil: // the end of the drain writes the manifest
	case s.topics.Paused() && t.Adopts:
		return fmt.Errorf("adopt topic %s: %w", t.Name, errPaused)
	case !s.topics.Paused():
		if _, err := s.deps.WriteManifest(ctx, t.Name, t.UID); err != nil {
			return fmt.Errorf("adopt topic %s: write its manifest: %w", t.Name, buckets.ToStorageError(err))
		}
	}
	if !t.Adopts {
		return nil
	}
	if _, err := s.deps.ControlPlane.Tier(ctx, &metadata.EndAdoption{Name: t.Name, UID: t.UID}); err != nil {
		return fmt.Errorf("adopt topic %s: %w", t.Name, err)
	}
	return nil
}

// markForAdoption lets the job adopt a topic that is about to be imported with these ranges.
func markForAdoption(t *metadata.Topic, ranges []*metadata.Range) {
	t.Adopts = slices.ContainsFunc(ranges, func(r *metadata.Range) bool {
		return slices.ContainsFunc(r.Sealed, (*metadata.Segment).IsForeign)
	})
}

// MeasureForeign returns the number and the size of the objects that Adopt would copy.
func MeasureForeign(t *metadata.Topic) (objects int, bytes uint64) {
	for seg := range t.Foreign {
		objects += countObjects(seg)
		if f := seg.Folded(); f != nil {
			bytes += f.ObjectBytes
		} else {
			bytes += seg.Object.Bytes
		}
	}
	return objects, bytes
}

// countObjects returns the number of segment objects that an entry with a place stands for.
func countObjects(seg *metadata.Segment) int {
	if f := seg.Folded(); f != nil {
		return int(f.Segments)
	}
	return 1
}

// adoption is one call of copyForeign.
type adoption struct {
	*Service
	t        *metadata.Topic // read again after each unfold
	to       *buckets.Bucket
	policy   tiering.Policy
	progress func(Adopted)

	done         Adopted
	skipped      int
	firstSkipped error
}

func (a *adoption) run(ctx context.Context) error {
	copies := objectstore.NewPipeline(ctx)
	defer copies.Stop()
	for _, r := range a.t.Ranges() {
		if err := a.adoptRange(ctx, copies, r.ID); err != nil {
			return err
		}
	}
	return copies.Wait()
}

// adoptRange starts the copies of a range's segments in order. It unfolds only as many as it copies
// next, and the fold job folds the copies, so the topic's entries stay bounded.
func (a *adoption) adoptRange(ctx context.Context, copies *objectstore.Pipeline, id storage.RangeID) error {
	for seq := uint32(0); ; {
		t := a.t
		rest := t.Range(id).Sealed
		rest = rest[sort.Search(len(rest), func(i int) bool { return rest[i].LastSeq() >= seq }):]
		i := slices.IndexFunc(rest, (*metadata.Segment).IsForeign)
		if i < 0 {
			return nil
		}
		seg := rest[i]
		err := a.deps.Upload.Yield(ctx)
		if err != nil {
			return err
		}
		if seg.Folded() == nil {
			// One buffer is for the download, and one for the upload.
			err = copies.Add(2*buckets.BufferBytes(seg), func(ctx context.Context) func() error {
				err := a.copyObject(ctx, t, seg)
				return func() error { return a.count(ctx, seg, err) }
			})
		} else if err = a.unfoldNext(ctx, seg); err == nil {
			continue // with the entries that replaced it
		} else {
			err = a.count(ctx, seg, err)
		}
		if err != nil {
			return err
		}
		seq = seg.LastSeq() + 1
	}
}

// count notes that an entry was copied or skipped, or returns an error that ends the adoption.
func (a *adoption) count(ctx context.Context, seg *metadata.Segment, err error) error {
	switch {
	case errors.Is(err, storage.ErrCorrupt), seg.Folded() != nil && errors.Is(err, storage.ErrTooLarge):
		a.log.ErrorContext(ctx, "an object of a restored topic cannot be copied",
			"segment", seg.ID.String(), "bucket", seg.Location().Bucket, "error", err)
		a.skipped += countObjects(seg)
		a.firstSkipped = cmp.Or(a.firstSkipped, a.explainSkipped(seg, err))
		return nil
	case err != nil:
		return err
	}
	a.done.Segments++
	a.done.Left--
	a.done.Bytes += seg.Object.Bytes
	if a.progress != nil {
		a.progress(a.done)
	}
	return nil
}

// explainSkipped names the source's object, because the error of a copy names the destination.
func (a *adoption) explainSkipped(seg *metadata.Segment, err error) error {
	if seg.Folded() != nil {
		return err
	}
	return fmt.Errorf("copy %s back, or run `malachi segment resolve %s %s`: %w",
		a.buckets.Key(seg), a.t.Name, seg.ID, err)
}

// maxCopyAttempts ends an adoption whose copies of one segment keep being refused.
const maxCopyAttempts = 20

// copyObject runs concurrently, so it uses none of the fields that change.
func (a *adoption) copyObject(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	err := a.deps.Upload.Copy(ctx, a.to, t, seg, a.policy)
	// The reservation of a key can conflict with its own repeated proposal, or with another
	// adoption. Under load, that happens several times in a row.
	backoff := pause.Backoff{First: 10 * time.Millisecond, Max: time.Second}
	for n := 1; n < maxCopyAttempts && errors.Is(err, storage.ErrConflict) && !a.topics.Paused(); n++ {
		if err := pause.For(ctx, backoff.Next()); err != nil {
			return err
		}
		read, readErr := controlplane.Reread(ctx, a.deps.ControlPlane, t)
		if errors.Is(readErr, storage.ErrTopicNotFound) {
			return readErr
		}
		if readErr != nil {
			break
		}
		now := read.SegmentOrCompacted(seg.ID)
		if now == nil || !now.IsForeign() {
			break
		}
		err = a.deps.Upload.Copy(ctx, a.to, read, now, a.policy)
	}
	if errors.Is(err, storage.ErrConflict) && !a.needsSource(seg) {
		return nil
	}
	return err
}

// maxAdoptEntries stops the unfolding before a topic has no room for new segments. Entries pile up
// if their objects cannot be copied, or if folding falls behind.
const maxAdoptEntries = metadata.MaxSegments * 9 / 10

// unfoldNext unfolds the first segments of a folded entry, from their footers if its page is lost.
// It succeeds if the entry has changed, whoever changed it.
func (a *adoption) unfoldNext(ctx context.Context, folded *metadata.Segment) error {
	if now := cmp.Or(a.findRetained(a.t.UID), a.t); now.Segments() >= maxAdoptEntries {
		return fmt.Errorf("the topic has %d metadata entries, too many to unfold more; retry once the copied "+
			"segments are folded, or trim those that cannot be copied: %w", now.Segments(), storage.ErrTooLarge)
	}
	t, err := a.deps.Fold.Unfold(ctx, a.t, folded.ID, fold.MaxUnfold)
	if err == nil {
		a.t = t
		return nil
	}
	if errors.Is(err, storage.ErrCorrupt) {
		err = cmp.Or(a.deps.Rebuild.Repair(ctx, a.t, folded), err)
	}
	t, readErr := controlplane.Reread(ctx, a.deps.ControlPlane, a.t)
	if readErr != nil {
		return readErr
	}
	a.t = t
	if now := t.FoldedAt(folded.ID); now == nil || now.DeleteTime() != 0 ||
		metadata.HashEntries(now) != metadata.HashEntries(folded) {
		return nil
	}
	return err
}
