package batch

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"unicode/utf8"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
)

// Record is one record. Functions that return one document the lifetime of its slices.
type Record struct {
	// Key is nil if the record has no key, which differs from an empty key.
	Key []byte
	// Value may be empty. Nil and empty are the same.
	Value []byte
	// Headers keep their order and may repeat a key.
	Headers []RecordHeader
	// Time is the producer's time.
	Time storage.Time
	// Tombstone marks the key as deleted. A tombstone has no value.
	Tombstone bool
	// Erase makes a tombstone an erase marker: the earlier records of its key are to be erased. It
	// needs a key, and allows no headers.
	Erase bool
}

// RecordHeader is one header of a record. Key is UTF-8.
type RecordHeader struct {
	Key   []byte
	Value []byte
	// Null distinguishes a null value, as Kafka has it, from an empty one. Value is then empty.
	Null bool
}

// Bytes is the size that a Limit bounds: key, value, and the headers' keys and values.
func (r *Record) Bytes() int {
	n := len(r.Key) + len(r.Value)
	for i := range r.Headers {
		n += len(r.Headers[i].Key) + len(r.Headers[i].Value)
	}
	return n
}

// Clone returns a copy that shares no memory with r.
func (r *Record) Clone() *Record {
	out := &Record{
		Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value), Time: r.Time, Tombstone: r.Tombstone, Erase: r.Erase,
	}
	for _, h := range r.Headers {
		out.Headers = append(out.Headers, RecordHeader{bytes.Clone(h.Key), bytes.Clone(h.Value), h.Null})
	}
	return out
}

// KeylessPosition is where the records without a key of a producer's batch live: xxhash64 (seed 0)
// of the id's 16 bytes and the sequence as 8 bytes, little endian. All of one batch share it, so a
// batch of keyless records never straddles ranges.
func KeylessPosition(id storage.ProducerID, sequence uint64) storage.Position {
	var b [24]byte
	copy(b[:], id[:])
	binary.LittleEndian.PutUint64(b[16:], sequence)
	return storage.Position(xxhash.Sum64(b[:]))
}

// KeylessPosition is the position of the batch's records without a key: by producer id and
// sequence, or, without an id, the lowest position of the batch.
func (h *Header) KeylessPosition() storage.Position {
	if h.Producer.IsZero() {
		return h.Lowest
	}
	return KeylessPosition(h.Producer, h.Sequence)
}

// CheckRecord reports whether the format can hold r. A topic can have a lower Limit. Errors:
// storage.ErrTooLarge, naming the limit; storage.ErrInvalid for a header key that is not UTF-8, or
// for fields that contradict each other.
func CheckRecord(r *Record) error {
	if r.Tombstone && len(r.Value) > 0 {
		return fmt.Errorf("a tombstone cannot have a value: remove the value: %w", storage.ErrInvalid)
	}
	if r.Erase && (!r.Tombstone || r.Key == nil || len(r.Headers) > 0) {
		return errMarker()
	}
	if exceeded := largeBounds.findExceeded(r); exceeded != nil {
		return exceeded
	}
	for i := range r.Headers {
		if err := checkHeaderKey(r.Headers[i].Key); err != nil {
			return err
		}
		if r.Headers[i].Null && len(r.Headers[i].Value) > 0 {
			return fmt.Errorf("a null header cannot have a value: %w", storage.ErrInvalid)
		}
	}
	return nil
}

func errMarker() error {
	return fmt.Errorf("an erase marker must be a tombstone with a key and no headers: %w", storage.ErrInvalid)
}

func checkHeaderKey(k []byte) error {
	if !utf8.Valid(k) { // the API hands header keys out as text
		return fmt.Errorf("header key is not UTF-8: %w", storage.ErrInvalid)
	}
	return nil
}

// Record flags. Version 1 has only flagKey.
const (
	flagKey = 1 << iota
	flagTombstone
	flagErase
	flagNulls // the lengths of header values are stored plus one, and 0 is null

	allFlags = flagKey | flagTombstone | flagErase | flagNulls
)

