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
	// proofLasts is how long the result of a full read is cached, because callers repeat the check.
	proofLasts = 10 * time.Minute
	// rottenMost bounds each map of bad objects.
	rottenMost = 10_000
)

// proofs holds the results of object checks.
type proofs struct {
	mu     sync.Mutex
	recent map[string]proof             // by the bucket's URL and the object's name
	rotten map[storage.SegmentID]uint32 // attempts whose objects are damaged
	gone   map[storage.SegmentID]uint32 // attempts whose objects are missing
}

type proof struct {
	err   error
	until time.Time
}

func (p *proofs) get(key string, now time.Time) (known bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	was, ok := p.recent[key]
	return ok && now.Before(was.until), was.err
}

func (p *proofs) keep(key string, err error, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.recent, func(_ string, was proof) bool { return !now.Before(was.until) })
	p.recent[key] = proof{err, now.Add(proofLasts)}
}

// note remembers whether the object of a segment is damaged.
func (p *proofs) note(seg *metadata.Segment, damaged bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if delete(p.rotten, seg.ID); damaged && len(p.rotten) < rottenMost {
		p.rotten[seg.ID] = seg.Object.Attempt
	}
}

// miss remembers whether the object of a segment is missing.
func (p *proofs) miss(seg *metadata.Segment, missing bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if delete(p.gone, seg.ID); missing && len(p.gone) < rottenMost {
		p.gone[seg.ID] = seg.Object.Attempt
	}
}

// Bad returns, by segment, the upload attempts whose objects were found corrupt or missing.
func (s *Service) Bad() map[storage.SegmentID]uint32 {
	p := &s.proofs
	p.mu.Lock()
	defer p.mu.Unlock()
	out := maps.Clone(p.rotten)
	maps.Copy(out, p.gone)
	return out
}

// Spares returns nil if the local replica may be evicted: VerifyObject succeeds and tiering is not paused. A bucket move relies on local replicas for missing objects, so the pause flag is reread after the possibly slow verification. Errors: those of VerifyObject, storage.ErrConflict (paused).
func (s *Service) Spares(ctx context.Context, seg *metadata.Segment) error {
	if s.topics.Paused() {
		return errPaused
	}
	if err := s.Stored(ctx, seg); err != nil {
		return err
	}
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err == nil && st.TieringPaused {
		err = errPaused
	}
	return err
}

var errPaused = fmt.Errorf("local copies stay while tiering is paused: %w", storage.ErrConflict)

// Stored returns nil if this broker can read the segment's object and it matches the metadata. It reads the footer if the store has checksums, and the whole object otherwise. A corrupt object is re-uploaded if the local replica is valid. Errors: storage.ErrCorrupt (missing or different), storage.ErrConflict (being rewritten), storage.ErrUnavailable.
func (s *Service) Stored(ctx context.Context, seg *metadata.Segment) error {
	b, err := s.buckets.Of(ctx, seg)
	if err != nil {
		return err
	}
	if b.Looks.IsOpen(time.Now()) {
		return fmt.Errorf("bucket %s was recently unreachable: %w", b.URL, storage.ErrUnavailable)
	}
	info, err := b.Head(ctx, s.buckets.Key(seg))
	if silent(err) && ctx.Err() == nil {
		b.Looks.Trip(time.Now(), err) // back off, so that timeouts here do not delay evictions for other buckets
	} else {
		b.Looks.Reset()
	}
	if err == nil && info.Size != int64(seg.Object.Bytes) {
		err = objectstore.Fail("head", s.buckets.Key(seg), objectstore.ErrRange, nil)
	}
	if err != nil {
		if err = buckets.Error(err); errors.Is(err, storage.ErrCorrupt) {
			s.Missed(seg.ID)
		}
		return err
	}
	if seg.Object.Origin == nil {
		if err := b.May(); err != nil {
			return err // a clone of this cluster could delete the object
		}
	}
	if info.Sum.Kind == objectstore.None {
		return s.proved(ctx, b, seg)
	}
	return s.readable(ctx, b, seg)
}

