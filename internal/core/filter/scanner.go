package filter

import (
	"iter"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Scanner finds the matching records of one batch after another, and reuses its buffers.
type Scanner struct {
	filter *Filter
	key    storage.Position // if the filter has a key

	header  batch.Header
	decoder batch.Decoder // stays at the first record: each pass reads from a copy
	indexes []uint32
	marker  int // index of the last erase marker of the key, or -1
	guessed bool
}

// NewScanner returns a scanner for f, which may be nil.
func NewScanner(f *Filter) *Scanner {
	s := &Scanner{filter: f}
	if f.HasKey() {
		s.key = storage.PositionOfKey(f.Key)
	}
	return s
}

// MayMatchIn reports whether a part of the keyspace can hold a match.
func (s *Scanner) MayMatchIn(slice storage.Slice) bool {
	return !s.filter.HasKey() || slice.Holds(s.key)
}

// MayMatch reports whether a batch can hold a match, judging by its header. FirstTime is not the
// earliest time of a batch, so Until excludes none.
func (s *Scanner) MayMatch(h *batch.Header) bool {
	anyKey := h.Pinned || h.Kind == batch.KindSparse // which may have replaced pinned ones
	if s.filter.HasKey() && !anyKey && (s.key < h.Lowest || s.key > h.Highest) {
		return false
	}
	if s.filter.HasKey() && h.Version > 1 { // an erase marker counts whatever its time is
		return true
	}
	return s.filter == nil || s.filter.From == nil || h.MaxTime >= *s.filter.From
}

// Scan returns the ascending indexes of the matches among the records from (inclusive) to to
// (exclusive) of a batch. An index is an offset minus the batch's base. They are valid until the
// next Scan. Errors: those of batch.Decoder.
//
// Once the filter is spent, the scan ends with the next index, which may not match: see Checked.
func (s *Scanner) Scan(data []byte, from, to uint32) (indexes []uint32, err error) {
	return s.scan(s.filter, data, from, to)
}

// Checked returns those of the last Scan's indexes that are known to match.
func (s *Scanner) Checked(indexes []uint32) []uint32 {
	if s.guessed {
		return indexes[:len(indexes)-1]
	}
	return indexes
}

func (s *Scanner) scan(f *Filter, data []byte, from, to uint32) (indexes []uint32, err error) {
	if s.header, err = s.decoder.Open(data); err != nil {
		return nil, err
	}
	s.indexes, s.marker, s.guessed = s.indexes[:0], -1, false
	pass := s.decoder
	var r batch.Record
	for !s.guessed && pass.Next(&r) {
		i := uint32(pass.Offset() - s.header.Base)
		if i >= to {
			break
		}
		if r.Erase && s.filter.HasKey() && slices.Equal(r.Key, s.filter.Key) {
			s.marker = int(i)
		}
		if s.guessed = i >= from && f.isSpent(); s.guessed || (i >= from && f.Match(&r, pass.AppendTime())) {
			s.indexes = append(s.indexes, i)
		}
	}
	return s.indexes, pass.Err()
}

// Release drops the buffers, and ends the validity of the last Scan.
func (s *Scanner) Release() { *s = Scanner{filter: s.filter, key: s.key} }

// Match is a record of a scanned batch. Its bytes are valid until the next Scan, and its slice of
// headers until the next Match.
type Match struct {
	batch.Record
	Offset     storage.Offset
	AppendTime storage.Time
	ID         string
}

// Records yields the records at some of the indexes that Scan returned last. IDs take longer to
// compute than the scan itself, so that is left to this second pass.
func (s *Scanner) Records(indexes []uint32) iter.Seq[*Match] {
	return func(yield func(*Match) bool) {
		pass, m := s.decoder, &Match{}
		for left := indexes; len(left) > 0 && pass.Next(&m.Record); {
			if m.Offset = pass.Offset(); m.Offset != s.header.Base+storage.Offset(left[0]) {
				continue
			}
			m.ID, m.AppendTime, left = pass.ID(&m.Record), pass.AppendTime(), left[1:]
			if !yield(m) {
				return
			}
		}
	}
}

// Suffix holds the last matches of a batch.
type Suffix struct {
	// Matches are in the order of offsets. Their bytes are valid until the next Scan.
	Matches []Match
	// From is the offset from which on Matches is complete.
	From storage.Offset
	// Erased means that an erase marker of the filter's key hides the records before From.
	Erased bool
}

// maxSuffixHeaders bounds the memory of a Suffix, because a batch can have millions of headers.
const maxSuffixHeaders = 4 * storage.MaxLargeHeaders

// ScanLast returns the last n matches of a batch among the offsets from (inclusive) to to
// (exclusive), which must be within the batch. It returns fewer if they have very many headers. n
// must be positive. Errors: those of Scan.
func (s *Scanner) ScanLast(h *batch.Header, data []byte, from, to storage.Offset, n int) (Suffix, error) {
	first, decodes := s.filter, s.filter != nil && (s.filter.Decode != nil || s.filter.DecodedKey != nil)
	if decodes {
		first = new(*s.filter)
		first.Contains, first.DecodedKey, first.IsSpent = nil, nil, nil
	}
	indexes, err := s.scan(first, data, uint32(from-h.Base), uint32(to-h.Base))
	if err != nil {
		return Suffix{}, err
	}
	out := Suffix{From: from, Erased: s.marker >= 0}
	if out.Erased {
		hidden, _ := slices.BinarySearch(indexes, uint32(s.marker))
		indexes, out.From = indexes[hidden:], max(from, h.Base+storage.Offset(s.marker))
	}
	if decodes {
		var left int
		if indexes, left = s.keepLastMatches(indexes, n); left >= 0 {
			out = Suffix{From: h.Base + storage.Offset(left) + 1}
		}
	}
	if len(indexes) > n {
		indexes = indexes[len(indexes)-n:]
		out = Suffix{From: h.Base + storage.Offset(indexes[0])}
	}
	headers := 0
	for m := range s.Records(indexes) {
		out.Matches = append(out.Matches, *m)
		out.Matches[len(out.Matches)-1].Headers = slices.Clone(m.Headers)
		headers += len(m.Headers)
		for headers > maxSuffixHeaders { // never the last match, which has fewer
			headers -= len(out.Matches[0].Headers)
			out.Matches = slices.Delete(out.Matches, 0, 1)
			out.From, out.Erased = out.Matches[0].Offset, false
		}
	}
	return out, nil
}

// keepLastMatches decodes candidates from the last on, until n match or the filter is spent. It
// returns the matches, and the highest index that it has left out, or -1.
func (s *Scanner) keepLastMatches(candidates []uint32, n int) (matches []uint32, left int) {
	records := make([]batch.Record, 0, len(candidates))
	times := make([]storage.Time, 0, len(candidates))
	pass, r := s.decoder, batch.Record{}
	for len(records) < len(candidates) && pass.Next(&r) {
		if pass.Offset() == s.header.Base+storage.Offset(candidates[len(records)]) {
			records, times = append(records, r), append(times, pass.AppendTime())
			records[len(records)-1].Headers = slices.Clone(r.Headers)
		}
	}
	left = -1
	for i, index := range slices.Backward(candidates) {
		if len(matches) == n || (s.filter.isSpent() && i < len(candidates)-1) {
			left = int(index)
			break
		}
		if s.filter.Match(&records[i], times[i]) {
			matches = append(matches, index)
		}
	}
	slices.Reverse(matches)
	return matches, left
}

// Detach copies the matches, so that they outlive the next Scan, and returns their size.
func (s *Suffix) Detach() (bytes int) {
	for i, m := range s.Matches {
		s.Matches[i].Record = *m.Clone()
		bytes += m.Bytes()
	}
	return bytes
}

// Last returns the last match, or nil.
func (s *Suffix) Last() *Match {
	if len(s.Matches) == 0 {
		return nil
	}
	return &s.Matches[len(s.Matches)-1]
}

// End returns the offset after the last match, or From without one.
func (s *Suffix) End() storage.Offset {
	if m := s.Last(); m != nil {
		return m.Offset + 1
	}
	return s.From
}

// DropLast removes the last match.
func (s *Suffix) DropLast() {
	if s.Matches = s.Matches[:len(s.Matches)-1]; len(s.Matches) == 0 {
		s.Matches = nil // so that the batch can be freed
	}
}
