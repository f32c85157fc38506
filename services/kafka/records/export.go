package records

import (
	"encoding/binary"
	"hash/crc32"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Exporter converts stored batches for Kafka consumers. The zero value is ready. It is not safe for
// concurrent use.
type Exporter struct{ decoder batch.Decoder }

// MaxExportBytes bounds what Exporter.Append adds for a batch. Append also keeps a buffer of
// PlainBytes for a compressed one.
func MaxExportBytes(h *batch.Header) int {
	// A record gains a length, an offset and two null markers, and its time delta can grow. Kafka's
	// lengths are signed, which can add a byte to a field of 63 bytes or more.
	const perRecord = 4 + 5 + 2 + 7
	return headerBytes + int(h.PlainBytes) + int(h.PlainBytes)/63 + perRecord*int(h.Stored())
}

// Append adds the records of a stored batch, from an offset of its range on, to dst as one
// uncompressed Kafka batch without a producer. base is the Kafka offset of the range's offset 0. It
// adds nothing if there is no such record, or on an error. Errors: those of batch.Decoder.
func (e *Exporter) Append(dst, stored []byte, from storage.Offset, base int64) ([]byte, error) {
	d := &e.decoder
	if h, err := d.Open(stored); err != nil || !h.HasData() && !h.IsShadow() {
		return dst, err
	}
	w := writer{out: dst}
	for r := new(batch.Record); d.Next(r); {
		if d.Offset() >= from {
			w.add(base+int64(d.Offset()), r)
		}
	}
	if d.Err() != nil || w.count == 0 {
		return dst, d.Err()
	}
	return w.finish(0), nil
}

// AppendMarker adds a commit marker at a Kafka offset to dst. Clients skip it, and so advance over
// offsets that have no record. Not all of them do that for an empty batch.
func AppendMarker(dst []byte, offset int64, at storage.Time) []byte {
	w := writer{out: dst}
	// The key is a version and the type "commit". The value is a version and a coordinator epoch.
	w.add(offset, &batch.Record{Key: []byte{0, 0, 0, 1}, Value: make([]byte, 6), Time: at})
	return w.finish(flagTransactional | flagControl)
}

// writer appends one Kafka batch to out.
type writer struct {
	out                []byte
	start, count       int
	first, last        int64 // offsets
	firstTime, maxTime int64
}

func (w *writer) add(offset int64, r *batch.Record) {
	millis := max(int64(r.Time)/nanosPerMilli, 0)
	if w.count == 0 {
		w.start, w.first, w.firstTime = len(w.out), offset, millis
		w.out = append(w.out, make([]byte, headerBytes)...)
	}
	w.count++
	w.last, w.maxTime = offset, max(w.maxTime, millis)
	timeDelta, offsetDelta, headers := millis-w.firstTime, int32(offset-w.first), int32(len(r.Headers))
	size := 1 + kbin.VarlongLen(timeDelta) + kbin.VarintLen(offsetDelta) + kbin.VarintLen(headers) +
		sizeOfField(r.Key) + sizeOfField(r.Value)
	for _, h := range r.Headers {
		size += sizeOfField(h.Key) + sizeOfField(h.Value)
	}
	b := append(kbin.AppendVarint(w.out, int32(size)), 0)
	b = kbin.AppendVarint(kbin.AppendVarlong(b, timeDelta), offsetDelta)
	b = appendField(appendField(b, r.Key, r.Key == nil), r.Value, r.Tombstone)
	b = kbin.AppendVarint(b, headers)
	for _, h := range r.Headers {
		b = appendField(appendField(b, h.Key, false), h.Value, h.Null)
	}
	w.out = b
}

func sizeOfField(b []byte) int { return kbin.VarintLen(int32(len(b))) + len(b) }

func appendField(dst, b []byte, null bool) []byte {
	if null {
		return kbin.AppendVarint(dst, -1)
	}
	return append(kbin.AppendVarint(dst, int32(len(b))), b...)
}

func (w *writer) finish(attributes uint16) []byte {
	b, be := w.out[w.start:], binary.BigEndian
	for i := range headerBytes {
		b[i] = 0xff // the leader epoch, producer, epoch and sequence stay -1
	}
	be.PutUint64(b, uint64(w.first))
	be.PutUint32(b[offLength:], uint32(len(b)-offLeaderEpoch))
	b[offMagic] = magic
	be.PutUint16(b[offAttributes:], attributes)
	be.PutUint32(b[offLastDelta:], uint32(w.last-w.first))
	be.PutUint64(b[offFirstTime:], uint64(w.firstTime))
	be.PutUint64(b[offMaxTime:], uint64(w.maxTime))
	be.PutUint32(b[offCount:], uint32(w.count))
	be.PutUint32(b[offCRC:], crc32.Checksum(b[offAttributes:], castagnoli))
	return w.out
}
