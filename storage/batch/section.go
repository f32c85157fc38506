package batch

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// Byte offsets of the fields of a section.
const (
	sectionOffLength   = 0
	sectionOffOffset   = 4
	sectionOffRecords  = 8
	sectionOffBaseTime = 12
	sectionOffMaxTime  = 20
	sectionOffCodec    = 28
	sectionHeaderSize  = 29
)

const nanosPerMilli = 1_000_000

var (
	errSection     = fmt.Errorf("batch section does not match its records or its batch: %w", storage.ErrInvalid)
	errKafkaRecord = fmt.Errorf("record is not in Kafka's standard form: %w", storage.ErrInvalid)
)

// Section is one Kafka batch within a verbatim batch. Its records have consecutive offsets.
type Section struct {
	// Offset is the first record's, counted from the base of the verbatim batch.
	Offset  uint32
	Records uint32
	// The times of the records count from BaseMillis. MaxMillis is the latest of them.
	BaseMillis, MaxMillis int64
	Codec                 compression.Codec
	// Data holds the records as their producer has encoded and compressed them.
	Data []byte
}

func (s *Section) appendHeader(dst []byte) []byte {
	le := binary.LittleEndian
	dst = le.AppendUint32(dst, uint32(len(s.Data)))
	dst = le.AppendUint32(dst, s.Offset)
	dst = le.AppendUint32(dst, s.Records)
	dst = le.AppendUint64(dst, uint64(s.BaseMillis))
	dst = le.AppendUint64(dst, uint64(s.MaxMillis))
	return append(dst, byte(s.Codec))
}

// Sections is the encoding of consecutive sections.
type Sections []byte

// Sections returns the sections of b, which has the header h. Only a verbatim batch has any.
func (h *Header) Sections(b []byte) Sections {
	if !h.IsVerbatim() {
		return nil
	}
	return b[HeaderSize+h.sectionsStart():]
}

// sectionsStart skips the ID of the first offset, with which a sparse batch begins.
func (h *Header) sectionsStart() int {
	if h.Kind == KindSparse {
		return copiedIDBytes
	}
	return 0
}

// Next removes the first section and stores it in s, unless no whole section is left.
func (rest *Sections) Next(s *Section) bool {
	le, b := binary.LittleEndian, *rest
	if len(b) < sectionHeaderSize {
		return false
	}
	end := sectionHeaderSize + uint64(le.Uint32(b[sectionOffLength:]))
	if end > uint64(len(b)) {
		return false
	}
	*s = Section{
		Offset: le.Uint32(b[sectionOffOffset:]), Records: le.Uint32(b[sectionOffRecords:]),
		BaseMillis: int64(le.Uint64(b[sectionOffBaseTime:])), MaxMillis: int64(le.Uint64(b[sectionOffMaxTime:])),
		Codec: compression.Codec(b[sectionOffCodec]), Data: b[sectionHeaderSize:end],
	}
	*rest = b[end:]
	return true
}

// decompressSections fills plain with a verbatim payload in which no section is compressed.
func (h *Header) decompressSections(plain, payload []byte) error {
	at := copy(plain, payload[:h.sectionsStart()])
	rest := Sections(payload[at:])
	for s := (Section{}); len(plain)-at > sectionHeaderSize && rest.Next(&s); {
		room := plain[at+sectionHeaderSize:]
		n, err := s.Codec.Decode(room, s.Data)
		if err != nil {
			return wrapFrameError(s.Codec, err)
		}
		s.Codec, s.Data = compression.None, room[:n]
		at = len(s.appendHeader(plain[:at])) + n
	}
	if len(rest) > 0 || at != len(plain) {
		return errSection
	}
	return nil
}

// checkFrames checks that every consumer can decompress b, or its sections (INV-W15). plain is its
// uncompressed payload.
func (h *Header) checkFrames(b, plain []byte) error {
	if !h.IsVerbatim() {
		if h.Codec != CodecZstd {
			return nil
		}
		if err := compression.Zstd.Check(b[HeaderSize:h.Size()], plain); err != nil {
			return fmt.Errorf("batch payload is not standard zstd: %w: %w", err, storage.ErrInvalid)
		}
		return nil
	}
	stored, decoded := h.Sections(b), Sections(plain[h.sectionsStart():])
	for s, d := (Section{}), (Section{}); stored.Next(&s) && decoded.Next(&d); {
		if err := s.Codec.Check(s.Data, d.Data); err != nil {
			return wrapFrameError(s.Codec, err)
		}
	}
	return nil
}

