package batch

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// maxOriginBytes bounds the two varints that Build puts before each record's ID.
const maxOriginBytes = binary.MaxVarintLen32 + binary.MaxVarintLen64

// SparseBuilder builds sparse batches: the records that remain of a span of offsets, each with its
// original offset, append time and ID. The zero value is ready. Not safe for concurrent use.
type SparseBuilder struct {
	buf        []byte // the ID and the encoding of each record
	entries    []sparseEntry
	first, max storage.Time
	hasLarge   bool
	out        Builder
}

type sparseEntry struct {
	offset   storage.Offset
	appended storage.Time
	end      int // in buf
}

// SparseOptions holds the header fields of a sparse batch.
type SparseOptions struct {
	// Base and End bound the span: 1 to MaxSpan offsets, including those of all records.
	Base storage.Offset
	End  storage.End
	// AppendTime is the span's last append time. Build raises it to that of the latest record.
	AppendTime storage.Time
	// Slice is the slice of the range.
	Slice storage.Slice
	// Codec is as in Options.
	Codec Codec
}

// Reset forgets all records and keeps the memory.
func (b *SparseBuilder) Reset() { b.buf, b.entries, b.hasLarge = b.buf[:0], b.entries[:0], false }

// Records is the number of records added since the last Reset.
func (b *SparseBuilder) Records() int { return len(b.entries) }

// Bytes is an upper bound on the size of the batch, header included, before compression.
func (b *SparseBuilder) Bytes() int {
	return HeaderSize + max(1, len(b.buf)+len(b.entries)*maxOriginBytes)
}

// Add appends a copy of r, with the offset, append time and ID that a Decoder returned for it.
// Offsets must ascend. On error the builder is as before: ErrFull if only this batch has no room,
// storage.ErrInvalid for the offset or ID, else as CheckRecord.
func (b *SparseBuilder) Add(r *Record, offset storage.Offset, appended storage.Time, id string) error {
	rawID, err := base64.RawURLEncoding.AppendDecode(make([]byte, 0, maxIDBytes), []byte(id))
	if err != nil || len(rawID) > maxIDBytes {
		return fmt.Errorf("sparse batch: record ID %.80q: %w", id, storage.ErrInvalid)
	}
	return b.addRecord(r, offset, appended, rawID)
}

func (b *SparseBuilder) addRecord(r *Record, offset storage.Offset, appended storage.Time, rawID []byte) error {
	if err := CheckRecord(r); err != nil {
		return err
	}
	switch n := len(b.entries); {
	case n == 0:
		b.first, b.max = r.Time, r.Time
	case offset <= b.entries[n-1].offset:
		return fmt.Errorf("sparse batch: offset %d follows %d: %w", offset, b.entries[n-1].offset, storage.ErrInvalid)
	case n == storage.MaxBatchRecords:
		return ErrFull
	}
	at := len(b.buf)
	b.buf = append(append(b.buf, byte(len(rawID))), rawID...)
	b.buf = appendRecord(b.buf, r, b.first)
	if b.Bytes()+maxOriginBytes > storage.MaxBatchBytes {
		b.buf = b.buf[:at]
		return ErrFull
	}
	b.max = max(b.max, r.Time)
	b.hasLarge = b.hasLarge || r.IsLarge()
	b.entries = append(b.entries, sparseEntry{offset, appended, len(b.buf)})
	return nil
}

// Build appends the batch of the records added since Reset, if any, to dst and returns it. Only
// a mirror's batch may be stamped afterwards. Invalid options give storage.ErrInvalid.
func (b *SparseBuilder) Build(dst []byte, o SparseOptions) ([]byte, error) {
	n, span := len(b.entries), o.End.Next()-o.Base
	if span > MaxSpan || (n > 0 && (b.entries[0].offset < o.Base || !o.End.Holds(b.entries[n-1].offset))) {
		return dst, fmt.Errorf("build sparse batch: offsets %d to %d are too many, or exclude a record: %w",
			o.Base, o.End, storage.ErrInvalid)
	}
	h := Header{
		Version: 2, Kind: KindSparse, Codec: cmp.Or(o.Codec, CodecNone), Records: uint32(span), Kept: uint32(n),
		Base: o.Base, AppendTime: o.AppendTime, FirstTime: b.first, MaxTime: b.max,
		Slice: o.Slice, Lowest: o.Slice.First(), Highest: o.Slice.Last(),
	}
	if b.hasLarge {
		h.Version = LargeVersion
	}
	for _, e := range b.entries {
		h.AppendTime = max(h.AppendTime, e.appended)
	}
	out := append(b.out.buf[:0], make([]byte, HeaderSize)...)
	next, at := o.Base, 0
	for _, e := range b.entries {
		out = binary.AppendUvarint(out, uint64(e.offset-next))
		out = binary.AppendUvarint(out, zigzag(h.AppendTime-e.appended))
		out = append(out, b.buf[at:e.end]...)
		next, at = e.offset+1, e.end
	}
	if n == 0 {
		out = append(out, 0)
		h.Codec, h.FirstTime, h.MaxTime = CodecNone, h.AppendTime, h.AppendTime
	}
	b.out.buf = out
	h.PlainBytes = uint32(len(out) - HeaderSize)
	h.PayloadBytes = h.PlainBytes
	if err := h.check(); err != nil {
		return dst, fmt.Errorf("build sparse batch: %w", err)
	}
	return b.out.appendBatch(dst, &h), nil
}

// Truncate returns the part of a sparse batch before end, which must be within its span.
func Truncate(data []byte, end storage.End) (Header, []byte, error) {
	var d Decoder
	var b SparseBuilder
	h, err := d.Open(data)
	for r := (Record{}); err == nil && d.Next(&r) && end.Holds(d.Offset()); {
		err = b.Add(&r, d.Offset(), d.AppendTime(), d.ID(&r))
	}
	if err = cmp.Or(err, d.Err()); err != nil {
		return Header{}, nil, err
	}
	o := SparseOptions{Base: h.Base, End: end, AppendTime: h.AppendTime, Slice: h.Slice, Codec: h.Codec}
	if data, err = b.Build(nil, o); err == nil {
		h, err = ParseHeader(data)
	}
	return h, data, err
}

// readOrigin reads what precedes a record of a sparse batch, and moves d.end to its offset.
func (d *Decoder) readOrigin() (err error) {
	skipped, ok := d.w.readUvarint()
	age, ok2 := d.w.readUvarint()
	if !ok || !ok2 {
		return errVarint()
	}
	if d.id, err = d.w.readBytes(); err != nil {
		return err
	}
	d.appended = d.header.AppendTime - unzigzag(age)
	if skipped >= uint64(d.header.End().Next()-d.end) || d.appended > d.header.AppendTime || len(d.id) > maxIDBytes {
		return fmt.Errorf("record of a sparse batch has an invalid offset, append time or ID: %w", storage.ErrInvalid)
	}
	d.end += storage.Offset(skipped)
	return nil
}
