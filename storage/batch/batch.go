// Package batch encodes and decodes record batches. The producer builds a batch once, and it is
// never re-encoded on its way to the journal, segment, replicas, object storage and consumers.
// FORMAT.md specifies the layout.
//
// A batch is a header of HeaderSize bytes and a payload. Only the builder computes the payload CRC.
// The primary sets the base offset, append time and slice in place (Stamp) and recomputes the
// header CRC. All-zero bytes never verify, so preallocated space cannot be mistaken for a batch.
//
// The package does no I/O and starts no goroutines. Functions are safe for concurrent use; a
// Builder or Decoder is not. Compressors and scratch buffers are pooled per process. A decoder
// allocates at most the declared uncompressed length, which is limited to storage.MaxBatchBytes.
//
// Errors wrap the sentinels of package storage: ErrCorrupt (verification failed), ErrNewerFormat,
// ErrTooLarge (the message names the limit) and ErrInvalid (the checksums match but the content
// violates the format, as with ErrUnknownCodec).
package batch

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/malachilog/malachi/storage"
)

// Sizes and numbers of the format.
const (
	HeaderSize = storage.BatchHeaderBytes // bytes before the payload
	Magic      = 0x5441424d               // "MBAT" read as little endian
	// Version is the newest version. A batch is written in the lowest version that can hold it.
	Version = 4
	// MaxSpan is the largest number of offsets that a sparse or lost batch occupies.
	MaxSpan = 1<<31 - 1

	// LargeVersion is the first version that can hold a large record.
	LargeVersion = 3

	verbatimVersion = 4

	minRecordBytes    = 4 // flags, value length, header count, time delta
	minTombstoneBytes = 3
)

// ErrUnknownCodec means that this build does not support the batch's compression codec. It wraps
// storage.ErrInvalid.
var ErrUnknownCodec = fmt.Errorf("unknown compression codec: %w", storage.ErrInvalid)

// Kind says what a batch is for.
type Kind uint8

// Batch kinds. A control batch has one record, occupies one offset, and is hidden from consumers,
// except as BuildShadow describes. A lost batch has no records and is a placeholder for the offsets
// of lost ones; see Lost. A sparse batch has records at only some of its offsets; see
// SparseBuilder.
const (
	KindData    Kind = 1
	KindControl Kind = 2
	KindLost    Kind = 3
	KindSparse  Kind = 4
)

// Flags in the kind byte, from version 2.
const (
	flagLarge  = 1 << 5 // from version 4
	flagKafka  = 1 << 6
	flagPinned = 1 << 7
)

