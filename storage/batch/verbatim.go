package batch

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// maxRecordGrowth bounds what a Kafka record gains in a batch that is not verbatim: a longer time,
// and in a sparse batch its offset, append time and ID.
const maxRecordGrowth = 40

// IsVerbatim reports whether the payload consists of Kafka batches: see Section. A Decoder reads
// such a batch like any other.
func (h *Header) IsVerbatim() bool { return h.Version == verbatimVersion }

// MaxRebuiltSize bounds the uncompressed size of what Unwrap makes of a batch.
func (h *Header) MaxRebuiltSize() int {
	if !h.IsVerbatim() {
		return HeaderSize + int(h.PlainBytes)
	}
	return HeaderSize + int(h.PlainBytes) + maxRecordGrowth*int(h.Stored())
}

// hasVerbatimSizes reports whether a verbatim batch is compressed, and can always be rebuilt.
func (h *Header) hasVerbatimSizes() bool {
	return h.Codec != CodecNone && sectionHeaderSize < h.PayloadBytes && h.PayloadBytes < h.PlainBytes &&
		h.Stored() <= storage.MaxBatchRecords && h.MaxRebuiltSize() <= storage.MaxBatchBytes
}

// CodecLike returns the codec that makes the same choice between speed and size as a Kafka codec.
func CodecLike(c compression.Codec) Codec {
	switch c {
	case compression.Gzip, compression.Zstd:
		return CodecZstd
	case compression.Snappy, compression.LZ4:
		return CodecS2
	}
	return CodecNone
}

// VerbatimBuilder makes a batch of compressed Kafka batches, and compresses nothing. The zero
// value is ready. Not safe for concurrent use.
type VerbatimBuilder struct {
	// RefusesLarge makes Add refuse a section with a large record.
	RefusesLarge bool

	buf []byte // room for a header and an ID, then the sections
	// sum describes the sections as a data batch. Its positions are only those of the keys.
	sum        Header
	end        uint32 // the offset after the last section
	hasKeyless bool
}

// Records is the number of records that were added since the last batch was built.
func (b *VerbatimBuilder) Records() int { return int(b.sum.Records) }

// Bytes is an upper bound on the size of the batch, header included, after decompression.
func (b *VerbatimBuilder) Bytes() int { return HeaderSize + copiedIDBytes + int(b.sum.PlainBytes) }

// Add validates a section, and appends a copy with the right MaxMillis. plain must be the result of
// s.Codec.Decode. Add returns false, and changes nothing, if the section is not standard, or if the
// batch would be too large or no shorter than its records. The records may still be valid.
func (b *VerbatimBuilder) Add(s Section, plain []byte) bool {
	part := Header{
		Codec: CodecLike(s.Codec), Records: s.Records, Lowest: ^storage.Position(0),
		PayloadBytes: uint32(sectionHeaderSize + len(s.Data)), PlainBytes: uint32(sectionHeaderSize + len(plain)),
	}
	if s.Offset < b.end || !b.hasRoomFor(&part) || s.Codec.Check(s.Data, plain) != nil {
		return false
	}
	w := recordReader{bounds: &largeBounds, section: sectionState{span: MaxSpan}}
	decoded := s
	decoded.Data = plain
	if w.enterSection(&decoded) != nil {
		return false
	}
	var r Record
	hasKeyless := b.hasKeyless
	for i := range s.Records {
		if w.nextVerbatim(&r) != nil {
			return false
		}
		if i == 0 {
			part.FirstTime = r.Time
		}
		part.MaxTime = max(part.MaxTime, r.Time)
		part.LargeFlag = part.LargeFlag || r.IsLarge()
		if r.Key == nil {
			hasKeyless = true
			continue
		}
		p := storage.PositionOfKey(r.Key)
		part.Lowest, part.Highest = min(part.Lowest, p), max(part.Highest, p)
	}
	if len(w.rest) > 0 || (part.LargeFlag && b.RefusesLarge) {
		return false
	}
	s.MaxMillis = w.section.latest
	b.sum, b.hasKeyless = b.sumWith(&part), hasKeyless
	b.appendSection(&s)
	return true
}

// AddBatch appends the sections of a stored data batch, without decompressing them. It returns
// false, and changes nothing, if that batch is damaged, not verbatim, or does not fit. The result
// must be built as a pinned batch, because its keys are unknown.
func (b *VerbatimBuilder) AddBatch(data []byte) bool {
	h, err := Verify(data)
	if err != nil || !h.IsVerbatim() || h.Kind != KindData || !b.hasRoomFor(&h) {
		return false
	}
	for s, rest := (Section{}), h.Sections(data); rest.Next(&s); {
		s.Offset = b.end
		b.appendSection(&s)
	}
	b.sum = b.sumWith(&h)
	return true
}

