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

// Format says how batches are exported. The zero value exports them whole, with their own times.
type Format struct {
	// AppendTime gives each record its append time, as Kafka's LogAppendTime does.
	AppendTime bool
	// IsCopied means that the records are a mirror's, whose own times are the source's append
	// times.
	IsCopied bool
	// MaxBytes, unless it is 0, ends the output before the first record that does not fit. With
	// AtLeastOne, the first record always fits.
	MaxBytes   int
	AtLeastOne bool
}

// MaxExportBytes bounds what Exporter.Append adds for a batch. Append also keeps a buffer of
// PlainBytes for a compressed one.
func (f Format) MaxExportBytes(h *batch.Header) int {
	// A record gains a length, an offset and two null markers, and its time delta can grow. Kafka's
	// lengths are signed, which can add a byte to a field of 63 bytes or more.
	perRecord := 4 + 5 + 2 + 7
	if f.AppendTime && h.Kind == batch.KindSparse { // each can have its own time, and so its own batch
		perRecord += HeaderBytes
	}
	return HeaderBytes + int(h.PlainBytes) + int(h.PlainBytes)/63 + perRecord*int(h.Stored())
}

// HasRecords reports whether Exporter.Append finds a record, or an error, from an offset on.
func HasRecords(h *batch.Header, stored []byte, from storage.Offset) bool {
	if h.Kind != batch.KindSparse || from <= h.Base {
		return (h.HasData() || h.IsShadow()) && h.Stored() > 0
	}
	var d batch.Decoder
	_, _ = d.Open(stored) // Err reports a failure
	for r := new(batch.Record); d.Next(r); {
		if d.Offset() >= from {
			return true
		}
	}
	return d.Err() != nil
}

// Append adds the records of a stored batch, from an offset of its range on, to dst as uncompressed
// Kafka batches without a producer. base is the Kafka offset of the range's offset 0. It adds
// nothing if there is no such record, or on an error. Errors: those of batch.Decoder.
func (e *Exporter) Append(dst, stored []byte, from storage.Offset, base int64, f Format) ([]byte, error) {
	d := &e.decoder
	if h, err := d.Open(stored); err != nil || (!h.HasData() && !h.IsShadow()) {
		return dst, err
	}
	w, attributes := writer{out: dst}, uint16(0)
	for r := new(batch.Record); d.Next(r); {
		if d.Offset() < from {
			continue
		}
		if f.AppendTime { // clients give all records of a batch its time
			attributes = flagAppendTime
			if !f.IsCopied {
				r.Time = d.AppendTime()
			}
			if toMillis(r.Time) != w.firstTime {
				w = writer{out: w.finish(attributes)}
			}
		}
		before := w
		w.add(base+int64(d.Offset()), r)
		if f.MaxBytes > 0 && len(w.out) > f.MaxBytes && (len(before.out) > 0 || !f.AtLeastOne) {
			return before.finish(attributes), nil
		}
	}
	if d.Err() != nil {
		return dst, d.Err()
	}
	return w.finish(attributes), nil
}

func toMillis(t storage.Time) int64 { return max(int64(t)/nanosPerMilli, 0) }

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
	millis := toMillis(r.Time)
	if w.count == 0 {
		w.start, w.first, w.firstTime = len(w.out), offset, millis
		w.out = append(w.out, make([]byte, HeaderBytes)...)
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
	if w.count == 0 {
		return w.out
	}
	b, be := w.out[w.start:], binary.BigEndian
	for i := range HeaderBytes {
		b[i] = 0xff // the leader epoch, producer, epoch and sequence stay -1
	}
	be.PutUint64(b, uint64(w.first))
	b[offMagic] = magic
	be.PutUint16(b[offAttributes:], attributes)
	be.PutUint32(b[offLastDelta:], uint32(w.last-w.first))
	be.PutUint64(b[offFirstTime:], uint64(w.firstTime))
	be.PutUint64(b[offMaxTime:], uint64(w.maxTime))
	be.PutUint32(b[offCount:], uint32(w.count))
	sealBatch(b)
	return w.out
}

// sealBatch sets the length and the checksum of a Kafka batch.
func sealBatch(b []byte) {
	binary.BigEndian.PutUint32(b[offLength:], uint32(len(b)-offLeaderEpoch))
	binary.BigEndian.PutUint32(b[offCRC:], crc32.Checksum(b[offAttributes:], castagnoli))
}