// String is "data", "control", "lost", "sparse" or "kind(n)".
func (k Kind) String() string {
	switch k {
	case KindData:
		return "data"
	case KindControl:
		return "control"
	case KindLost:
		return "lost"
	case KindSparse:
		return "sparse"
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// Codec says how the payload is compressed.
type Codec uint8

// Codecs. S2 is the block format of github.com/klauspost/compress/s2, Zstd one Zstandard frame that
// says its length and needs no dictionary.
const (
	CodecNone Codec = 1
	CodecS2   Codec = 2
	CodecZstd Codec = 3
)

// String is "none", "s2", "zstd" or "codec(n)".
func (c Codec) String() string {
	switch c {
	case CodecNone:
		return "none"
	case CodecS2:
		return "s2"
	case CodecZstd:
		return "zstd"
	}
	return fmt.Sprintf("codec(%d)", uint8(c))
}

// ParseCodec parses a codec name. The error wraps ErrUnknownCodec.
func ParseCodec(s string) (Codec, error) {
	for _, c := range []Codec{CodecNone, CodecS2, CodecZstd} {
		if s == c.String() {
			return c, nil
		}
	}
	return 0, fmt.Errorf("codec %.40q: want none, s2 or zstd: %w", s, ErrUnknownCodec)
}

// Byte offsets of the header fields.
const (
	offMagic        = 0
	offVersion      = 4
	offKind         = 5
	offCodec        = 6
	offDepth        = 7
	offPayloadBytes = 8
	offPlainBytes   = 12
	offRecords      = 16
	offPrefix       = 20
	offBase         = 24
	offAppendTime   = 32
	offFirstTime    = 40
	offMaxTime      = 48
	offProducer     = 56
	offSequence     = 72
	offLowest       = 80
	offHighest      = 88
	offEpoch        = 96
	offKept         = 100
	offPayloadCRC   = 104
	offHeaderCRC    = 108
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Header is a batch's header, decoded. It is a value and aliases nothing.
type Header struct {
	Version uint8
	Kind    Kind
	// Codec compresses the payload or, in a verbatim batch, any batch that is rebuilt from it.
	Codec Codec
	// LargeFlag marks a verbatim batch with a large record: see HasLargeRecord.
	LargeFlag bool
	// Kafka means that Kafka's rules for duplicates apply. Pinned means that the batch belongs at
	// Lowest whatever its keys are, and is never split.
	Kafka, Pinned bool
	// Slice is the part of the keyspace that the batch was split for or appended to. It is the
	// whole keyspace until Stamp or Split sets it.
	Slice storage.Slice
	// PayloadBytes is the payload's length as stored, PlainBytes its length uncompressed.
	PayloadBytes uint32
	PlainBytes   uint32
	// Records is the number of offsets: 1..storage.MaxBatchRecords, or up to MaxSpan in a sparse or
	// lost batch. Stored returns how many of them have a record.
	Records uint32
	// Kept is the number of records in a sparse batch, and 0 in others.
	Kept uint32
	// Base is the first offset; 0 until Stamp.
	Base storage.Offset
	// AppendTime is given by the primary; 0 until Stamp. In a sparse batch, it is the latest one.
	AppendTime storage.Time
	// FirstTime is the producer time of the first record, MaxTime the latest of all.
	FirstTime storage.Time
	MaxTime   storage.Time
	// Producer, Epoch and Sequence identify the batch in its producer's stream.
	Producer storage.ProducerID
	Epoch    uint32
	Sequence uint64
	// Lowest and Highest bound the positions of the records.
	Lowest  storage.Position
	Highest storage.Position
	// PayloadCRC is CRC32C of the payload as stored, HeaderCRC of the header's bytes before it.
	PayloadCRC uint32
	HeaderCRC  uint32
}

// Size is the length of the whole batch in bytes.
func (h *Header) Size() int { return HeaderSize + int(h.PayloadBytes) }

// End is the first offset after the batch.
func (h *Header) End() storage.End { return storage.EndAfter(h.Base, uint64(h.Records)) }

// Stored returns the number of records in the payload.
func (h *Header) Stored() uint32 {
	if h.isSpan() {
		return h.Kept
	}
	return h.Records
}

// HasData reports whether the batch has records for consumers.
func (h *Header) HasData() bool { return h.Kind == KindData || h.Kept > 0 }

// CountUnused returns the number of offsets that have no record for consumers.
func (h *Header) CountUnused() uint64 {
	if !h.HasData() {
		return uint64(h.Records)
	}
	return uint64(h.Records - h.Stored())
}

// HasLargeRecord reports whether a record of the batch exceeds DefaultLimit.
func (h *Header) HasLargeRecord() bool { return h.Version == LargeVersion || h.LargeFlag }

func (h *Header) isSpan() bool { return h.Kind == KindLost || h.Kind == KindSparse }

// FitsIn reports whether s contains all positions of the batch, according to the header.
func (h *Header) FitsIn(s storage.Slice) bool { return s.Holds(h.Lowest) && s.Holds(h.Highest) }

// ParseHeader reads and checks the header at the front of b, which may be longer or, after the
// header, shorter than the batch: the caller compares Size with what it has. It reads no payload
// and allocates nothing unless it fails.
//
// Errors: storage.ErrCorrupt (short, magic, header CRC), storage.ErrNewerFormat (a verified header
// of a later version), ErrUnknownCodec, storage.ErrTooLarge and storage.ErrInvalid (a verified
// header that breaks a rule).
func ParseHeader(b []byte) (Header, error) {
	if len(b) < HeaderSize {
		return Header{}, fmt.Errorf("batch header: %d bytes of %d: %w", len(b), HeaderSize, storage.ErrCorrupt)
	}
	b = b[:HeaderSize]
	le := binary.LittleEndian
	if m := le.Uint32(b[offMagic:]); m != Magic {
		return Header{}, fmt.Errorf("batch header: magic %#x: %w", m, storage.ErrCorrupt)
	}
	// Check the CRC first, so that a bit flip is reported as corruption and not as a newer format.
	// Later versions must keep the magic, version and header CRC at the same offsets.
	h := Header{HeaderCRC: le.Uint32(b[offHeaderCRC:])}
	if sum := crc32.Checksum(b[:offHeaderCRC], castagnoli); sum != h.HeaderCRC {
		return Header{}, fmt.Errorf("batch header: CRC %08x, computed %08x: %w", h.HeaderCRC, sum, storage.ErrCorrupt)
	}
	switch v := b[offVersion]; {
	case v > Version:
		return Header{}, fmt.Errorf("batch version %d, this build supports %d: %w", v, Version, storage.ErrNewerFormat)
	case v == 0:
		return Header{}, fmt.Errorf("batch version 0: %w", storage.ErrInvalid)
	}
	h.Version, h.Kind, h.Codec = b[offVersion], Kind(b[offKind]&^(flagKafka|flagPinned)), Codec(b[offCodec])
	if h.IsVerbatim() {
		h.Kind, h.LargeFlag = h.Kind&^flagLarge, h.Kind&flagLarge != 0
	}
	h.Kafka, h.Pinned = b[offKind]&flagKafka != 0, b[offKind]&flagPinned != 0
	h.Slice = storage.Slice{Prefix: le.Uint32(b[offPrefix:]), Depth: b[offDepth]}
	h.PayloadBytes, h.PlainBytes = le.Uint32(b[offPayloadBytes:]), le.Uint32(b[offPlainBytes:])
	h.Records = le.Uint32(b[offRecords:])
	h.Base = storage.Offset(le.Uint64(b[offBase:]))
	h.AppendTime = storage.Time(le.Uint64(b[offAppendTime:]))
	h.FirstTime, h.MaxTime = storage.Time(le.Uint64(b[offFirstTime:])), storage.Time(le.Uint64(b[offMaxTime:]))
	copy(h.Producer[:], b[offProducer:])
	h.Epoch, h.Sequence = le.Uint32(b[offEpoch:]), le.Uint64(b[offSequence:])
	h.Lowest, h.Highest = storage.Position(le.Uint64(b[offLowest:])), storage.Position(le.Uint64(b[offHighest:]))
	h.PayloadCRC = le.Uint32(b[offPayloadCRC:])
	h.Kept = le.Uint32(b[offKept:])
	if err := h.check(); err != nil {
		return Header{}, err
	}
	return h, nil
}

// check validates the header fields. The value receiver keeps h from escaping to the heap through
// the errors.
func (h Header) check() error {
	minBytesPerRecord := uint64(minRecordBytes)
	if h.Version > 1 {
		minBytesPerRecord = minTombstoneBytes
	}
	hasVersion2Fields := h.Kind == KindSparse || h.Kafka || h.Pinned || h.Kept != 0
	// A valid CRC does not make a header trustworthy, because clients compute it. Decoders allocate
	// memory and primaries assign offsets by these fields, so each is bounded here.
	switch {
	case h.Kind < KindData || h.Kind > KindSparse:
		return fmt.Errorf("batch kind %d: %w", h.Kind, storage.ErrInvalid)
	case h.Codec < CodecNone || h.Codec > CodecZstd:
		return fmt.Errorf("batch codec %d: %w", uint8(h.Codec), ErrUnknownCodec)
	case uint64(h.PayloadBytes) > storage.MaxBatchBytes-HeaderSize:
		return storage.LimitBatch.Exceeded(HeaderSize + int(h.PayloadBytes))
	case uint64(h.PlainBytes) > storage.MaxBatchBytes-HeaderSize:
		return storage.LimitBatch.Exceeded(HeaderSize + int(h.PlainBytes))
	case h.Version == 1 && hasVersion2Fields:
		return fmt.Errorf("version 1 batch has header fields of version 2: %w", storage.ErrInvalid)
	case h.Records > storage.MaxBatchRecords && (h.Version == 1 || !h.isSpan()):
		// From version 2, a sparse or lost batch may span more offsets: see checkVersion2.
		return storage.LimitRecords.Exceeded(int(h.Records))
	case h.Records == 0:
		return fmt.Errorf("batch without a record: %w", storage.ErrInvalid) // it would take no offset
	case h.Kind == KindControl && h.Records != 1:
		return fmt.Errorf("control batch of %d records: %w", h.Records, storage.ErrInvalid)
	case uint64(h.Stored())*minBytesPerRecord > uint64(h.PlainBytes):
		// The payload is too short for this many records, even if they are all empty.
		return fmt.Errorf("batch of %d records in %d bytes: %w", h.Stored(), h.PlainBytes, storage.ErrInvalid)
	case h.PayloadBytes == 0:
		return fmt.Errorf("batch without a payload: %w", storage.ErrInvalid)
	case h.Codec == CodecNone && h.PayloadBytes != h.PlainBytes:
		return fmt.Errorf("uncompressed batch has %d bytes but declares %d: %w",
			h.PayloadBytes, h.PlainBytes, storage.ErrInvalid)
	case !h.Slice.Valid():
		return fmt.Errorf("batch slice prefix %d, depth %d: %w", h.Slice.Prefix, h.Slice.Depth, storage.ErrInvalid)
	case h.Lowest > h.Highest:
		return fmt.Errorf("batch positions %d to %d: %w", h.Lowest, h.Highest, storage.ErrInvalid)
	case h.FirstTime > h.MaxTime:
		return fmt.Errorf("batch times: first %d is after the latest %d: %w",
			h.FirstTime, h.MaxTime, storage.ErrInvalid)
	case h.Base > storage.MaxOffset || storage.MaxOffset-h.Base < storage.Offset(h.Records-1):
		// The last offset would exceed MaxOffset. Subtracting avoids an overflow.
		return fmt.Errorf("batch of %d records at offset %d: %w", h.Records, h.Base, storage.ErrInvalid)
	case h.Version > 1:
		return h.checkVersion2()
	}
	return nil
}

// checkVersion2 validates the fields that versions 2 and later add. See FORMAT.md for the rules.
func (h Header) checkVersion2() error {
	var fault string
	switch sparse := h.Kind == KindSparse; {
	case h.Kind == KindControl && !h.HasLargeRecord():
		// Only the shadow tombstone of a large key needs a later version.
		fault = "must have version 1"
	case h.HasLargeRecord() && !h.HasData() && !h.IsShadow():
		fault = "cannot have a large record"
	case h.IsVerbatim() && (!h.HasData() || !h.hasVerbatimSizes()):
		fault = "cannot be verbatim"
	case h.Records > MaxSpan:
		fault = "spans too many offsets"
	case h.Kept > min(h.Records, storage.MaxBatchRecords), h.Kept > 0 && !sparse:
		fault = "declares too many stored records"
	case (h.Kafka || h.Pinned) && h.Kind != KindData:
		fault = "has the flags of a data batch"
	case h.Kafka && (h.Producer.IsZero() || h.Sequence&(1<<31) != 0):
		// The low 32 bits hold Kafka's base sequence, which is never negative.
		fault = "has an invalid Kafka producer id or sequence"
	case h.Pinned && h.Lowest != h.Highest:
		fault = "is pinned to more than one position"
	case sparse && (!h.Producer.IsZero() || h.Epoch != 0 || h.Sequence != 0):
		fault = "has a producer"
	case sparse && (h.Lowest != h.Slice.First() || h.Highest != h.Slice.Last()):
		fault = "has positions other than the bounds of its slice"
	case sparse && h.Kept == 0 && (h.Codec != CodecNone || h.PlainBytes != 1):
		fault = "has a payload but no records"
	default:
		return nil
	}
	return fmt.Errorf("%s batch %s: %w", h.Kind, fault, storage.ErrInvalid)
}

// Verify checks that b is exactly one batch whose header and payload CRCs are right. It does not
// look into the payload: Check does. It allocates nothing unless it fails. Errors: as ParseHeader;
// a wrong length or payload CRC is storage.ErrCorrupt.
func Verify(b []byte) (Header, error) {
	h, err := ParseHeader(b)
	if err != nil {
		return Header{}, err
	}
	if len(b) != h.Size() {
		return Header{}, fmt.Errorf("batch has %d bytes but declares %d: %w", len(b), h.Size(), storage.ErrCorrupt)
	}
	if sum := crc32.Checksum(b[HeaderSize:], castagnoli); sum != h.PayloadCRC {
		return Header{}, fmt.Errorf("batch payload: CRC %08x, computed %08x: %w", h.PayloadCRC, sum, storage.ErrCorrupt)
	}
	return h, nil
}

// Stamp sets the fields that the primary assigns, in place, and recomputes the header CRC. The
// payload CRC is unchanged, so existing corruption remains detectable. b must start with a valid
// header, and the records must fit between base and storage.MaxOffset. It panics if b is shorter
// than a header or covered is invalid.
func Stamp(b []byte, base storage.Offset, appendTime storage.Time, covered storage.Slice) {
	if !covered.Valid() {
		panic("batch: stamp with an invalid slice")
	}
	b = b[:HeaderSize]
	le := binary.LittleEndian
	b[offDepth] = covered.Depth
	le.PutUint32(b[offPrefix:], covered.Prefix)
	le.PutUint64(b[offBase:], uint64(base))
	le.PutUint64(b[offAppendTime:], uint64(appendTime))
	writeHeaderCRC(b)
}

// encode writes all fields of h to b, except the header CRC.
func (h *Header) encode(b []byte) {
	b = b[:HeaderSize]
	le := binary.LittleEndian
	le.PutUint32(b[offMagic:], Magic)
	b[offVersion], b[offKind], b[offCodec], b[offDepth] = h.Version, byte(h.Kind), byte(h.Codec), h.Slice.Depth
	if h.Kafka {
		b[offKind] |= flagKafka
	}
	if h.LargeFlag {
		b[offKind] |= flagLarge
	}
	if h.Pinned {
		b[offKind] |= flagPinned
	}
	le.PutUint32(b[offPayloadBytes:], h.PayloadBytes)
	le.PutUint32(b[offPlainBytes:], h.PlainBytes)
	le.PutUint32(b[offRecords:], h.Records)
	le.PutUint32(b[offPrefix:], h.Slice.Prefix)
	le.PutUint64(b[offBase:], uint64(h.Base))
	le.PutUint64(b[offAppendTime:], uint64(h.AppendTime))
	le.PutUint64(b[offFirstTime:], uint64(h.FirstTime))
	le.PutUint64(b[offMaxTime:], uint64(h.MaxTime))
	copy(b[offProducer:offSequence], h.Producer[:])
	le.PutUint64(b[offSequence:], h.Sequence)
	le.PutUint64(b[offLowest:], uint64(h.Lowest))
	le.PutUint64(b[offHighest:], uint64(h.Highest))
	le.PutUint32(b[offEpoch:], h.Epoch)
	le.PutUint32(b[offKept:], h.Kept)
	le.PutUint32(b[offPayloadCRC:], h.PayloadCRC)
}

// Lost builds the placeholder batch for lost records starting at base. size is the number of bytes
// they occupied, at least HeaderSize+1. The result is deterministic and its payload is zeros. It
// has version 2 above storage.MaxBatchRecords records. It panics if the header would be invalid.
func Lost(base storage.Offset, records uint32, appended storage.Time, size int) []byte {
	b := make([]byte, size)
	payload := b[HeaderSize:]
	h := Header{
		Version:      1,
		Kind:         KindLost,
		Codec:        CodecNone,
		PayloadBytes: uint32(len(payload)),
		PlainBytes:   uint32(len(payload)),
		Records:      records,
		Base:         base,
		AppendTime:   appended,
		FirstTime:    appended,
		MaxTime:      appended,
		PayloadCRC:   crc32.Checksum(payload, castagnoli),
	}
	if records > storage.MaxBatchRecords {
		h.Version = 2
	}
	if err := h.check(); err != nil {
		panic(err)
	}
	h.encode(b)
	writeHeaderCRC(b)
	return b
}

func writeHeaderCRC(b []byte) {
	binary.LittleEndian.PutUint32(b[offHeaderCRC:], crc32.Checksum(b[:offHeaderCRC], castagnoli))
}
