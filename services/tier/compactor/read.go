package compactor

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// stepTime is how long a pass works before it yields to clients. A write that has to wait for
	// the CPU is delayed by about that much.
	stepTime = 200 * time.Microsecond
	// checkBytes is how much a pass decodes before it checks that it may continue.
	checkBytes = 1 << 20
)

// yield is called for each record.
func (p *pass) yield(ctx context.Context) {
	if time.Since(p.lastYield) >= stepTime {
		p.deps.Broker.Yield(ctx, p.lastYield)
		p.lastYield = time.Now()
	}
}

// object is a segment and its object, if that is open.
type object struct {
	*metadata.Segment
	file io.ReaderAt
}

// prefetch opens a segment's object ahead of time, and calls fn when its turn comes.
func (p *pass) prefetch(reads *objectstore.Pipeline, seg *metadata.Segment, fn func(object) error) error {
	return reads.Add(buckets.BufferBytes(seg), func(ctx context.Context) func() error {
		file, err := p.deps.Buckets.OpenParallel(ctx, seg)
		return func() error {
			if err != nil {
				return fmt.Errorf("segment %s: %w", seg.ID, err)
			}
			return fn(object{seg, file})
		}
	})
}

// eachSegment calls fn for the segments with data between two offsets, including folded ones. It
// opens the objects that isRead accepts, or all if that is nil.
func (p *pass) eachSegment(
	ctx context.Context, r *metadata.Range, from, to storage.Offset, isRead func(*metadata.Segment) bool,
	fn func(object) error,
) error {
	reads := objectstore.NewPipeline(ctx)
	defer reads.Stop()
	for from < to {
		seg := r.SegmentAt(from)
		if seg.Folded() != nil {
			page, err := p.deps.Buckets.Page(ctx, seg)
			if err != nil {
				return cmp.Or(reads.Wait(), err)
			}
			seg = page.At(page.IndexAt(from))
		}
		from = seg.End.Next()
		if !seg.HasData() {
			continue
		}
		var err error
		if isRead == nil || isRead(seg) {
			err = p.prefetch(reads, seg, fn)
		} else {
			err = reads.Add(0, func(context.Context) func() error {
				return func() error { return fn(object{Segment: seg}) }
			})
		}
		if err != nil {
			return err
		}
	}
	return reads.Wait()
}

// readRecords calls fn for each record of a segment. p.decoder has its offset.
func (p *pass) readRecords(
	ctx context.Context, seg object, fn func(*batch.Header, *batch.Record) error,
) error {
	return p.readBatches(ctx, seg, func(h *batch.Header, raw []byte) error {
		return compaction.EachRecord(&p.decoder, h, raw, func(rec *batch.Record) error {
			p.yield(ctx)
			return fn(h, rec)
		})
	})
}

// readBatches calls fn for each batch of a segment, and then verifies the digest. It reads the
// object even if there are replicas: that crosses no zone, and proves that a restore would find the
// records that supersede others.
func (p *pass) readBatches(ctx context.Context, seg object, fn func(*batch.Header, []byte) error) error {
	err := scanObject(seg.Segment, seg.file, func(h *batch.Header, raw []byte) error {
		if err := fn(h, raw); err != nil {
			return err
		}
		p.doneBytes.Add(uint64(len(raw)))
		p.Counters.ReadBytes.Add(int64(len(raw)))
		if p.unchecked += batch.HeaderSize + int(h.PlainBytes); p.unchecked < checkBytes {
			return ctx.Err()
		}
		p.unchecked = 0
		return p.checkCurrent(p.topics.Active(seg.ID.Range.Topic))
	})
	if err != nil {
		return fmt.Errorf("segment %s: %w", seg.ID, err)
	}
	return nil
}

func scanObject(seg *metadata.Segment, file io.ReaderAt, fn func(*batch.Header, []byte) error) error {
	h, raw, err := segment.ReadHeader(file)
	if err != nil {
		return err
	}
	t := segment.NewSummary(h, len(raw))
	if seg.Outdated() { // the object still has the damaged bytes
		for _, lost := range seg.Loss().Regions {
			if err := segment.Scan(file, &t, lost.Pos, fn); err != nil {
				return err
			}
			if err := addLost(&t, lost, fn); err != nil {
				return err
			}
		}
	}
	end, bytes, digest := seg.Remaining()
	if err := segment.Scan(file, &t, int64(bytes), fn); err != nil {
		return err
	}
	if t.End != end || t.Digest != digest {
		return fmt.Errorf("its object does not match the metadata: %w", storage.ErrCorrupt)
	}
	return nil
}

func addLost(t *segment.Summary, lost metadata.LostRegion, fn func(*batch.Header, []byte) error) error {
	raw := batch.Lost(lost.Base, lost.Records, lost.Appended, int(lost.Bytes))
	h, err := batch.ParseHeader(raw)
	if err == nil {
		err = t.Add(&h, raw)
	}
	if err != nil {
		return err
	}
	return fn(&h, raw)
}