func wrapFrameError(codec compression.Codec, err error) error {
	return fmt.Errorf("batch section with %s: %w: %w", codec, err, storage.ErrInvalid)
}

// sectionState is what a recordReader needs for a verbatim batch.
type sectionState struct {
	// later holds the sections after the current one, whose unread records are in the reader.
	later Sections
	span  uint32 // of the batch

	// These describe the current section.
	offset, records, read         uint32
	baseMillis, maxMillis, latest int64
}

// end returns the offset after the last record that was read, from the base of the batch.
func (s *sectionState) end() uint32 { return s.offset + s.read }

// enterSection starts to read an uncompressed section. Sections ascend within the span, so a data
// batch, which has a record for each offset, can have no gap.
func (w *recordReader) enterSection(s *Section) error {
	at := &w.section
	isInSpan := s.Offset >= at.end() && uint64(s.Offset)+uint64(s.Records) <= uint64(at.span)
	if !isInSpan || s.Records == 0 || !isStorable(s.BaseMillis) {
		return errSection
	}
	*at = sectionState{
		later: at.later, span: at.span,
		offset: s.Offset, records: s.Records, baseMillis: s.BaseMillis, maxMillis: s.MaxMillis,
	}
	w.rest = s.Data
	return nil
}

// isSectionDone reports whether the current section, if any, was exactly what it has declared.
func (w *recordReader) isSectionDone() bool {
	return w.section.read == w.section.records && len(w.rest) == 0 && w.section.latest == w.section.maxMillis
}

func isStorable(millis int64) bool { return 0 <= millis && millis <= math.MaxInt64/nanosPerMilli }

// nextVerbatim is next for a record in Kafka's encoding. Kafka consumers get these bytes, so it
// allows only the form that all of them read as this function does.
func (w *recordReader) nextVerbatim(r *Record) error {
	at := &w.section
	if at.read == at.records {
		var s Section
		if !w.isSectionDone() || !at.later.Next(&s) {
			return errSection
		}
		if err := w.enterSection(&s); err != nil {
			return err
		}
	}
	all := kafkaFields{rest: w.rest}
	in := kafkaFields{rest: all.readBytes()}
	w.rest = all.rest
	attributes := in.readNumber() // one byte, of which no bit is defined
	millis := at.baseMillis + in.readNumber()
	offset := in.readNumber()
	*r = Record{Key: in.readBytes(), Value: in.readBytes(), Time: storage.Time(millis * nanosPerMilli)}
	r.Tombstone = r.Value == nil
	if err := w.readKafkaHeaders(&in, r); err != nil {
		return err
	}
	isExact := !in.isInvalid && len(in.rest) == 0
	if !isExact || attributes != 0 || offset != int64(at.read) || !isStorable(millis) {
		return errKafkaRecord
	}
	if exceeded := w.bounds.findExceeded(r); exceeded != nil {
		return exceeded
	}
	at.read++
	at.latest = max(at.latest, millis)
	return nil
}

func (w *recordReader) readKafkaHeaders(in *kafkaFields, r *Record) error {
	n := in.readNumber()
	switch {
	case n == 0:
		return nil
	case n < 0:
		return errKafkaRecord
	case n > int64(w.bounds.headers.Max):
		return w.bounds.headers.Exceeded(int(min(n, math.MaxInt32)))
	}
	w.headers = w.headers[:0]
	for range n {
		key, value := in.readBytes(), in.readBytes()
		if key == nil {
			return errKafkaRecord
		}
		if err := checkHeaderKey(key); err != nil {
			return err
		}
		w.headers = append(w.headers, RecordHeader{Key: key, Value: value, Null: value == nil})
	}
	r.Headers = w.headers
	return nil
}

// kafkaFields reads the fields of a Kafka record, and remembers a failure.
type kafkaFields struct {
	rest      []byte
	isInvalid bool
}

// readNumber reads a signed varint in its shortest form.
func (k *kafkaFields) readNumber() int64 {
	z, n := binary.Uvarint(k.rest)
	if n <= 0 || (n > 1 && k.rest[n-1] == 0) {
		k.isInvalid = true
		return 0
	}
	k.rest = k.rest[n:]
	return int64(unzigzag(z))
}

// readBytes returns nil for a null field.
func (k *kafkaFields) readBytes() []byte {
	n := k.readNumber()
	if n < -1 || n > int64(len(k.rest)) {
		k.isInvalid = true
	}
	if n == -1 || k.isInvalid {
		return nil
	}
	field := k.rest[:n:n]
	k.rest = k.rest[n:]
	return field
}
