package compaction

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// ErrSharedBytes means that another key may have the bytes of an erasure's plain key.
var ErrSharedBytes = fmt.Errorf("the plain key is not erased either: %w", storage.ErrConflict)

// SearchState says whether an erasure looks for other encodings of its key. The numbers are stored.
type SearchState uint32

// All states but SearchNone need storage.LevelErasureScans.
const (
	SearchNone SearchState = iota
	SearchRunning
	// SearchEnded means that each encoding has erasures with the same Request, unless Topic.Failed
	// lists the erasure.
	SearchEnded
)

// ListSearching returns the erasures whose search is running.
func (t *Topic) ListSearching() (all []Erasure) {
	for _, e := range t.Pending() {
		if e.Search == SearchRunning {
			all = append(all, e)
		}
	}
	return all
}

// WithSearchEnded returns t without the search of an erasure. It reports false if none is running.
// A withdrawn erasure removes no records. No pass has applied it yet: see SelectSearched.
func (t *Topic) WithSearchEnded(id uint64, hasFailed, withdraws bool) (_ Topic, ok bool) {
	i := slices.IndexFunc(t.Erasures, func(e Erasure) bool { return e.ID == id && e.Search == SearchRunning })
	if i < 0 {
		return *t, false
	}
	next := *t
	next.Erasures = slices.Clone(t.Erasures)
	next.Erasures[i].Search = SearchEnded
	if withdraws {
		next.Erasures[i].Key = KeyDigest{}
	}
	if hasFailed {
		next.Failed = append(slices.Clone(t.Failed[max(0, len(t.Failed)+1-MaxErasures):]), id)
	}
	return next, true
}

// SelectSearched returns those of the first ready pending erasures that a pass may apply. A caller
// waits for the erasure with the search, so that must not complete before the search has ended, or
// before the erasures that the search has added (INV-K6).
func (t *Topic) SelectSearched(ready int) []Erasure {
	pending := t.Pending()
	for i, e := range slices.Backward(pending[:ready]) {
		isOfRequest := func(later Erasure) bool { return later.Request == e.Request }
		if e.Search == SearchRunning || (e.Search == SearchEnded && slices.ContainsFunc(pending[ready:], isOfRequest)) {
			ready = i
		}
	}
	return pending[:ready]
}
