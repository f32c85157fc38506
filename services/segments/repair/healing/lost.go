package healing

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
)

// boundary is a position between two batches of a segment file, with the end of the data before it.
type boundary struct {
	pos int64
	end storage.End
}

const (
	// longestRecord applies to every topic, because nothing says which limit it had in the past.
	longestRecord = storage.MaxLargeRecordBytes
	// searchStep is how many bytes are searched for a valid batch at a time. searchAhead is the
	// lookahead needed to confirm a match.
	searchStep  = 1 << 20
	searchAhead = longestRecord + storage.MaxBatchBytes + 2*batch.HeaderSize
	// maxFooterBytes exceeds the footer of the largest segment.
	maxFooterBytes = 9 << 20
)

// ErrTooManyGaps means that intact batches follow more gaps than the metadata can record for a
// segment.
var ErrTooManyGaps = errors.New("the segment has too many gaps")

// makePlaceholder builds the batch that replaces lost data.
func makePlaceholder(p metadata.LostRegion) ([]reader.Batch, error) {
	data := batch.Lost(p.Base, p.Records, p.Appended, int(p.Bytes))
	h, err := batch.ParseHeader(data)
	return []reader.Batch{{Header: h, Data: data}}, err
}

// lostBefore returns the gaps before a position.
func (f *sources) lostBefore(pos int64) []metadata.LostRegion {
	return slices.DeleteFunc(slices.Clone(f.lost), func(p metadata.LostRegion) bool { return p.Pos >= pos })
}

// markLost records a gap at the summary's position and returns its placeholders. It returns none if
// no valid batch follows before last, in which case the whole tail is lost. Errors: ErrTooManyGaps,
// and those of reading the sources.
func (f *sources) markLost(t *segment.Summary, last boundary) ([]reader.Batch, error) {
	at := boundary{t.Pos, t.End}
	next, err := f.findResumePoint(at, last)
	if err != nil || next.pos >= last.pos {
		return nil, err
	}
	appended, err := f.findNextIntactTime(next, last)
	if err != nil || appended == 0 {
		return nil, err
	}
	size, records := next.pos-at.pos, uint64(next.end-at.end)
	// Use as many placeholders as the batch limits require. The lost batches obeyed those limits,
	// so each gets at least one byte and one record.
	limit := uint64(metadata.MaxLostRecords(f.isSparse))
	n := max((size+storage.MaxBatchBytes-1)/storage.MaxBatchBytes, int64((records+limit-1)/limit))
	if int64(len(f.lost))+n > metadata.MaxLostRegions {
		return nil, ErrTooManyGaps
	}
	var out []reader.Batch
	for ; n > 0; n-- {
		p := metadata.LostRegion{
			Pos:      at.pos,
			Bytes:    uint32(size / n),
			Base:     at.end.Next(),
			Records:  uint32(records / uint64(n)),
			Appended: max(appended, t.LastAppend),
		}
		b, err := makePlaceholder(p)
		if err != nil {
			return nil, err
		}
		i, _ := slices.BinarySearchFunc(f.lost, p, func(a, b metadata.LostRegion) int { return int(a.Pos - b.Pos) })
		f.lost = slices.Insert(f.lost, i, p)
		out = append(out, b...)
		at = boundary{at.pos + int64(p.Bytes), storage.EndAfter(p.Base, uint64(p.Records))}
		size = size - int64(p.Bytes)
		records = records - uint64(p.Records)
	}
	return out, nil
}

// findNextIntactTime returns the append time of the first valid batch at or after a boundary, or 0.
// A gap takes that time, so that a consumer that seeks to a time within it is notified of the loss.
func (f *sources) findNextIntactTime(at, last boundary) (storage.Time, error) {
	if at.pos <= f.next.pos { // already found for the previous gap
		return f.next.appended, nil
	}
	for at.pos < last.pos {
		got, err := f.readBatchesAt(at.pos, at.end, last.end)
		if err == nil && len(got) > 0 {
			f.next = intactBatch{at.pos, got[0].Header.AppendTime}
			return f.next.appended, nil
		}
		if err == nil {
			at, err = f.findResumePoint(at, last)
		}
		if err != nil {
			return 0, err
		}
	}
	f.next = intactBatch{pos: last.pos}
	return 0, nil
}

// intactBatch is the position and append time of a valid batch.
type intactBatch struct {
	pos      int64
	appended storage.Time
}

