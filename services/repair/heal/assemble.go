package heal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"sync"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
)

// Assembled is what all copies of a sealed segment and its object hold together.
type Assembled struct {
	// Recorded is how far whole batches go, those in Lost included.
	rangelog.Recorded
	// Lost are the places before that end at which nobody has one that verifies, with those that are on record as lost.
	Lost []metadata.LostPlace
	// Unreachable are brokers that did not answer and may hold more.
	Unreachable []storage.BrokerID
}

// Assemble reads a sealed segment from all its copies and its object together, each batch from one in which it verifies, and says what they hold, at most to what
// the record says is left. Copies rot in different places: what no single one holds whole they may hold together. Errors:
// storage.ErrUnavailable, if its object is needed and cannot be asked now.
func (c *Copies) Assemble(ctx context.Context, seg *metadata.Segment) (Assembled, error) {
	return c.assemble(ctx, seg, nil)
}

// assemble is Assemble, which also writes what it reads to w, if that is not nil. Then it ends at the first place that is lost and not on record as that.
func (c *Copies) assemble(ctx context.Context, seg *metadata.Segment, w io.WriterAt) (have Assembled, err error) {
	limit, size, _ := seg.Remaining()
	have.End = storage.EndBefore(seg.Base)
	from := c.openSources(ctx, seg)
	defer func() { have.Unreachable = from.unreachable }()
	h, raw, err := from.readHeader()
	if at := 0; w == nil && errors.Is(err, storage.ErrCorrupt) { // its records are there without it, and are read from the object
		if at, err = from.findFirstBatch(err); err == nil {
			h, raw = segment.Header{Base: seg.Base}, make([]byte, at)
		}
	}
	if err != nil {
		return have, err
	}
	t := segment.NewTally(h, len(raw))
	if w != nil {
		if _, err := w.WriteAt(raw, 0); err != nil {
			return have, err
		}
	}
	for t.End < limit {
		batches, err := from.readBatchesAt(t.Pos, t.End, limit)
		if err == nil && len(batches) == 0 && w == nil {
			batches, err = from.markLost(&t, boundary{int64(size), limit})
		}
		if err == nil && len(batches) > 0 {
			err = tallyBatches(&t, batches, w)
		}
		if err != nil || len(batches) == 0 {
			have.Recorded, have.Lost = rangelog.Recorded{End: t.End, Bytes: t.Pos, Digest: t.Digest}, from.lostBefore(t.Pos)
			return have, err
		}
	}
	have.Recorded, have.Lost = rangelog.Recorded{End: t.End, Bytes: t.Pos, Digest: t.Digest}, from.lostBefore(t.Pos)
	return have, nil
}

// tallyBatches adds batches to a tally, and writes them to w, if that is not nil.
func tallyBatches(t *segment.Tally, batches []reader.Batch, w io.WriterAt) error {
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

// sources are the ways to the bytes of a sealed segment's file: its copies, then its object. All are the same file up to its footer.
type sources struct {
	ctx         context.Context //nolint:containedctx // lives for one call of assemble
	seg         *metadata.Segment
	copies      []source
	lost        []metadata.LostPlace // in order: what the record says, and what was found since
	unreachable []storage.BrokerID
	next        intactBatch // behind the last lost place that was found
}

type source struct {
	name string
	raw  func(pos int64, n int) ([]byte, error)
	// object: not to be asked now is no proof that it has nothing. Of brokers the coordinator judges who is away, see Assembled.Silent.
	object bool
	broker storage.BrokerID
}

// readSource is raw, which notes a broker that does not answer.
func (f *sources) readSource(c source, pos int64, n int) ([]byte, error) {
	data, err := c.raw(pos, n)
	if !c.object && errors.Is(err, storage.ErrUnavailable) && !slices.Contains(f.unreachable, c.broker) {
		f.unreachable = append(f.unreachable, c.broker)
	}
	return data, err
}

func (c *Copies) openSources(ctx context.Context, seg *metadata.Segment) *sources {
	out := &sources{ctx: ctx, seg: seg}
	if l := seg.Loss(); l != nil {
		out.lost = slices.Clone(l.Places)
	}
	for _, b := range seg.Replicas {
		out.copies = append(out.copies, source{name: "broker " + b.String(), broker: b, raw: func(pos int64, n int) ([]byte, error) { return c.readRaw(ctx, b, seg.ID, pos, n) }})
	}
	if seg.Object != nil && c.deps.Objects != nil {
		open := sync.OnceValues(func() (io.ReaderAt, error) { return c.deps.Objects.Open(ctx, seg) })
		out.copies = append(out.copies, source{name: "its object", object: true, raw: func(pos int64, n int) ([]byte, error) {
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
		}})
	}
	return out
}

// readHeader is the header of the segment, from the first source in which it verifies.
func (f *sources) readHeader() (segment.Header, []byte, error) {
	var errs []error
	for _, c := range f.copies {
		data, err := f.readSource(c, 0, pageBytes)
		if err == nil {
			var h segment.Header
			var n int
			if h, n, err = segment.ParseHeader(data); err == nil && h.ID == f.seg.ID {
				return h, data[:n], nil
			}
		}
		if c.object && errors.Is(err, storage.ErrUnavailable) {
			return segment.Header{}, nil, err
		}
		errs = append(errs, fmt.Errorf("%s: %w", c.name, err))
	}
	return segment.Header{}, nil, fmt.Errorf("header of %s verifies nowhere: %w: %s", f.seg.ID, storage.ErrCorrupt, errors.Join(errs...).Error())
}

// findFirstBatch is where the batches begin, from the first source in which the first one does; else the error is why.
func (f *sources) findFirstBatch(why error) (int, error) {
	for _, c := range f.copies {
		data, err := f.readSource(c, 0, pageBytes)
		if at := segment.FirstBatch(data, f.seg.Base); err == nil && at >= 0 {
			return at, nil
		}
	}
	return 0, why
}

// readRaw reads bytes of a broker's copy as they are.
func (c *Copies) readRaw(ctx context.Context, b storage.BrokerID, id storage.SegmentID, pos int64, n int) (data []byte, err error) {
	if b == c.deps.Self {
		data, _, err = c.deps.Store.ReadRaw(id, pos, n)
		return data, err
	}
	there, err := c.deps.Peer(b)
	if err == nil {
		data, _, err = readRemote(ctx, there, id, pos, n)
	}
	return data, err
}

// readBatchesAt returns verified batches from the first source that has those which stand at a position of the file, where the data before end. Nothing before the
// position is looked at: what has rotted there keeps nobody from what lies behind.
func (f *sources) readBatchesAt(pos int64, end, limit storage.End) (out []reader.Batch, err error) {
	next, known := slices.BinarySearchFunc(f.lost, pos, func(p metadata.LostPlace, pos int64) int { return cmp.Compare(p.Pos, pos) })
	if known { // whatever a copy has there that came back: it is recorded so
		return makePlaceholder(f.lost[next])
	}
	upto := int64(math.MaxInt64)
	if next < len(f.lost) {
		upto = f.lost[next].Pos
	}
	for _, c := range f.copies {
		data, err := f.readSource(c, pos, pageBytes)
		if h, perr := batch.ParseHeader(data); err == nil && perr == nil && h.Size() > len(data) { // a single batch that is larger than a page
			data, err = f.readSource(c, pos, h.Size())
		}
		if err != nil {
			if f.ctx.Err() != nil {
				return nil, f.ctx.Err()
			}
			if c.object && errors.Is(err, storage.ErrUnavailable) {
				return nil, err
			}
			continue
		}
		for at, from := end, pos; len(data) >= batch.HeaderSize && from < upto; {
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
