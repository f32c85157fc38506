package audit

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// verifyResultTTL is how long the result of a full read is cached, because callers repeat the
	// check.
	verifyResultTTL = 10 * time.Minute
	// checkTimeout is short, because the evictions of all buckets wait for it, and are repeated
	// anyway.
	checkTimeout = 10 * time.Second
	// maxTrackedBadObjects bounds each map of bad objects.
	maxTrackedBadObjects = 10_000
)

// findings holds the results of object checks.
type findings struct {
	mu      sync.Mutex
	recent  map[string]verifyResult      // by the bucket's URL and the object's name
	corrupt map[storage.SegmentID]uint32 // attempts whose objects are damaged
	missing map[storage.SegmentID]uint32 // attempts whose objects are missing
}

type verifyResult struct {
	err   error
	until time.Time
}

func (p *findings) cachedResult(key string, now time.Time) (known bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	was, ok := p.recent[key]
	return ok && now.Before(was.until), was.err
}

func (p *findings) cacheResult(key string, err error, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.recent, func(_ string, was verifyResult) bool { return !now.Before(was.until) })
	p.recent[key] = verifyResult{err, now.Add(verifyResultTTL)}
}

// setCorrupt remembers whether the object of a segment is damaged.
func (p *findings) setCorrupt(seg *metadata.Segment, damaged bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.corrupt, seg.ID)
	if damaged && len(p.corrupt) < maxTrackedBadObjects {
		p.corrupt[seg.ID] = seg.Object.Attempt
	}
}

// setMissing remembers whether the object of a segment is missing.
func (p *findings) setMissing(seg *metadata.Segment, missing bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.missing, seg.ID)
	if missing && len(p.missing) < maxTrackedBadObjects {
		p.missing[seg.ID] = seg.Object.Attempt
	}
}

// forgetEarlier drops the findings about the earlier objects of a segment.
func (p *findings) forgetEarlier(seg *metadata.Segment) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, attempts := range []map[storage.SegmentID]uint32{p.corrupt, p.missing} {
		if attempts[seg.ID] < seg.Object.Attempt {
			delete(attempts, seg.ID)
		}
	}
}

// BadObjects returns, by segment, the upload attempts whose objects were found corrupt or missing.
func (s *Service) BadObjects() map[storage.SegmentID]uint32 {
	p := &s.findings
	p.mu.Lock()
	defer p.mu.Unlock()
	out := maps.Clone(p.corrupt)
	maps.Copy(out, p.missing)
	return out
}

// CheckEvictable returns nil if the local replica may be evicted: VerifyObject succeeds, the bucket
// can be listed, and tiering is not paused. A bucket move relies on local replicas for missing
// objects, so the pause flag is reread after the possibly slow verification. Errors: those of
// VerifyObject, storage.ErrConflict (paused).
func (s *Service) CheckEvictable(ctx context.Context, seg *metadata.Segment) error {
	if s.topics.Paused() {
		return errPaused
	}
	b, err := s.buckets.ForSegment(ctx, seg)
	if err != nil {
		return err
	}
	if err := s.buckets.CheckRestorable(ctx, b); err != nil {
		return err
	}
	if err := s.VerifyObject(ctx, seg); err != nil {
		return err
	}
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err == nil && st.TieringPaused {
		err = errPaused
	}
	return err
}

var errPaused = fmt.Errorf("local copies stay while tiering is paused: %w", storage.ErrConflict)

// VerifyObject returns nil if this broker can read the segment's object and it matches the
// metadata. It reads the footer if the store has checksums, and the whole object otherwise. A
// corrupt object is re-uploaded if the local replica is valid. Errors: storage.ErrCorrupt (missing
// or different), storage.ErrConflict (being rewritten), storage.ErrUnavailable.
func (s *Service) VerifyObject(ctx context.Context, seg *metadata.Segment) error {
	b, err := s.buckets.ForSegment(ctx, seg)
	if err != nil {
		return err
	}
	began := time.Now()
	if b.Verifies.IsOpen(began) {
		return fmt.Errorf("bucket %s was recently unreachable: %w", b.URL, storage.ErrUnavailable)
	}
	err = s.verifyIn(ctx, b, seg)
	if ctx.Err() == nil && errors.Is(err, storage.ErrUnavailable) &&
		(isNoResponse(err) || time.Since(began) >= checkTimeout) {
		b.Verifies.Trip(time.Now(), err) // back off, so that timeouts here do not delay evictions for other buckets
	} else if !b.Verifies.IsOpen(time.Now()) {
		b.Verifies.Reset()
	}
	return err
}