// findResumePoint returns the first batch boundary after a lost batch, or last if there is none.
func (f *sources) findResumePoint(at, last boundary) (boundary, error) {
	// Usually only the payload is corrupt, and the header in some source gives the size of the
	// batch.
	for _, c := range f.copies {
		data, err := f.readSource(c, at.pos, batch.HeaderSize)
		// An unavailable object may have the data, so it must not lead to a loss (INV-R5).
		if c.object && errors.Is(err, storage.ErrUnavailable) {
			return last, err
		}
		if next, ok := nextBoundary(data, at, last); err == nil && ok {
			return next, nil
		}
	}
	indexed, err := f.readIndex()
	if err != nil {
		return last, err
	}
	// No source has a valid header here, so search for the next one. A segment can record only
	// MaxLostRegions gaps. When half of them are used, the index is ignored, which merges gaps that
	// are close together.
	if len(f.lost) >= metadata.MaxLostRegions/2 {
		indexed = nil
	}
	for from := at.pos + 1; from < last.pos; from += searchStep {
		for _, c := range f.copies {
			data, err := f.readFull(c, from, min(searchStep+searchAhead, last.pos-from))
			if c.object && errors.Is(err, storage.ErrUnavailable) {
				return last, err
			}
			if next, ok := searchBoundary(data, from, at, last, indexed); err == nil && ok {
				return next, nil
			}
		}
	}
	return last, nil
}

// readIndex returns the boundaries that the segment's footer lists, or none if no source has an
// intact footer.
func (f *sources) readIndex() (map[boundary]bool, error) {
	if f.indexed != nil {
		return f.indexed, nil
	}
	indexed := map[boundary]bool{}
	for _, c := range f.copies {
		footer, err := f.readFooter(c)
		if c.object && errors.Is(err, storage.ErrUnavailable) {
			return nil, err
		}
		if err != nil {
			continue
		}
		for _, e := range footer.Index {
			indexed[boundary{e.Pos, storage.EndBefore(e.Offset)}] = true
		}
		break
	}
	f.indexed = indexed
	return indexed, nil
}

// readFooter returns the footer of a source, if it has a digest that the metadata records.
func (f *sources) readFooter(c source) (segment.Summary, error) {
	// After an accepted loss, a source has either what remains or the original. Their batches have
	// the same positions.
	_, size, digest := f.seg.Remaining()
	versions := []metadata.Extent{{DataBytes: size, Digest: digest}, {DataBytes: f.seg.DataBytes, Digest: f.seg.Digest}}
	for _, v := range slices.Compact(versions) {
		data, err := f.readFull(c, int64(v.DataBytes), maxFooterBytes)
		if err != nil {
			return segment.Summary{}, err
		}
		footer, err := segment.ParseFooter(data, 0)
		if err == nil && footer.Digest == v.Digest {
			return footer, nil
		}
	}
	return segment.Summary{}, storage.ErrCorrupt
}

// readFull reads up to n bytes from a source, page by page.
func (f *sources) readFull(c source, pos, n int64) (out []byte, err error) {
	for int64(len(out)) < n {
		data, err := f.readSource(c, pos+int64(len(out)), int(min(int64(pageBytes), n-int64(len(out)))))
		if err != nil || len(data) == 0 {
			return out, err
		}
		out = append(out, data...)
	}
	return out, nil
}

// nextBoundary returns the boundary after the batch whose header starts data.
func nextBoundary(data []byte, at, last boundary) (boundary, bool) {
	h, err := batch.ParseHeader(data)
	next := boundary{at.pos + int64(h.Size()), h.End()}
	continuesOffsets := err == nil && storage.EndBefore(h.Base) == at.end
	isWithinSegment := next.pos <= last.pos && next.end <= last.end
	// The segment's bytes and its offsets must run out at the same batch.
	endsConsistently := (next.pos == last.pos) == (next.end == last.end)
	return next, continuesOffsets && isWithinSegment && endsConsistently
}

// searchBoundary finds the first batch boundary within searchStep bytes of data, which starts at
// file position from. A record's value can itself contain batches, so a match counts only if its
// chain of headers reaches an indexed boundary or the data's end, or is longer than any record.
func searchBoundary(data []byte, from int64, at, last boundary, indexed map[boundary]bool) (boundary, bool) {
	magic := binary.LittleEndian.AppendUint32(nil, batch.Magic)
	for i := 0; i < min(len(data), searchStep); i++ {
		k := bytes.Index(data[i:], magic)
		if k < 0 {
			break
		}
		i += k
		h, err := batch.ParseHeader(data[i:])
		if err != nil || storage.EndBefore(h.Base) <= at.end {
			continue
		}
		first := boundary{from + int64(i), storage.EndBefore(h.Base)}
		next, ok := first, true
		for ok && next.pos < last.pos && !indexed[next] {
			previous := next.pos
			next, ok = nextBoundary(data[min(next.pos-from, int64(len(data))):], next, last)
			if ok && previous-first.pos > longestRecord {
				return first, true
			}
		}
		if ok {
			return first, true
		}
	}
	return boundary{}, false
}
