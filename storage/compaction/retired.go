package compaction

import (
	"math"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// maxRetired limits the length of a Retired.
const maxRetired = 1024

// Retired records when the objects of a range were replaced, so that they get the same grace period
// as expired ones. It may report a later time than the real one. It is immutable, and part of the
// Raft log's meaning.
type Retired []RetiredObjects

// RetiredObjects stands for the objects with seqs and attempts within inclusive bounds.
type RetiredObjects struct {
	First, Last            uint32
	MinAttempt, MaxAttempt uint32
	Time                   storage.Time
}

// RetireAll returns a list according to which every object was replaced at a time.
func RetireAll(at storage.Time) Retired {
	return Retired{{Last: math.MaxUint32, MaxAttempt: math.MaxUint32, Time: at}}
}

// With returns a list that also has o.
func (r Retired) With(o RetiredObjects) Retired {
	// Merging o into the last entry can only make an object seem to be replaced later, which delays
	// its deletion and is therefore safe.
	n := len(r) - 1
	isFull := len(r) == maxRetired
	continuesLast := n >= 0 && r[n].Time == o.Time && r[n].MinAttempt == o.MinAttempt
	if isFull || continuesLast {
		o = RetiredObjects{
			min(o.First, r[n].First), max(o.Last, r[n].Last),
			min(o.MinAttempt, r[n].MinAttempt), max(o.MaxAttempt, r[n].MaxAttempt), max(o.Time, r[n].Time),
		}
		r = r[:n]
	}
	return append(slices.Clip(r), o)
}

// After returns the list without the objects that were replaced until a time.
func (r Retired) After(at storage.Time) (out Retired) {
	for _, o := range r {
		if o.Time > at {
			out = append(out, o)
		}
	}
	return out
}

// Since returns when an object was replaced, or 0 if that is not recorded.
func (r Retired) Since(seq, attempt uint32) (at storage.Time) {
	for _, o := range r {
		if o.First <= seq && seq <= o.Last && o.MinAttempt <= attempt && attempt <= o.MaxAttempt {
			at = max(at, o.Time)
		}
	}
	return at
}