func (b *VerbatimBuilder) hasRoomFor(part *Header) bool {
	sum := b.sumWith(part)
	return sum.hasVerbatimSizes() && sum.MaxRebuiltSize()+copiedIDBytes <= storage.MaxBatchBytes
}

func (b *VerbatimBuilder) sumWith(part *Header) Header {
	h := b.sum
	if h.Records == 0 {
		h = Header{Version: verbatimVersion, Kind: KindData, FirstTime: part.FirstTime, Lowest: part.Lowest}
	}
	h.Records += part.Records
	h.PayloadBytes += part.PayloadBytes
	h.PlainBytes += part.PlainBytes
	h.Codec = max(h.Codec, part.Codec)
	h.MaxTime = max(h.MaxTime, part.MaxTime)
	h.Lowest, h.Highest = min(h.Lowest, part.Lowest), max(h.Highest, part.Highest)
	h.LargeFlag = h.LargeFlag || part.LargeFlag
	return h
}

func (b *VerbatimBuilder) appendSection(s *Section) {
	at := max(len(b.buf), HeaderSize+copiedIDBytes)
	b.buf = slices.Grow(b.buf, at-len(b.buf)+sectionHeaderSize+len(s.Data))
	b.buf = append(s.appendHeader(b.buf[:at]), s.Data...)
	b.end = s.Offset + s.Records
}

// Build returns a data batch, and empties the builder. keyless is as in Builder.Add, and o.Kind and
// o.Codec are ignored. Errors: storage.ErrInvalid, for the options or a gap between the sections.
func (b *VerbatimBuilder) Build(o Options, keyless storage.Position) ([]byte, error) {
	h := b.sum
	if b.hasKeyless {
		h.Lowest, h.Highest = min(h.Lowest, keyless), max(h.Highest, keyless)
	}
	h.Producer, h.Epoch, h.Sequence = o.Producer, o.Epoch, o.Sequence
	h.Slice, h.Kafka, h.Pinned = o.Slice, o.Kafka, o.Pinned
	if o.Pinned {
		h.Lowest, h.Highest = o.Slice.First(), o.Slice.First()
	}
	return b.finish(&h, nil)
}

// BuildCopied is Build for a mirror. It returns a sparse batch that spans Kafka offsets from base.
func (b *VerbatimBuilder) BuildCopied(partition int32, base storage.Offset, span uint32) ([]byte, error) {
	h := b.sum
	h.Kind, h.Kept = KindSparse, h.Records
	h.Base, h.Records = base, span
	h.Lowest, h.Highest = h.Slice.First(), h.Slice.Last()
	h.PlainBytes += copiedIDBytes
	return b.finish(&h, appendCopiedID(nil, partition, base))
}

func (b *VerbatimBuilder) finish(h *Header, id []byte) ([]byte, error) {
	err := h.check()
	if b.end == 0 || b.end > h.Records {
		err = errSection
	}
	if err != nil {
		return nil, fmt.Errorf("build verbatim batch: %w", err)
	}
	out := b.buf[copiedIDBytes-len(id):]
	copy(out[HeaderSize:], id)
	h.complete(out)
	*b = VerbatimBuilder{RefusesLarge: b.RefusesLarge}
	return out, nil
}

// Unwrap rebuilds a verbatim batch in version 2, or in version 3 if it has a large record. Its
// offsets, times and IDs stay the same. It does not fail for a batch that passes Check.
func Unwrap(data []byte) ([]byte, error) {
	h, err := Verify(data)
	if err != nil {
		return nil, err
	}
	if h.Kind == KindSparse {
		_, data, err = Truncate(data, h.End())
		return data, err
	}
	plain, buf, err := plainPayload(&h, data)
	if err != nil {
		return nil, err
	}
	defer releasePlain(buf)
	var d Decoder
	d.start(&h, plain)
	b := Builder{buf: make([]byte, HeaderSize, h.MaxRebuiltSize())}
	for r := (Record{}); d.Next(&r); {
		b.buf = appendRecord(b.buf, &r, h.FirstTime)
	}
	h.Version, h.PlainBytes = 2, uint32(len(b.buf)-HeaderSize)
	if h.LargeFlag {
		h.Version, h.LargeFlag = LargeVersion, false
	}
	if err := cmp.Or(d.Err(), h.check()); err != nil {
		return nil, err
	}
	return b.appendBatch(nil, &h), nil
}
