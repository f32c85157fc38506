package compaction

import (
	"io"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
)

// batchBytes is the uncompressed size at which a sparse batch ends. A lookup decodes a whole batch.
var batchBytes = sizes.Get("compaction.batch-bytes", 256<<10)

// Writer encodes a compacted segment from the batches of consecutive segments. It is not safe for
// concurrent use.
type Writer struct {
	out     io.Writer
	rules   *RangePass
	slice   storage.Slice
	summary segment.Summary

	decoder batch.Decoder
	builder batch.SparseBuilder
	buf     []byte
	// These describe the batches that were added since the last one was written.
	end      storage.End
	appended storage.Time
	codec    batch.Codec
}

// NewWriter writes the segment's header.
func NewWriter(out io.Writer, h segment.Header, rules *RangePass) (*Writer, error) {
	raw, err := h.Encode()
	if err == nil {
		_, err = out.Write(raw)
	}
	summary := segment.NewSummary(h, len(raw))
	return &Writer{out: out, rules: rules, slice: h.Slice, summary: summary, end: summary.End}, err
}

// Add copies the records of the next batch that the pass keeps. A lost batch is written as a lost
// batch again, so that consumers still get its gap. Add calls yield before each record.
func (w *Writer) Add(h *batch.Header, raw []byte, yield func()) error {
	// The pending sparse batch must end before a lost batch, and before it covers too many offsets.
	if h.Kind == batch.KindLost || h.End()-w.summary.End > batch.MaxSpan {
		if err := w.flush(); err != nil {
			return err
		}
	}
	err := EachRecord(&w.decoder, h, raw, func(rec *batch.Record) error {
		yield()
		d := &w.decoder
		if w.rules.Classify(h, rec, d.Offset()) != Keep {
			return nil
		}
		// A shadow tombstone keeps its own batch. Native consumers would see it in a sparse batch.
		if h.IsShadow() {
			if err := w.flush(); err != nil {
				return err
			}
			return w.writeBatch(raw)
		}
		// A large record gets a batch of its own. It may not fit beside others, and older consumers
		// must still be able to read those.
		isLarge := h.HasLargeRecord() && rec.IsLarge()
		if isLarge && w.builder.Records() > 0 {
			if err := w.flush(); err != nil {
				return err
			}
		}
		w.end, w.appended, w.codec = storage.EndAfter(d.Offset(), 1), d.AppendTime(), max(w.codec, h.Codec)
		err := w.builder.Add(rec, d.Offset(), d.AppendTime(), d.ID(rec))
		if err == nil && (isLarge || w.builder.Bytes() >= batchBytes) {
			err = w.flush()
		}
		return err
	})
	// The output covers the offsets of removed records too, so that the segment has no holes.
	w.end, w.appended = h.End(), h.AppendTime
	if h.Kind == batch.KindLost {
		return w.writeBatch(batch.Lost(h.Base, h.Records, h.AppendTime, batch.HeaderSize+1))
	}
	return err
}

// Close writes the remaining records and the footer, and returns the footer's content.
func (w *Writer) Close() (*segment.Summary, error) {
	err := w.flush()
	if err == nil {
		_, err = w.out.Write(w.summary.Footer())
	}
	return &w.summary, err
}

func (w *Writer) flush() (err error) {
	if w.end == w.summary.End {
		return nil
	}
	if w.buf, err = w.builder.Build(w.buf[:0], batch.SparseOptions{
		Base: w.summary.End.Next(), End: w.end, AppendTime: w.appended, Slice: w.slice, Codec: w.codec,
	}); err != nil {
		return err
	}
	if _, err := batch.Check(w.buf); err != nil { // this will be the only copy of its records
		return err
	}
	w.builder.Reset()
	w.codec = 0
	return w.writeBatch(w.buf)
}

func (w *Writer) writeBatch(raw []byte) error {
	h, err := batch.ParseHeader(raw)
	if err == nil {
		err = w.summary.Add(&h, raw)
	}
	if err == nil {
		_, err = w.out.Write(raw)
	}
	return err
}

// EachRecord decodes a batch with d, and calls fn for each record that consumers can read,
// including a shadow tombstone.
func EachRecord(d *batch.Decoder, h *batch.Header, raw []byte, fn func(*batch.Record) error) error {
	if (h.Kind == batch.KindControl && !h.IsShadow()) || h.Kind == batch.KindLost {
		return nil
	}
	if _, err := d.Open(raw); err != nil {
		return err
	}
	var rec batch.Record
	for d.Next(&rec) {
		if err := fn(&rec); err != nil {
			return err
		}
	}
	return d.Err()
}
