package filter

import (
	"iter"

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
	if s.filter.HasKey() && (s.key < h.Lowest || s.key > h.Highest) {
		return false
	}
	return s.filter == nil || s.filter.From == nil || h.MaxTime >= *s.filter.From
}

// Scan returns the ascending indexes of the matches among the records from (inclusive) to to
// (exclusive) of a batch. They are valid until the next Scan. Errors: those of batch.Decoder.
func (s *Scanner) Scan(data []byte, from, to uint32) (indexes []uint32, err error) {
	if s.header, err = s.decoder.Open(data); err != nil {
		return nil, err
	}
	s.indexes = s.indexes[:0]
	pass := s.decoder
	var r batch.Record
	for i := uint32(0); i < to && pass.Next(&r); i++ {
		if i >= from && s.filter.Match(&r) {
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
	Index uint32
	ID    string
}

// Records yields the records at some of the indexes that Scan returned last. IDs take longer to
// compute than the scan itself, so that is left to this second pass.
func (s *Scanner) Records(indexes []uint32) iter.Seq[*Match] {
	return func(yield func(*Match) bool) {
		if len(indexes) == 0 {
			return
		}
		pass, ids, m := s.decoder, batch.NewIdentities(&s.header), &Match{}
		for left := indexes; len(left) > 0 && pass.Next(&m.Record); m.Index++ {
			if m.Index != left[0] {
				if s.affectsIDs(&m.Record) {
					ids.Skip(&m.Record)
				}
				continue
			}
			if m.ID, left = ids.Next(&m.Record), left[1:]; !yield(m) {
				return
			}
		}
	}
}

// affectsIDs reports whether the IDs of later matches can depend on a record. With a producer, an
// ID counts only the records at the same position, and counting all others would dominate a lookup.
func (s *Scanner) affectsIDs(r *batch.Record) bool {
	return !s.filter.HasKey() || s.header.Producer.IsZero() || r.Key == nil || storage.PositionOfKey(r.Key) == s.key
}
