// Package timeindex bounds the timestamps of records by their offsets, so that a search can skip
// most of them. Producers choose the timestamps, which can therefore be in any order.
//
// A bound stays true when records are compacted, trimmed or lost, so nothing invalidates an index.
// The package is pure, and never modifies the marks that it is given.
package timeindex

import (
	"math"
	"slices"
	"sort"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// None is the bound of offsets that have no record.
const None storage.Time = math.MinInt64

// Unknown is the bound of offsets whose records could not be read.
const Unknown storage.Time = math.MaxInt64

// Mark says that no record from the previous mark up to End has a timestamp above Max.
type Mark struct {
	End storage.End
	Max storage.Time
}

// Marks are in the order of their ends. The first begins where its range or segment does. They say
// nothing about the offsets after the last.
type Marks []Mark

// End returns the end of the last mark, or 0.
func (m Marks) End() storage.End {
	if len(m) == 0 {
		return 0
	}
	return m[len(m)-1].End
}

// From returns the marks that end after an offset, or nil.
func (m Marks) From(o storage.Offset) Marks {
	if !m.End().Holds(o) {
		return nil
	}
	return m[sort.Search(len(m), func(i int) bool { return m[i].End.Holds(o) }):]
}

// Skip extends a mark over the following marks, until one can have a timestamp of minTime or later.
func (m Marks) Skip(passed Mark, minTime storage.Time) Mark {
	for _, next := range m.From(passed.End.Next()) {
		if next.Max >= minTime {
			break
		}
		passed = Mark{next.End, max(passed.Max, next.Max)}
	}
	return passed
}

// Join returns one mark that stands for all.
func (m Marks) Join() Mark {
	all := Mark{m.End(), None}
	for _, next := range m {
		all.Max = max(all.Max, next.Max)
	}
	return all
}

// JoinBetween returns m with one mark for all that lie between two ends. m begins at first.
func (m Marks) JoinBetween(first, from, to storage.End) Marks {
	i, j := 0, len(m)-len(m.From(to.Next()))
	if first < from { // a mark begins where the previous one ends
		i = sort.Search(len(m), func(i int) bool { return m[i].End >= from }) + 1
	}
	if j-i < 2 {
		return m
	}
	return slices.Concat(m[:i], Marks{m[i:j].Join()}, m[j:])
}

// Extend returns m and more as at most limit marks, which must be at least 2. It joins the
// neighbors with the fewest offsets, except among the newest eighth. The result is part of the Raft
// log's meaning and must not change.
func (m Marks) Extend(more Marks, limit int) Marks {
	m = slices.Concat(m, more)
	for len(m) > limit {
		best := 2
		for i := 3; i < len(m)-limit/8; i++ {
			if m[i].End-m[i-2].End < m[best].End-m[best-2].End {
				best = i
			}
		}
		m = slices.Replace(m, best-1, best+1, m[best-1:best+1].Join())
	}
	return m
}

// ToProto returns nil if there are no marks.
func (m Marks) ToProto() (out []*intrav1.TimeMark) {
	for _, next := range m {
		out = append(out, &intrav1.TimeMark{End: uint64(next.End), MaxTime: int64(next.Max)})
	}
	return out
}

// FromProto is the inverse of ToProto.
func FromProto(p []*intrav1.TimeMark) (out Marks) {
	for _, next := range p {
		out = append(out, Mark{storage.End(next.GetEnd()), storage.Time(next.GetMaxTime())})
	}
	return out
}
