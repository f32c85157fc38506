package healing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
)

// Assembled is the data that can be recovered by combining all replicas of a sealed segment and its
// object.
type Assembled struct {
	// Recorded is the extent of that data, including the placeholders for Lost.
	rangelog.Recorded
	// Lost lists the gaps within that extent, both newly found and already in the metadata.
	Lost []metadata.LostRegion
	// Unreachable lists the brokers that did not respond and may hold more.
	Unreachable []storage.BrokerID
}

// Assemble reads each batch of a sealed segment from any source in which it is valid, up to the end
// in the metadata. Replicas are usually corrupt in different places, so together they may be
// complete. It returns storage.ErrUnavailable if the object is needed but unreadable, and
// ErrTooManyGaps if the result omits intact batches because their gaps cannot be recorded.
func (c *Healer) Assemble(ctx context.Context, seg *metadata.Segment) (Assembled, error) {
	return c.assemble(ctx, seg, nil)
}

// assemble implements Assemble. If w is not nil, it also writes the data there, and stops at the
// first gap that is not in the metadata.
func (c *Healer) assemble(ctx context.Context, seg *metadata.Segment, w io.WriterAt) (assembled Assembled, err error) {
	limit, size, _ := seg.Remaining()
	assembled.End = storage.EndBefore(seg.Base)
	from := c.openSources(ctx, seg)
	defer func() { assembled.Unreachable = from.unreachable }()
	h, raw, err := from.readHeader()
	// A new replica needs the header. A report does not, because the records can be read from the
	// object without it.
	if w == nil && errors.Is(err, storage.ErrCorrupt) {
		var at int
		if at, err = from.findFirstBatch(err); err == nil {
			h, raw = segment.Header{Base: seg.Base}, make([]byte, at)
		}
	}
	if err != nil {
		return assembled, err
	}
	t := segment.NewSummary(h, len(raw))
	if w != nil {
		if _, err := w.WriteAt(raw, 0); err != nil {
			return assembled, err
		}
	}
	for t.End < limit {
		batches, err := from.readBatchesAt(t.Pos, t.End, limit)
		if err == nil && len(batches) == 0 && w == nil {
			// No source has this batch. A report notes the gap and continues after it. A repair
			// stops, because only an operator may accept a loss.
			batches, err = from.markLost(&t, boundary{int64(size), limit})
		}
		if err == nil && len(batches) > 0 {
			err = summarizeBatches(&t, batches, w)
		}
		if err != nil || len(batches) == 0 {
			assembled.Recorded = rangelog.Recorded{End: t.End, Bytes: t.Pos, Digest: t.Digest}
			assembled.Lost = from.lostBefore(t.Pos)
			return assembled, err
		}
	}
	assembled.Recorded = rangelog.Recorded{End: t.End, Bytes: t.Pos, Digest: t.Digest}
	assembled.Lost = from.lostBefore(t.Pos)
	return assembled, nil
}

// summarizeBatches adds batches to a summary, and writes them to w, if that is not nil.
func summarizeBatches(t *segment.Summary, batches []reader.Batch, w io.WriterAt) error {
	for i := range batches {
		b := &batches[i]
		pos := t.Pos
		if err := t.Add(&b.Header, b.Data); err != nil {
			return err
		}
		if w == nil {
			continue
		}
		if _, err := w.WriteAt(b.Data, pos); err != nil {
			return err
		}
	}
	return nil
}

// sources reads a segment file from its replicas, and then from its object. All are identical up to
// the footer.
type sources struct {
	ctx         context.Context //nolint:containedctx // lives for one call of assemble
	seg         *metadata.Segment
	isSparse    bool // its batches can span any number of offsets
	copies      []source
	lost        []metadata.LostRegion // known and newly found gaps, in order
	unreachable []storage.BrokerID
	next        intactBatch       // the first valid batch after the last gap
	indexed     map[boundary]bool // the result of readIndex, or nil
}

type source struct {
	name string
	raw  func(pos int64, n int) ([]byte, error)
	// object sources fail the whole read when unavailable. Unreachable brokers are reported in
	// Assembled.Unreachable instead.
	object bool
	broker storage.BrokerID
}

// readSource reads from one source, and records it if it is an unreachable broker.
func (f *sources) readSource(c source, pos int64, n int) ([]byte, error) {
	data, err := c.raw(pos, n)
	if !c.object && errors.Is(err, storage.ErrUnavailable) && !slices.Contains(f.unreachable, c.broker) {
		f.unreachable = append(f.unreachable, c.broker)
	}
	return data, err
}