func (s *Service) verifyIn(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	callCtx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	info, err := b.Head(callCtx, s.buckets.Key(seg))
	if err == nil && info.Size != int64(seg.Object.Bytes) {
		err = objectstore.Fail("head", s.buckets.Key(seg), objectstore.ErrRange, nil)
	}
	if err != nil {
		if err = buckets.ToStorageError(err); errors.Is(err, storage.ErrCorrupt) {
			s.ReportMissing(seg.ID)
		}
		return err
	}
	if seg.Object.Origin == nil {
		if err := b.CheckWritable(); err != nil {
			return err // a clone of this cluster could delete the object
		}
	}
	// Every replica reads it, because the others may be corrupt or may be leaving as well.
	if info.Sum.Kind == objectstore.None {
		return s.verifyFullyCached(ctx, b, seg)
	}
	return s.checkReadable(ctx, b, seg)
}

// isNoResponse reports whether the store did not respond at all.
func isNoResponse(err error) bool {
	e, ok := errors.AsType[*objectstore.Error](err)
	return ok && e.Status == 0 && errors.Is(err, objectstore.ErrUnavailable)
}

// checkReadable reads the object's footer. HEAD is not enough, because it also succeeds for
// archived objects.
func (s *Service) checkReadable(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	callCtx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	err := b.Cold.Check(callCtx, s.buckets.Object(seg))
	if err != nil && ctx.Err() == nil && callCtx.Err() != nil {
		return buckets.ToStorageError(err)
	}
	if err == nil {
		return nil
	}
	s.HandleReadError(ctx, seg, err)
	if errors.Is(err, coldread.ErrGone) {
		s.ReportMissing(seg.ID)
		return fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
	}
	if ctx.Err() == nil && !errors.Is(err, storage.ErrCorrupt) {
		b.Reads.Trip(time.Now(), err)
	}
	return err
}

// verifyFullyCached runs verifyFully unless a recent result is cached.
func (s *Service) verifyFullyCached(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	key := b.URL + " " + s.buckets.Key(seg)
	if known, err := s.findings.cachedResult(key, time.Now()); known {
		return err
	}
	err := s.verifyFully(ctx, b, seg)
	var damage *coldread.Damage
	if errors.As(err, &damage) { // retry once: it may have been corrupted in transit
		err = s.verifyFully(ctx, b, seg)
	}
	if ctx.Err() != nil || errors.Is(err, storage.ErrUnavailable) {
		return err
	}
	s.findings.cacheResult(key, err, time.Now())
	s.findings.setCorrupt(seg, false)
	s.HandleReadError(ctx, seg, err)
	return err
}

// verifyFully streams an object at the upload rate, checking the batches against the metadata and
// the footer against the batches. A corrupt header or footer schedules a rewrite. Errors:
// *coldread.Damage, storage.ErrConflict (being rewritten), storage.ErrUnavailable.
func (s *Service) verifyFully(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	o := s.buckets.Object(seg)
	file, err := s.buckets.Open(ctx, seg)
	if err != nil {
		return asDamage(o.Key, 0, err)
	}
	in := s.deps.Upload.Throttle(ctx, file)
	h, raw, err := segment.ReadHeader(in)
	if err != nil {
		return asDamage(o.Key, 0, err)
	}
	t := segment.NewSummary(h, len(raw))
	if err := segment.Scan(in, &t, o.Data, nil); err != nil {
		return asDamage(o.Key, t.Pos, err)
	}
	if t.End != o.End || t.Digest != o.Digest {
		return &coldread.Damage{
			Key: o.Key,
			Pos: t.Pos,
			Reason: fmt.Errorf("data ends at offset %d with digest %016x, but the metadata has %d and %016x",
				t.End, uint64(t.Digest), o.End, uint64(o.Digest)),
		}
	}
	footer := make([]byte, o.Bytes-o.Data)
	if _, err := in.ReadAt(footer, o.Data); err != nil && !errors.Is(err, io.EOF) {
		return asDamage(o.Key, o.Data, err)
	}
	front, err := readRawPrefix(ctx, b, o.Key, len(raw))
	if err != nil {
		return asDamage(o.Key, 0, err)
	}
	if _, _, err := segment.ParseHeader(front); err != nil || !bytes.Equal(footer, t.Footer()) {
		s.ScheduleRewrite(o)
		return fmt.Errorf("object %s has a corrupt header or footer and is being rewritten: %w",
			o.Key, storage.ErrConflict)
	}
	return nil
}

// readRawPrefix reads an object's first n bytes directly, because Buckets.Open masks a corrupt
// header.
func readRawPrefix(ctx context.Context, b objectstore.Bucket, key string, n int) ([]byte, error) {
	body, _, err := b.Get(ctx, key, objectstore.Range{Length: int64(n)})
	if err != nil {
		return nil, buckets.ToStorageError(err)
	}
	front, err := io.ReadAll(body)
	return front, buckets.ToStorageError(errors.Join(err, body.Close()))
}

// asDamage converts a corruption error to a *coldread.Damage, unless the store was unavailable.
func asDamage(key string, pos int64, err error) error {
	if errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrUnavailable) {
		return &coldread.Damage{Key: key, Pos: pos, Reason: err}
	}
	return err
}