func (r *Record) flags() (flags byte) {
	if r.Key != nil {
		flags = flagKey
	}
	if r.Tombstone {
		flags |= flagTombstone
	}
	if r.Erase {
		flags |= flagErase
	}
	for i := range r.Headers {
		if r.Headers[i].Null {
			flags |= flagNulls
		}
	}
	return flags
}

// appendRecord writes r; first is the header's first producer time. The delta is taken modulo 2^64,
// so any two times have one.
func appendRecord(dst []byte, r *Record, first storage.Time) []byte {
	flags := r.flags()
	dst = append(dst, flags)
	if r.Key != nil {
		dst = binary.AppendUvarint(dst, uint64(len(r.Key)))
		dst = append(dst, r.Key...)
	}
	if !r.Tombstone {
		dst = binary.AppendUvarint(dst, uint64(len(r.Value)))
		dst = append(dst, r.Value...)
	}
	dst = binary.AppendUvarint(dst, uint64(len(r.Headers)))
	for i := range r.Headers {
		h := &r.Headers[i]
		dst = binary.AppendUvarint(dst, uint64(len(h.Key)))
		dst = append(dst, h.Key...)
		n := uint64(len(h.Value))
		if flags&flagNulls != 0 && !h.Null {
			n++
		}
		dst = binary.AppendUvarint(dst, n)
		dst = append(dst, h.Value...)
	}
	return binary.AppendUvarint(dst, zigzag(r.Time-first))
}

func zigzag(delta storage.Time) uint64 { return uint64(delta<<1) ^ uint64(delta>>63) }

func unzigzag(z uint64) storage.Time { return storage.Time(z>>1) ^ -storage.Time(z&1) }

// recordReader iterates over the records of an uncompressed payload. The CRC has already matched,
// so its errors wrap storage.ErrInvalid or storage.ErrTooLarge.
type recordReader struct {
	rest  []byte
	first storage.Time
	// headers collects a record's headers; nil capacity is fine. Unless keep is set they are only
	// checked.
	headers []RecordHeader
	keep    bool
	allowed byte // record flags
	bounds  *bounds

	isVerbatim bool
	section    sectionState
}

func newRecordReader(h *Header, plain []byte) recordReader {
	w := recordReader{rest: plain, first: h.FirstTime, allowed: allFlags, bounds: &defaultBounds}
	if h.HasLargeRecord() {
		w.bounds = &largeBounds
	}
	if h.Version == 1 {
		w.allowed = flagKey
	}
	if h.IsVerbatim() {
		w.rest, w.isVerbatim = nil, true
		w.section = sectionState{later: plain[h.sectionsStart():], span: h.Records}
	}
	return w
}

// next reads one record into r; its slices alias the payload, its headers also w.headers, which the
// next call overwrites.
func (w *recordReader) next(r *Record) error {
	if w.isVerbatim {
		return w.nextVerbatim(r)
	}
	if len(w.rest) == 0 {
		return fmt.Errorf("batch payload ends before its last record: %w", storage.ErrInvalid)
	}
	flags := w.rest[0]
	if flags&^w.allowed != 0 {
		return fmt.Errorf("record flags %#x are not allowed: %w", flags, storage.ErrInvalid)
	}
	w.rest = w.rest[1:]
	r.Key, r.Headers = nil, nil
	r.Tombstone, r.Erase = flags&flagTombstone != 0, flags&flagErase != 0
	var err error
	if flags&flagKey != 0 {
		if r.Key, err = w.readBytes(); err != nil {
			return err
		}
		if len(r.Key) > w.bounds.key.Max {
			return w.bounds.key.Exceeded(len(r.Key))
		}
	}
	if r.Tombstone {
		r.Value = nil
	} else if r.Value, err = w.readBytes(); err != nil {
		return err
	}
	size := len(r.Key) + len(r.Value)
	headerCount, ok := w.readUvarint()
	if !ok {
		return errVarint()
	}
	// An erase marker is a tombstone with a key, and has no other flags and no headers.
	if r.Erase && (flags != flagKey|flagTombstone|flagErase || headerCount > 0) {
		return errMarker()
	}
	if nulls := flags&flagNulls != 0; headerCount > 0 || nulls {
		headerBytes, err := w.readHeaders(r, headerCount, nulls)
		if err != nil {
			return err
		}
		size += headerBytes
	}
	if size > w.bounds.record.Max {
		return w.bounds.record.Exceeded(size)
	}
	timeDelta, ok := w.readUvarint()
	if !ok {
		return errVarint()
	}
	r.Time = w.first + unzigzag(timeDelta)
	return nil
}

