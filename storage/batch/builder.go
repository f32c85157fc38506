package batch

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// ErrFull means that the record is valid but must go into the next batch. It wraps
// storage.ErrTooLarge.
var ErrFull = fmt.Errorf("batch is full: %w", storage.ErrTooLarge)

// Builder collects records and makes batches of them. The zero value is ready. It keeps its buffer
// over Reset, so a reused one allocates nothing per record. Not safe for concurrent use.
type Builder struct {
	buf        []byte // room for a header, then the records; empty before the first one
	records    int
	tombstones int
	flags      byte // of all records
	hasLarge   bool
	first      storage.Time
	max        storage.Time
	low, high  storage.Position
}

// Options holds the header fields that Build cannot derive from the records.
type Options struct {
	// Kind 0 means KindData.
	Kind Kind
	// Codec 0 means CodecNone. If compressing does not make the payload shorter, CodecNone is used.
	Codec Codec
	// Producer is zero for none.
	Producer storage.ProducerID
	Epoch    uint32
	Sequence uint64
	// Slice is the slice that the batch was split for. The zero value is the whole keyspace.
	Slice storage.Slice
	// Kafka and Pinned are as in Header. A pinned batch belongs at the first position of Slice.
	Kafka, Pinned bool
}

// Reset forgets all records and keeps the memory.
func (b *Builder) Reset() { *b = Builder{buf: b.buf[:0]} }

// Grow makes room for n more bytes of records, so that adding them allocates nothing. It at least
// doubles a full buffer, so that repeated calls copy each byte about once.
func (b *Builder) Grow(n int) {
	if n += HeaderSize; n > cap(b.buf)-len(b.buf) {
		b.buf = slices.Grow(b.buf, max(n, len(b.buf)))
	}
}

// Records is the number of records added since the last Reset.
func (b *Builder) Records() int { return b.records }

// Bytes is the size in bytes that the batch has now, header included, before compression.
func (b *Builder) Bytes() int { return max(HeaderSize, len(b.buf)) }

// Add appends a copy of r. Its position is storage.PositionOfKey of its key, or keyless if it has
// none; a producer with an id passes KeylessPosition(id, sequence). On error the builder is as
// before: ErrFull if only this batch has no room, else as CheckRecord.
func (b *Builder) Add(r *Record, keyless storage.Position) error {
	if err := CheckRecord(r); err != nil {
		return err
	}
	p := keyless
	if r.Key != nil {
		p = storage.PositionOfKey(r.Key)
	}
	return b.add(r, p)
}

func (b *Builder) add(r *Record, p storage.Position) error {
	if b.records == storage.MaxBatchRecords {
		return ErrFull
	}
	if b.records == 0 {
		b.buf = append(b.buf[:0], make([]byte, HeaderSize)...)
		b.first = r.Time
		b.max = r.Time
		b.low = p
		b.high = p
	}
	at := len(b.buf)
	b.buf = appendRecord(b.buf, r, b.first)
	tombstones := b.tombstones // each takes one more byte in version 1, and Downgrade must not fail
	if r.Tombstone {
		tombstones++
	}
	if len(b.buf)+tombstones > storage.MaxBatchBytes { // never the first one: see MaxLargeRecordBytes
		b.buf = b.buf[:at]
		return ErrFull
	}
	b.max = max(b.max, r.Time)
	b.low, b.high = min(b.low, p), max(b.high, p)
	b.tombstones = tombstones
	b.flags |= b.buf[at]
	b.hasLarge = b.hasLarge || r.IsLarge()
	b.records++
	return nil
}

// Build appends the batch of all records added since Reset to dst and returns it, as append does.
// The builder keeps its records: Reset it before the next batch. Errors, all storage.ErrInvalid: no
// record, a control batch with more than one, an unknown kind or codec (ErrUnknownCodec), an
// invalid slice.
func (b *Builder) Build(dst []byte, o Options) ([]byte, error) {
	h, err := b.header(o)
	if err != nil {
		return dst, err
	}
	return b.appendBatch(dst, &h), nil
}

func (b *Builder) appendBatch(dst []byte, h *Header) []byte {
	out, ok := b.appendCompressed(dst, h)
	if !ok {
		out = append(out[:len(dst)], b.buf...)
	}
	h.complete(out[len(dst):])
	return out
}

// View is Build without a copy. The batch lies in the builder, or in *scratch if it is compressed,
// and is valid until either changes.
func (b *Builder) View(scratch *[]byte, o Options) ([]byte, error) {
	h, err := b.header(o)
	if err != nil {
		return nil, err
	}
	out, ok := b.appendCompressed((*scratch)[:0], &h)
	*scratch = out // the next call reuses it, even if this batch stays uncompressed
	if !ok {
		out = b.buf
	}
	h.complete(out)
	return out, nil
}

// header returns the header of the uncompressed batch, without its CRCs.
func (b *Builder) header(o Options) (Header, error) {
	plain := uint32(b.Bytes() - HeaderSize)
	h := Header{
		Kind: cmp.Or(o.Kind, KindData), Codec: cmp.Or(o.Codec, CodecNone), Slice: o.Slice,
		PayloadBytes: plain, PlainBytes: plain, Records: uint32(b.records), FirstTime: b.first, MaxTime: b.max,
		Producer: o.Producer, Epoch: o.Epoch, Sequence: o.Sequence, Lowest: b.low, Highest: b.high,
		Version: 1, Kafka: o.Kafka, Pinned: o.Pinned,
	}
	if b.flags&^flagKey != 0 || o.Kafka || o.Pinned {
		h.Version = 2
	}
	if b.hasLarge {
		h.Version = LargeVersion
	}
	if o.Pinned {
		h.Lowest, h.Highest = o.Slice.First(), o.Slice.First()
	}
	if err := h.check(); err != nil {
		return h, fmt.Errorf("build batch: %w", err)
	}
	return h, nil
}

// appendCompressed appends room for a header and the compressed records to dst. If that would not
// make them shorter, it sets h's codec to CodecNone and returns false.
func (b *Builder) appendCompressed(dst []byte, h *Header) (_ []byte, ok bool) {
	if plain := b.buf[HeaderSize:]; h.Codec != CodecNone {
		dst = slices.Grow(dst, HeaderSize+maxCompressedSize(len(plain), h.Codec))[:len(dst)+HeaderSize]
		dst, ok = compress(dst, plain, h.Codec)
	}
	if !ok {
		h.Codec = CodecNone
	}
	return dst, ok
}

// complete writes the header of b, whose payload is in place.
func (h *Header) complete(b []byte) {
	h.PayloadBytes = uint32(len(b) - HeaderSize)
	h.PayloadCRC = crc32.Checksum(b[HeaderSize:], castagnoli)
	h.encode(b)
	writeHeaderCRC(b)
}
