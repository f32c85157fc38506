package batch

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// Decoder reads the records of one batch after another. The zero value is ready. Not safe for
// concurrent use. A copy continues from the same record, until either one opens another batch.
// Do not copy it after calling ID.
type Decoder struct {
	buf  []byte // decompressed payload, reused
	w    recordReader
	left uint32
	err  error

	header   Header
	plain    []byte
	ordinals ordinals

	// These describe the record that Next read last.
	end      storage.Offset // its offset plus one
	appended storage.Time
	id       []byte // only in a sparse batch
}

// Open verifies b and prepares its records for Next. It reuses the decompression buffer, which
// invalidates the previous batch's records; use a new Decoder to retain them. b must not change
// until the last record is read.
//
// Open allocates nothing for CodecNone, and otherwise at most the declared uncompressed length, up
// to storage.MaxBatchBytes. A payload that decompresses to a different length fails with
// storage.ErrInvalid.
func (d *Decoder) Open(b []byte) (Header, error) {
	d.left, d.err = 0, nil
	h, err := Verify(b)
	if err != nil {
		return Header{}, d.fail(err)
	}
	plain := b[HeaderSize:]
	if h.Codec != CodecNone {
		if cap(d.buf) < int(h.PlainBytes) {
			d.buf = make([]byte, h.PlainBytes)
		}
		plain = d.buf[:h.PlainBytes]
		if err := h.decompressStored(plain, b[HeaderSize:]); err != nil {
			return Header{}, d.fail(err)
		}
	}
	headers := d.w.headers
	d.start(&h, plain)
	d.w.headers, d.w.keep = headers, true
	return h, nil
}

func (d *Decoder) start(h *Header, plain []byte) {
	d.header, d.plain, d.ordinals = *h, plain, ordinals{}
	d.w, d.left = newRecordReader(h, plain), h.Stored()
	d.end, d.appended = h.Base, h.AppendTime
}

func (d *Decoder) fail(err error) error {
	d.err = err
	return err
}

// Next reads the next record into r and reports whether there was one; after false Err says whether
// the batch was read to its end. The record's key and value alias the batch (CodecNone) or the
// decoder's buffer, read-only, until the next Open; its Headers slice is overwritten by the next
// Next.
func (d *Decoder) Next(r *Record) bool {
	if d.left == 0 {
		return false
	}
	if d.header.hasOrigins() {
		if err := d.readOrigin(); err != nil {
			d.left, d.err = 0, err
			return false
		}
	}
	d.end++
	if err := d.w.next(r); err != nil {
		d.left, d.err = 0, err
		return false
	}
	if d.w.isVerbatim {
		d.end = d.header.Base + storage.Offset(d.w.section.end())
	}
	if d.left--; d.left == 0 {
		d.err = d.w.checkEnd() // the last record is valid; Err reports trailing bytes
		if d.header.IsShadow() {
			convertShadow(r)
		}
	}
	return true
}

// Offset returns the offset of the record that Next read last.
func (d *Decoder) Offset() storage.Offset { return d.end - 1 }

// AppendTime returns the append time of the record that Next read last.
func (d *Decoder) AppendTime() storage.Time { return d.appended }

// Err returns the error that stopped decoding, if any: Open's error, or storage.ErrInvalid or
// storage.ErrTooLarge for a record.
func (d *Decoder) Err() error { return d.err }

// Check runs Verify and validates every record: the payload decompresses to the declared length,
// the records fill it exactly and respect the limits, and their times and positions match the
// header and its slice. Untrusted batches must pass Check before they are appended. A batch that
// passes can be decoded and split.
//
// It allocates nothing for CodecNone and otherwise uses a pooled buffer of at most
// storage.MaxBatchBytes. Errors: those of Verify, storage.ErrInvalid for inconsistent content,
// storage.ErrTooLarge for an oversized record.
func Check(b []byte) (Header, error) { return checkBatch(b, allFlags, nil) }

// CheckNative is Check for a batch from a client of Malachi's own API. Of version 2, it allows
// tombstones, null header values and the pinned flag. The caller checks the feature level, the
// topic's Limit, and the partition of a pinned batch.
func CheckNative(b []byte) (Header, error) {
	h, err := checkBatch(b, allFlags&^flagErase, nil)
	if h.Kind == KindSparse || h.Kafka || h.IsVerbatim() {
		return Header{}, fmt.Errorf("only brokers write sparse and Kafka batches: %w", storage.ErrInvalid)
	}
	return h, err
}

