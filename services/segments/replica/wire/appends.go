package wire

import (
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// A request can have an append for each of thousands of segments. The stream therefore encodes and
// decodes its messages without reflection, without allocations per append, and without copying
// batches. The tests compare the results with those of package proto.

// The numbers of the fields of ShipRequest, ShipResponse and the messages within them.
const (
	appendsField                             = 4
	segmentField, firstField, batchesField   = 1, 2, 3
	createTimeField                          = 4
	rangeField, segmentSeqField              = 1, 2
	topicField, timelineField, rangeSeqField = 1, 2, 3
	responsesField                           = 1
	refusalField, endField, textField        = 1, 2, 3
)

// writeAppends writes a ShipRequest frame. The stream identifies the sender and orders the
// requests, so the other fields are omitted.
func (w *frameWriter) writeAppends(appends []*intrav1.SegmentAppend) error {
	total := 0
	for _, a := range appends {
		total += sizeOfField(sizeOfAppend(a))
	}
	b := binary.LittleEndian.AppendUint32(w.buf, uint32(total))
	for _, a := range appends {
		key, r := a.GetSegment(), a.GetSegment().GetRange()
		b = appendPrefix(b, appendsField, sizeOfAppend(a))
		b = appendPrefix(b, segmentField, sizeOfKey(key))
		b = appendPrefix(b, rangeField, sizeOfRange(r))
		b = append(appendPrefix(b, topicField, len(r.GetTopic())), r.GetTopic()...)
		b = protowire.AppendFixed64(protowire.AppendTag(b, timelineField, protowire.Fixed64Type), r.GetTimeline())
		b = appendNumber(b, rangeSeqField, uint64(r.GetSeq()))
		b = appendNumber(b, segmentSeqField, uint64(key.GetSeq()))
		b = appendNumber(b, firstField, a.GetFirst())
		b = appendNumber(b, createTimeField, uint64(a.GetCreateTime()))
		for _, data := range a.GetBatches() {
			b = w.addBatch(appendPrefix(b, batchesField, len(data)), data)
			if len(b) >= maxCopiedBytes {
				if err := w.flush(b); err != nil {
					return err
				}
				b = w.buf
			}
		}
	}
	return w.flush(b)
}

// appendResponse appends the frame of a response to b.
func appendResponse(b []byte, res *intrav1.ShipResponse) []byte {
	at := len(b)
	b = append(b, 0, 0, 0, 0)
	for _, a := range res.GetAnswers() {
		refusal := uint64(a.GetRefusal())
		b = appendPrefix(b, responsesField,
			sizeOfNumber(refusal)+sizeOfNumber(a.GetEnd())+sizeOfField(len(a.GetText())))
		b = appendNumber(appendNumber(b, refusalField, refusal), endField, a.GetEnd())
		b = append(appendPrefix(b, textField, len(a.GetText())), a.GetText()...)
	}
	binary.LittleEndian.PutUint32(b[at:], uint32(len(b)-at-4))
	return b
}

// Every tag takes one byte.
func sizeOfField(size int) int  { return 1 + protowire.SizeBytes(size) }
func sizeOfNumber(n uint64) int { return 1 + protowire.SizeVarint(n) }

func sizeOfRange(r *intrav1.RangeKey) int {
	return sizeOfField(len(r.GetTopic())) + 1 + protowire.SizeFixed64() + sizeOfNumber(uint64(r.GetSeq()))
}

func sizeOfKey(k *intrav1.SegmentKey) int {
	return sizeOfField(sizeOfRange(k.GetRange())) + sizeOfNumber(uint64(k.GetSeq()))
}

func sizeOfAppend(a *intrav1.SegmentAppend) int {
	size := sizeOfField(sizeOfKey(a.GetSegment()))
	size += sizeOfNumber(a.GetFirst()) + sizeOfNumber(uint64(a.GetCreateTime()))
	for _, data := range a.GetBatches() {
		size += sizeOfField(len(data))
	}
	return size
}

func appendPrefix(b []byte, field protowire.Number, size int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.BytesType), uint64(size))
}

func appendNumber(b []byte, field protowire.Number, n uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), n)
}

// decoder decodes the messages of one stream, into memory that the next message reuses.
type decoder struct {
	request   intrav1.ShipRequest
	appends   []*decodedAppend
	response  intrav1.ShipResponse
	responses []*intrav1.SegmentAnswer
	invalid   bool
}

