// Package keyindex maps the positions of keys to the offsets of their records. A Table collects
// entries in memory, and a Run holds them in the sorted form of FORMAT.md.
//
// An index only tells a reader which offsets it need not read. It never supplies a record, so a
// hash collision costs one read, and offsets without a readable index are scanned.
//
// The package does its I/O through the functions that it is given, and has no locks.
package keyindex

import (
	"cmp"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// anyKey is the position of the offsets at which every lookup must stop, because their keys are
// unknown. It sorts first, so a run's root shows whether there are any.
const anyKey storage.Position = 0

// Entry locates one record with a key.
type Entry struct {
	Position storage.Position
	Offset   storage.Offset
}

func compareEntries(a, b Entry) int {
	if a.Position != b.Position {
		return cmp.Compare(a.Position, b.Position)
	}
	return cmp.Compare(a.Offset, b.Offset)
}

// AppendEntries appends the entries of a batch, by offset. A lost or undecodable batch stops every
// lookup, so that the reader reports it as a scan would.
func AppendEntries(to []Entry, d *batch.Decoder, h *batch.Header, data []byte) []Entry {
	if h.Kind == batch.KindControl && !h.IsShadow() {
		return to
	}
	if _, err := d.Open(data); err == nil && h.Kind != batch.KindLost {
		entries := to
		var r batch.Record
		for d.Next(&r) {
			if r.Key != nil {
				entries = append(entries, Entry{storage.PositionOfKey(r.Key), d.Offset()})
			}
		}
		if d.Err() == nil {
			return entries
		}
	}
	return AppendUnknown(to, Span{h.Base, h.End().Next()})
}

// AppendUnknown appends entries that stop every lookup at a span, which must not be empty.
func AppendUnknown(to []Entry, s Span) []Entry {
	return append(to, Entry{anyKey, s.From}, Entry{anyKey, s.To - 1})
}

// Span is the offsets from From (inclusive) to To (exclusive) of one range.
type Span struct{ From, To storage.Offset }

// Len returns the number of offsets.
func (s Span) Len() uint64 { return uint64(max(s.From, s.To) - s.From) }

// Holds reports whether o is in the span.
func (s Span) Holds(o storage.Offset) bool { return s.From <= o && o < s.To }

// Within returns the offsets that are also in t.
func (s Span) Within(t Span) Span { return Span{max(s.From, t.From), min(s.To, t.To)} }

// Query is a search for the first record of a key in a span, or for the last one if Backward is
// set. The span shrinks as indexes rule out offsets.
type Query struct {
	Span
	Position storage.Position
	Backward bool
	// Cost is the work that the search has caused, in bytes.
	Cost int
}

// Next returns the next offset to examine. The span must not be empty.
func (q *Query) Next() storage.Offset {
	if q.Backward {
		return q.To - 1
	}
	return q.From
}

// IsIn reports whether there is a next offset, and s holds it.
func (q *Query) IsIn(s Span) bool { return q.Len() > 0 && s.Holds(q.Next()) }

// Skip rules out the next n offsets.
func (q *Query) Skip(n uint64) {
	n = min(n, q.Len())
	if q.Backward {
		q.To -= storage.Offset(n)
	} else {
		q.From += storage.Offset(n)
	}
}

// StopAt shortens the search so that it ends on reaching s.
func (q *Query) StopAt(s Span) {
	switch s = s.Within(q.Span); {
	case s.Len() == 0:
	case q.Backward:
		q.From = s.To
	default:
		q.To = s.From
	}
}

// narrow skips the covered offsets up to the nearest one that find returns. After an error, q is
// unchanged.
func (q *Query) narrow(covered Span, find func(Query) (storage.Offset, bool, error)) error {
	if !q.IsIn(covered) {
		return nil
	}
	absent := Query{Span: q.Within(covered), Backward: q.Backward}
	for _, absent.Position = range [...]storage.Position{q.Position, anyKey} {
		o, found, err := find(absent)
		if err != nil {
			return err
		}
		if found {
			absent.StopAt(Span{o, o + 1})
		}
	}
	q.Skip(absent.Len())
	return nil
}