// checkBatch allows only some flags of records. checkOrigin, if not nil, can refuse the offset, the
// append time and the ID of each record of a sparse batch.
func checkBatch(b []byte, allowed byte, checkOrigin func(recordOrigin) error) (Header, error) {
	h, err := Verify(b)
	if err != nil {
		return Header{}, err
	}
	if h.Kind == KindLost {
		return Header{}, fmt.Errorf("a batch of kind %s has no records: %w", h.Kind, storage.ErrInvalid)
	}
	plain, buf, err := plainPayload(&h, b)
	if err != nil {
		return Header{}, err
	}
	defer releasePlain(buf)
	if err := h.checkFrames(b, plain); err != nil {
		return Header{}, err
	}
	if err := checkRecords(h, plain, allowed, checkOrigin); err != nil {
		return Header{}, err
	}
	return h, nil
}

// hasOrigins reports whether a recordOrigin precedes each record.
func (h *Header) hasOrigins() bool { return h.Kind == KindSparse && !h.IsVerbatim() }

// recordOrigin precedes a record in a sparse batch. age is how much later the batch was appended.
type recordOrigin struct {
	offset storage.Offset
	age    storage.Time
	id     []byte
}

// checkRecords decodes every record of an uncompressed payload, and verifies what the header claims
// about them. Routing and deduplication later rely on the header alone.
func checkRecords(h Header, plain []byte, allowed byte, checkOrigin func(recordOrigin) error) error {
	var r Record
	var d Decoder
	d.start(&h, plain)
	w := &d.w
	w.allowed &= allowed
	lacksLarge := h.HasLargeRecord()
	w.keep = lacksLarge // IsLarge needs the headers
	// In version 1, a tombstone takes one more byte, for the length of its empty value. A data
	// batch must still fit after it is converted for an older consumer.
	sizeV1 := HeaderSize + len(plain)
	low, high := ^storage.Position(0), storage.Position(0)
	latest, keyless := h.FirstTime, h.KeylessPosition()
	hasUnknownPositions := false // only the builder knew the position of some records
	for i := range h.Stored() {
		if h.hasOrigins() {
			err := d.readOrigin()
			d.end++
			if err == nil && checkOrigin != nil {
				err = checkOrigin(recordOrigin{d.Offset(), h.AppendTime - d.appended, d.id})
			}
			if err != nil {
				return fmt.Errorf("record %d: %w", i, err)
			}
		}
		if err := w.next(&r); err != nil {
			return fmt.Errorf("record %d: %w", i, err)
		}
		if i == 0 && r.Time != h.FirstTime {
			return fmt.Errorf("first record's time does not match the batch header: %w", storage.ErrInvalid)
		}
		if r.Tombstone {
			sizeV1++
		}
		lacksLarge = lacksLarge && !r.IsLarge()
		latest = max(latest, r.Time)
		if r.Key == nil && h.Producer.IsZero() {
			hasUnknownPositions = true
			continue
		}
		p := keyless
		if r.Key != nil {
			p = storage.PositionOfKey(r.Key)
		}
		low, high = min(low, p), max(high, p)
	}
	if err := w.checkEnd(); err != nil && h.Stored() > 0 {
		return err
	}
	// An unnecessary version would stop older consumers, even in a topic that allows no large
	// records.
	if lacksLarge {
		return fmt.Errorf("batch of version %d without a large record: %w", h.Version, storage.ErrInvalid)
	}
	if sizeV1 > storage.MaxBatchBytes && h.Kind == KindData {
		return storage.LimitBatch.Exceeded(sizeV1)
	}
	if latest != h.MaxTime {
		return fmt.Errorf("latest record time is %d but the batch declares %d: %w",
			latest, h.MaxTime, storage.ErrInvalid)
	}
	if h.Pinned || h.Kind == KindSparse { // their positions do not depend on the keys
		low, high = h.Lowest, h.Highest
	}
	// Without a producer ID, the builder chooses the position of keyless records. The header's
	// bounds may then be wider than those of the keys, but not narrower.
	areBoundsExact := low == h.Lowest && high == h.Highest
	areKeysWithinBounds := low >= h.Lowest && high <= h.Highest
	areBoundsValid := areBoundsExact || (hasUnknownPositions && areKeysWithinBounds)
	if !areBoundsValid {
		return fmt.Errorf("record positions do not match the batch header: %w", storage.ErrInvalid)
	}
	if !h.FitsIn(h.Slice) {
		return fmt.Errorf("batch positions are outside its slice %s: %w", h.Slice, storage.ErrInvalid)
	}
	return nil
}