func (c *Healer) openSources(ctx context.Context, seg *metadata.Segment) *sources {
	out := &sources{ctx: ctx, seg: seg}
	out.isSparse = seg.Compacted() != nil || (c.deps.IsCopied != nil && c.deps.IsCopied(seg.ID.Range))
	if l := seg.Loss(); l != nil {
		out.lost = slices.Clone(l.Regions)
	}
	for _, b := range seg.Replicas {
		out.copies = append(out.copies, source{
			name:   "broker " + b.String(),
			broker: b,
			raw: func(pos int64, n int) ([]byte, error) {
				data, _, err := c.readRaw(ctx, b, seg.ID, pos, n)
				return data, err
			},
		})
	}
	if seg.Object != nil && c.deps.Objects != nil {
		open := sync.OnceValues(func() (io.ReaderAt, error) { return c.deps.Objects.Open(ctx, seg) })
		out.copies = append(out.copies, source{
			name: "its object", object: true, raw: func(pos int64, n int) ([]byte, error) {
				f, err := open()
				if err != nil {
					return nil, err
				}
				data := make([]byte, n)
				got, err := f.ReadAt(data, pos)
				if errors.Is(err, io.EOF) {
					err = nil
				}
				return data[:got], err
			},
		})
	}
	return out
}

// readHeader returns the segment header from the first source in which it is valid.
func (f *sources) readHeader() (segment.Header, []byte, error) {
	var problems []string
	for _, c := range f.copies {
		data, err := f.readSource(c, 0, pageBytes)
		if err == nil {
			var h segment.Header
			var n int
			if h, n, err = segment.ParseHeader(data); err == nil && h.ID == f.seg.ID {
				return h, data[:n], nil
			} else if err == nil {
				err = fmt.Errorf("it holds segment %s", h.ID)
			}
		}
		if c.object && errors.Is(err, storage.ErrUnavailable) {
			return segment.Header{}, nil, err
		}
		problems = append(problems, fmt.Sprintf("%s: %v", c.name, err))
	}
	return segment.Header{}, nil, fmt.Errorf("no source has a valid header of %s: %w: %s",
		f.seg.ID, storage.ErrCorrupt, cmp.Or(strings.Join(problems, "\n"), "it has no replica or object"))
}

// findFirstBatch returns the position of the first batch in any source, or the error why.
func (f *sources) findFirstBatch(why error) (int, error) {
	for _, c := range f.copies {
		data, err := f.readSource(c, 0, pageBytes)
		if at := segment.FirstBatch(data, f.seg.Base); err == nil && at >= 0 {
			return at, nil
		}
	}
	return 0, why
}

// readRaw reads unverified bytes of a broker's replica, and returns its total size.
func (c *Healer) readRaw(
	ctx context.Context, b storage.BrokerID, id storage.SegmentID, pos int64, n int,
) (data []byte, total int64, err error) {
	if b == c.deps.Self {
		return c.deps.Store.ReadRaw(id, pos, n)
	}
	peer, err := c.deps.Peer(b)
	if err != nil {
		return nil, 0, err
	}
	return peer.ReadRaw(ctx, id, pos, n)
}

// readBatchesAt returns the verified batches at a file position from the first source that has
// them. It reads nothing before pos, so earlier corruption does not matter.
func (f *sources) readBatchesAt(pos int64, end, limit storage.End) (out []reader.Batch, err error) {
	next, known := slices.BinarySearchFunc(f.lost, pos, func(p metadata.LostRegion, pos int64) int {
		return cmp.Compare(p.Pos, pos)
	})
	if known { // an accepted loss is final, even if the data has reappeared
		return makePlaceholder(f.lost[next])
	}
	// Stop before the next gap, so that it gets its placeholder even if this source has the data.
	nextGap := int64(math.MaxInt64)
	if next < len(f.lost) {
		nextGap = f.lost[next].Pos
	}
	for _, c := range f.copies {
		data, err := f.readSource(c, pos, pageBytes)
		if h, perr := batch.ParseHeader(data); err == nil && perr == nil && h.Size() > len(data) {
			// A single batch that is larger than a page.
			data, err = f.readSource(c, pos, h.Size())
		}
		if err != nil {
			if f.ctx.Err() != nil {
				return nil, f.ctx.Err()
			}
			// An unavailable object may have the data, so an empty result would claim a loss too
			// early (INV-R5). readSource has noted an unreachable broker for the same reason.
			if c.object && errors.Is(err, storage.ErrUnavailable) {
				return nil, err
			}
			continue
		}
		// Take batches while they are complete, continue the offsets and pass their checksums. A
		// replica can be longer than the sealed end, so limit applies too (INV-S9).
		for at, from := end, pos; len(data) >= batch.HeaderSize && from < nextGap; {
			h, err := batch.ParseHeader(data)
			if err != nil || h.Size() > len(data) || storage.EndBefore(h.Base) != at || h.End() > limit {
				break
			}
			if _, err := batch.Verify(data[:h.Size()]); err != nil {
				break
			}
			out = append(out, reader.Batch{Header: h, Data: data[:h.Size():h.Size()]})
			data, at, from = data[h.Size():], h.End(), from+int64(h.Size())
		}
		if len(out) > 0 {
			return out, nil
		}
	}
	return nil, nil
}
