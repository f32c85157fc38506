// Package records converts between Kafka's record batches (magic 2) and Malachi's batches. The
// records of a compressed batch normally pass through unchanged, in a verbatim batch. The package
// does no I/O and starts no goroutines.
package records

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/malachilog/malachi/storage"
)

// Byte offsets of the fields in the header of a Kafka batch, which starts with its base offset.
const (
	offLength      = 8
	offLeaderEpoch = 12 // the length counts from here
	offMagic       = 16
	offCRC         = 17
	offAttributes  = 21 // the CRC covers the rest from here
	offLastDelta   = 23
	offFirstTime   = 27
	offMaxTime     = 35
	offProducer    = 43
	offEpoch       = 51
	offSequence    = 53
	offCount       = 57
)

// HeaderBytes is what a Kafka batch has before its records.
const HeaderBytes = 61

// The attributes of a Kafka batch.
const (
	codecMask         = 7
	flagAppendTime    = 1 << 3
	flagTransactional = 1 << 4
	flagControl       = 1 << 5
)

const (
	magic         = 2
	nanosPerMilli = 1_000_000
	noTimestamp   = -1
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Errors for which Kafka has its own codes. Other malformed batches are storage.ErrInvalid.
var (
	ErrChecksum  = invalid("the batch is truncated or fails its checksum")
	ErrOldFormat = invalid("message formats before Kafka 0.11 are not supported: upgrade the client")
	ErrTimestamp = invalid("the timestamp is out of range")
)

func invalid(text string) error { return fmt.Errorf("%s: %w", text, storage.ErrInvalid) }

// IsIdempotent reports whether a Kafka batch names a producer. The batch need not be valid.
func IsIdempotent(b []byte) bool {
	return len(b) >= HeaderBytes && int64(binary.BigEndian.Uint64(b[offProducer:])) >= 0
}

// ReadSequence returns the place of a batch among those of its producer. The batch must pass
// IsIdempotent, but need not be valid.
func ReadSequence(b []byte) (producer int64, epoch int16, sequence, count int32) {
	be := binary.BigEndian
	return int64(be.Uint64(b[offProducer:])), int16(be.Uint16(b[offEpoch:])),
		int32(be.Uint32(b[offSequence:])), int32(be.Uint32(b[offCount:]))
}

// ReadTransactional returns the producer of a Kafka batch, if the batch belongs to a transaction.
// It need not be valid.
func ReadTransactional(b []byte) (producer int64, epoch int16, ok bool) {
	if !IsIdempotent(b) || b[offAttributes+1]&flagTransactional == 0 {
		return 0, 0, false
	}
	return int64(binary.BigEndian.Uint64(b[offProducer:])), int16(binary.BigEndian.Uint16(b[offEpoch:])), true
}