type decodedAppend struct {
	message intrav1.SegmentAppend
	key     intrav1.SegmentKey
	of      intrav1.RangeKey
}

// decode returns a request that aliases frame, and is valid until release.
func (d *decoder) decode(frame []byte) (*intrav1.ShipRequest, error) {
	for f := (field{rest: frame}); d.next(&f); {
		if f.number != appendsField {
			continue
		}
		n := len(d.request.Appends)
		if n == len(d.appends) {
			d.appends = append(d.appends, new(decodedAppend))
		}
		d.decodeAppend(d.appends[n], f.bytes)
		d.request.Appends = append(d.request.Appends, &d.appends[n].message)
	}
	if d.invalid {
		return nil, fmt.Errorf("malformed replication request: %w", storage.ErrCorrupt)
	}
	return &d.request, nil
}

// decodeResponse returns a response that is valid until the next call.
func (d *decoder) decodeResponse(frame []byte) (*intrav1.ShipResponse, error) {
	n := 0
	for f := (field{rest: frame}); d.next(&f); {
		if f.number != responsesField {
			continue
		}
		if n == len(d.responses) {
			d.responses = append(d.responses, new(intrav1.SegmentAnswer))
		}
		a := d.responses[n]
		n, a.Refusal, a.End, a.Text = n+1, 0, 0, ""
		for g := (field{rest: f.bytes}); d.next(&g); {
			switch g.number {
			case refusalField:
				a.Refusal = intrav1.Refusal(g.value)
			case endField:
				a.End = g.value
			case textField:
				a.Text = string(g.bytes)
			}
		}
	}
	if d.invalid {
		return nil, fmt.Errorf("malformed replication response: %w", storage.ErrCorrupt)
	}
	d.response.Answers = d.responses[:n]
	return &d.response, nil
}

// release drops all references to the frame.
func (d *decoder) release() {
	for _, a := range d.appends[:len(d.request.Appends)] {
		batches := a.message.Batches
		clear(batches)
		*a = decodedAppend{}
		a.message.Batches = batches[:0]
	}
	d.request.Appends = d.request.Appends[:0]
}

func (d *decoder) decodeAppend(a *decodedAppend, b []byte) {
	a.message.Segment, a.key.Range = &a.key, &a.of
	for f := (field{rest: b}); d.next(&f); {
		switch f.number {
		case segmentField:
			d.decodeKey(a, f.bytes)
		case firstField:
			a.message.First = f.value
		case createTimeField:
			a.message.CreateTime = int64(f.value)
		case batchesField:
			a.message.Batches = append(a.message.Batches, f.bytes)
		}
	}
}

func (d *decoder) decodeKey(a *decodedAppend, b []byte) {
	for f := (field{rest: b}); d.next(&f); {
		if f.number == segmentSeqField {
			a.key.Seq = uint32(f.value)
		}
		for r := (field{rest: f.bytes}); f.number == rangeField && d.next(&r); {
			switch r.number {
			case topicField:
				a.of.Topic = r.bytes
			case timelineField:
				a.of.Timeline = r.value
			case rangeSeqField:
				a.of.Seq = uint32(r.value)
			}
		}
	}
}

// field is one field of a message, and the bytes after it.
type field struct {
	number protowire.Number
	value  uint64
	bytes  []byte
	rest   []byte
}

// next advances f, and reports whether there was another valid field.
func (d *decoder) next(f *field) bool {
	if len(f.rest) == 0 || d.invalid {
		return false
	}
	number, kind, n := protowire.ConsumeTag(f.rest)
	if n > 0 {
		*f = field{number: number, rest: f.rest[n:]}
		switch kind {
		case protowire.VarintType:
			f.value, n = protowire.ConsumeVarint(f.rest)
		case protowire.Fixed64Type:
			f.value, n = protowire.ConsumeFixed64(f.rest)
		case protowire.BytesType:
			f.bytes, n = protowire.ConsumeBytes(f.rest)
		default:
			n = protowire.ConsumeFieldValue(number, kind, f.rest)
		}
	}
	if d.invalid = n < 0; !d.invalid {
		f.rest = f.rest[n:]
	}
	return !d.invalid
}