// silent reports whether the store did not respond at all.
func silent(err error) bool {
	e, ok := errors.AsType[*objectstore.Error](err)
	return ok && e.Status == 0 && errors.Is(err, objectstore.ErrUnavailable)
}

// readable reads the object's footer. HEAD is not enough, because it also succeeds for archived objects.
func (s *Service) readable(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	err := b.Cold.Check(ctx, s.buckets.Object(seg))
	if err == nil {
		return nil
	}
	s.Suspect(ctx, seg, err)
	if errors.Is(err, coldread.ErrGone) {
		s.Missed(seg.ID)
		return fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
	}
	if ctx.Err() == nil && !errors.Is(err, storage.ErrCorrupt) {
		b.Reads.Trip(time.Now(), err)
	}
	return err
}

// proved runs verifyFully unless a recent result is cached.
func (s *Service) proved(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	key := b.URL + " " + s.buckets.Key(seg)
	if known, err := s.proofs.get(key, time.Now()); known {
		return err
	}
	err := s.readWhole(ctx, b, seg)
	var damage *coldread.Damage
	if errors.As(err, &damage) { // retry once: it may have been corrupted in transit
		err = s.readWhole(ctx, b, seg)
	}
	if ctx.Err() != nil || errors.Is(err, storage.ErrUnavailable) {
		return err
	}
	s.proofs.keep(key, err, time.Now())
	s.proofs.note(seg, false)
	s.Suspect(ctx, seg, err)
	return err
}

// readWhole streams an object at the upload rate, checking the batches against the metadata and the footer against the batches. A corrupt header or footer schedules a rewrite. Errors: *coldread.Damage, storage.ErrConflict (being rewritten), storage.ErrUnavailable.
func (s *Service) readWhole(ctx context.Context, b *buckets.Bucket, seg *metadata.Segment) error {
	o := s.buckets.Object(seg)
	file, err := s.buckets.Open(ctx, seg)
	if err != nil {
		return damageIn(o.Key, 0, err)
	}
	in := s.deps.Upload.Paced(ctx, file)
	h, raw, err := segment.ReadHeader(in)
	if err != nil {
		return damageIn(o.Key, 0, err)
	}
	t := segment.NewTally(h, len(raw))
	if err := segment.Scan(in, &t, o.Data, nil); err != nil {
		return damageIn(o.Key, t.Pos, err)
	}
	if t.End != o.End || t.Digest != o.Digest {
		return &coldread.Damage{Key: o.Key, Pos: t.Pos, Reason: fmt.Errorf("data ends at offset %d with digest %016x, but the metadata has %d and %016x", t.End, uint64(t.Digest), o.End, uint64(o.Digest))}
	}
	footer := make([]byte, o.Bytes-o.Data)
	if _, err := in.ReadAt(footer, o.Data); err != nil && !errors.Is(err, io.EOF) {
		return damageIn(o.Key, o.Data, err)
	}
	front, err := frontOf(ctx, b, o.Key, len(raw))
	if err != nil {
		return damageIn(o.Key, 0, err)
	}
	if _, _, err := segment.ParseHeader(front); err != nil || !bytes.Equal(footer, t.Footer()) {
		s.Rotted(o)
		return fmt.Errorf("object %s has a corrupt header or footer and is being rewritten: %w", o.Key, storage.ErrConflict)
	}
	return nil
}

// frontOf reads an object's first n bytes directly, because Buckets.Open masks a corrupt header.
func frontOf(ctx context.Context, b objectstore.Bucket, key string, n int) ([]byte, error) {
	body, _, err := b.Get(ctx, key, objectstore.Range{Length: int64(n)})
	if err != nil {
		return nil, buckets.Error(err)
	}
	front, err := io.ReadAll(body)
	return front, buckets.Error(errors.Join(err, body.Close()))
}

// damageIn converts a corruption error to a *coldread.Damage, unless the store was unavailable.
func damageIn(key string, pos int64, err error) error {
	if errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrUnavailable) {
		return &coldread.Damage{Key: key, Pos: pos, Reason: err}
	}
	return err
}
