package source

import (
	"hash/crc32"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Before Kafka 0.11, a log was a sequence of messages with the magic 0 or 1. A compressed message
// has such a sequence as its value, and the offset of the last message in it. Brokers still serve
// what they have stored in these formats.

// message is a message of either format. It aliases its input.
type message struct {
	offset, millis int64
	attributes     int8
	key, value     []byte
}

func readMessage(from *kbin.Reader) (message, error) {
	m := message{offset: from.Int64(), millis: copier.NoTimestamp}
	in := kbin.Reader{Src: from.Bytes()}
	checksum := in.Uint32()
	isIntact := checksum == crc32.ChecksumIEEE(in.Src)
	magic := in.Int8()
	m.attributes = in.Int8()
	if magic == 1 {
		m.millis = in.Int64()
	}
	m.key = in.NullableBytes()
	m.value = in.NullableBytes()
	switch {
	case !in.Ok() || len(in.Src) > 0:
		return m, errMalformed
	case !isIntact:
		return m, errChecksum
	}
	return m, nil
}

// parseLegacy returns a batch whose Records are messages. Its first offset is unknown until they
// are decompressed, so it claims all offsets that no earlier batch has.
func parseLegacy(data []byte) kafkaBatch {
	m, err := readMessage(&kbin.Reader{Src: data})
	b := kafkaBatch{end: m.offset + 1, err: err}
	b.Attributes = int16(m.attributes) & (codecMask | flagAppendTime)
	b.MaxTimestamp = m.millis
	b.NumRecords = 1 // or more
	b.Records = data
	if b.Attributes&codecMask != 0 {
		b.Records = m.value
	}
	return b
}

// forEachMessage is forEachRecord for the decompressed messages of a batch from parseLegacy.
func forEachMessage(b *kafkaBatch, plain []byte, now storage.Time, visit func(r *record, isLast bool) bool) error {
	last := int64(-1)
	for in := (kbin.Reader{Src: plain}); len(in.Src) > 0; {
		m, err := readMessage(&in)
		if err != nil {
			return err
		}
		if m.offset <= last || m.offset >= b.end || m.attributes&codecMask != 0 {
			return errMalformed
		}
		last = m.offset
	}
	// Compressed offsets are relative with the magic 1. For all others, this is 0.
	base := b.end - 1 - last
	for in := (kbin.Reader{Src: plain}); len(in.Src) > 0; {
		m, _ := readMessage(&in) // it has been checked
		r := record{offset: base + m.offset, millis: m.millis}
		r.Record = batch.Record{Key: m.key, Value: m.value, Tombstone: m.value == nil}
		r.setTime(b, now)
		if !visit(&r, m.offset == last) {
			break
		}
	}
	return nil
}