func (w *recordReader) readHeaders(r *Record, n uint64, nulls bool) (size int, err error) {
	if n > uint64(w.bounds.headers.Max) {
		return 0, w.bounds.headers.Exceeded(int(min(n, math.MaxInt32)))
	}
	w.headers = w.headers[:0]
	foundNull := false
	for range n {
		var h RecordHeader
		if h.Key, err = w.readBytes(); err != nil {
			return 0, err
		}
		if len(h.Key) > w.bounds.headerKey.Max {
			return 0, w.bounds.headerKey.Exceeded(len(h.Key))
		}
		if err = checkHeaderKey(h.Key); err != nil {
			return 0, err
		}
		if nulls {
			h.Value, h.Null, err = w.readNullable()
			foundNull = foundNull || h.Null
		} else {
			h.Value, err = w.readBytes()
		}
		if err != nil {
			return 0, err
		}
		size += len(h.Key) + len(h.Value)
		if w.keep {
			w.headers = append(w.headers, h)
		}
	}
	if nulls && !foundNull {
		return 0, fmt.Errorf("record declares a null header value but has none: %w", storage.ErrInvalid)
	}
	if w.keep {
		r.Headers = w.headers
	}
	return size, nil
}

// readBytes reads a length and as many bytes. What it returns is never nil and has no spare
// capacity.
func (w *recordReader) readBytes() ([]byte, error) {
	n, ok := w.readUvarint()
	if !ok {
		return nil, errVarint()
	}
	if n > uint64(len(w.rest)) {
		return nil, fmt.Errorf("record field of %d bytes, %d are left: %w", n, len(w.rest), storage.ErrInvalid)
	}
	b := w.rest[:n:n]
	w.rest = w.rest[n:]
	return b, nil
}

// readNullable is readBytes for a length that is stored plus one.
func (w *recordReader) readNullable() (b []byte, null bool, _ error) {
	n, ok := w.readUvarint()
	if !ok || n > uint64(len(w.rest))+1 {
		return nil, false, fmt.Errorf("record has a header value of invalid length: %w", storage.ErrInvalid)
	}
	if n > 0 {
		b, w.rest = w.rest[:n-1:n-1], w.rest[n-1:]
	}
	return b, n == 0, nil
}

// readUvarint reads a varint and takes only the shortest form of a number, so that one record has
// one encoding.
func (w *recordReader) readUvarint() (uint64, bool) {
	if len(w.rest) > 0 && w.rest[0] < 0x80 {
		v := uint64(w.rest[0])
		w.rest = w.rest[1:]
		return v, true
	}
	v, n := binary.Uvarint(w.rest)
	if n <= 0 || w.rest[n-1] == 0 { // n > 1 here: a last byte of 0 adds nothing
		return 0, false
	}
	w.rest = w.rest[n:]
	return v, true
}

func errVarint() error {
	return fmt.Errorf("record: truncated or overlong varint: %w", storage.ErrInvalid)
}

// checkEnd rejects trailing bytes after the last record.
func (w *recordReader) checkEnd() error {
	if w.isVerbatim && (!w.isSectionDone() || len(w.section.later) > 0) {
		return errSection
	}
	if len(w.rest) != 0 {
		return fmt.Errorf("batch payload has %d bytes after its last record: %w", len(w.rest), storage.ErrInvalid)
	}
	return nil
}
