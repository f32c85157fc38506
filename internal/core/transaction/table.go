package transaction

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/bits"
	"slices"
	"strings"

	"github.com/google/btree"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
)

// The limits in this file decide the outcomes of commands, so a change needs a new feature level.
const (
	// MaxBytes limits the sizes of all records.
	MaxBytes = 16 << 20
	// userByteQuota limits the sizes of one user's records.
	userByteQuota = fairshare.ThreeQuarters
	// userLaneQuota limits the lanes of one user's commits.
	userLaneQuota = fairshare.Half
	// headroom is left by new IDs, so that the transactions of existing ones can still begin.
	headroom = MaxBytes / 8
)

// Errors of Table.Put.
var (
	// ErrOvertaken means that the record does not have the expected stamp.
	ErrOvertaken = errors.New("the record of the transactional ID has changed")
	// ErrNoLane means that the user, or the cluster, has too many committing transactions.
	ErrNoLane = fmt.Errorf("too many transactions are being published: %w", storage.ErrOverloaded)
	// ErrStagingLost means that some staged batches are gone, so the transaction cannot commit.
	ErrStagingLost = errors.New("staged records of the transaction were lost")
	// errNoRoom is the result of a command, so its text must not change.
	errNoRoom = fmt.Errorf("the transactional IDs have reached the user's share of %d MiB: reuse IDs, "+
		"or wait an hour for idle ones to expire: %w", MaxBytes>>20, storage.ErrTooLarge)
)

// Staging is what the metadata knows of the staging topic.
type Staging interface {
	// FindStart returns the first retained offset of a range, if that takes batches.
	FindStart(storage.RangeID) (storage.Offset, bool)
	// IsIntact reports whether no part of a span is trimmed or declared lost.
	IsIntact(Span) bool
}

// usage is what the records of one owner take.
type usage struct{ bytes, lanes int }

// Table holds all records. It is immutable, and nil is an empty one. Only one goroutine at a time
// may derive tables from it.
type Table struct {
	all, unfinished *btree.BTreeG[*Record]
	// last has the generation and the number of the latest commit. Generation 0 means none yet.
	last Commit

	taken  [producers.Lanes / 64]uint64
	total  usage
	owners map[uint64]usage
	// delayed counts the records with a cause.
	delayed int
}

// NewTable returns a table with the contents of a snapshot.
func NewTable(last Commit, records []Record) *Table {
	t := (*Table)(nil).clone()
	t.last = last
	for _, r := range records {
		t.replace(&Record{}, &r)
	}
	return t
}

func (t *Table) clone() *Table {
	if t == nil {
		byID := func(a, b *Record) bool { return a.ID < b.ID }
		return &Table{all: btree.NewG(16, byID), unfinished: btree.NewG(16, byID), owners: map[uint64]usage{}}
	}
	c := *t
	c.all, c.unfinished, c.owners = t.all.Clone(), t.unfinished.Clone(), maps.Clone(t.owners)
	return &c
}

// replace edits an unpublished table. Either record may be zero.
func (t *Table) replace(old, next *Record) {
	t.account(old, -1)
	t.account(next, 1)
	if old.State != Idle {
		t.unfinished.Delete(old)
	}
	if next.State != Idle {
		t.unfinished.ReplaceOrInsert(next)
	}
	if next.Stamp == 0 {
		t.all.Delete(old)
	} else {
		t.all.ReplaceOrInsert(next)
	}
}

func (t *Table) account(r *Record, sign int) {
	change := usage{bytes: sign * r.Size()}
	if r.State == Committing {
		change.lanes = sign
		t.taken[r.Commit.Lane/64] ^= 1 << (r.Commit.Lane % 64)
	}
	if r.Cause != "" {
		t.delayed += sign
	}
	held := t.owners[r.Owner]
	t.total = usage{t.total.bytes + change.bytes, t.total.lanes + change.lanes}
	if t.owners[r.Owner] = (usage{held.bytes + change.bytes, held.lanes + change.lanes}); t.owners[r.Owner].bytes == 0 {
		delete(t.owners, r.Owner)
	}
}

// Find returns the record of an ID, which is zero if none is stored.
func (t *Table) Find(id string) Record {
	if t != nil {
		if r, ok := t.all.Get(&Record{ID: id}); ok {
			return *r
		}
	}
	return Record{}
}

// LastCommit returns the generation and the number of the latest commit.
func (t *Table) LastCommit() Commit { return t.last }

// All yields the read-only records by ID, from an ID on.
func (t *Table) All(from string) iter.Seq[*Record] {
	return func(yield func(*Record) bool) {
		if t != nil {
			t.all.AscendGreaterOrEqual(&Record{ID: from}, yield)
		}
	}
}

// Unfinished is All for the records that are not idle.
func (t *Table) Unfinished(from string) iter.Seq[*Record] {
	return func(yield func(*Record) bool) {
		if t != nil {
			t.unfinished.AscendGreaterOrEqual(&Record{ID: from}, yield)
		}
	}
}

// ListCommitsIn returns the committed transactions that may still store records or positions in a
// topic.
func (t *Table) ListCommitsIn(topic storage.TopicUID) (commits []*Record) {
	for r := range t.Unfinished("") {
		if r.State == Committing && r.Uses(topic) {
			commits = append(commits, r)
		}
	}
	return commits
}

// HasEnded reports whether a commit of an earlier table is no longer being published.
func (t *Table) HasEnded(commit *Record) bool {
	now := t.Find(commit.ID)
	return now.State != Committing || now.Commit != commit.Commit
}

// Count returns the number of records and their size.
func (t *Table) Count() (records, bytes int) {
	if t == nil {
		return 0, 0
	}
	return t.all.Len(), t.total.bytes
}

// Put returns the table in which next replaces the record with the stamp expect, which is 0 for
// none. It returns t if next is stored already. If next commits a transaction, it gets a lane and a
// number. Errors: those of this file, storage.ErrTooLarge, storage.ErrInvalid.
func (t *Table) Put(expect uint64, next Record, staging Staging) (*Table, error) {
	old := t.Find(next.ID)
	switch {
	case next.Stamp == 0 || next.State > Committing:
		return nil, fmt.Errorf("malformed transaction: %w", storage.ErrInvalid)
	case old.Stamp == next.Stamp:
		// The command was applied before. Stamps are random, so no other change has the same stamp.
		return t, nil
	case old.Stamp != expect:
		return nil, ErrOvertaken
	}
	c := t.clone()
	if err := c.checkRoom(&old, &next); err != nil {
		return nil, err
	}
	switch {
	case next.State == Committing && old.State == Committing:
		// A publication keeps its lane and number, or ranges would not recognize its repeated
		// rounds.
		next.Commit = old.Commit
	case next.State == Committing:
		// This is the commit point. It cannot be undone, so all staged batches must still exist.
		// FindFirstHeld protects them from trims until the publication ends.
		if !staging.IsIntact(next.Span) {
			return nil, ErrStagingLost
		}
		if err := c.assignCommit(&next); err != nil {
			return nil, err
		}
	case next.hasSpan() && !old.hasSpan():
		// A Kafka transaction begins. Its span was read before this command, so the range may have
		// been trimmed since, or may no longer be active. ErrOvertaken makes the coordinator read
		// the span again.
		start, active := staging.FindStart(next.Span.Range)
		if !active {
			return nil, ErrOvertaken
		}
		next.Span.Start = max(next.Span.Start, start) // the trimmed batches preceded the transaction
	}
	c.replace(&old, &next)
	return c, nil
}

// checkRoom returns an error if replacing old by next exceeds a size limit. It never refuses to end
// a transaction, because that does not make the record grow.
func (t *Table) checkRoom(old, next *Record) error {
	growth, ownerBytes := next.Size()-old.Size(), t.owners[next.Owner].bytes+next.Size()
	if old.Owner == next.Owner {
		ownerBytes -= old.Size()
	} else {
		growth = max(growth, 1) // the new owner's share must be checked even if the record shrinks
	}
	free := MaxBytes - t.total.bytes - growth
	if old.Stamp == 0 {
		free -= headroom
	}
	switch {
	case growth <= 0:
	case next.Size() > LimitRecord.Max:
		return LimitRecord.Exceeded(next.Size())
	case free < 0 || (next.Owner != 0 && !userByteQuota.Allows(ownerBytes, free)):
		return errNoRoom
	}
	return nil
}

// assignCommit takes the lowest free lane, so that ranges have few to remember. A user gets only
// its quota of the lanes, so its stuck transactions cannot block those of others.
func (t *Table) assignCommit(r *Record) error {
	free := usableLanes - t.total.lanes
	if free == 0 || (r.Owner != 0 && !userLaneQuota.AllowsOneMore(t.owners[r.Owner].lanes, free)) {
		return ErrNoLane
	}
	if t.last.Generation == 0 || t.last.Number == maxNumber {
		t.last = Commit{Generation: r.Stamp%producers.MaxGeneration + 1}
	}
	t.last.Number++
	word := slices.IndexFunc(t.taken[:], func(w uint64) bool { return ^w != 0 })
	r.Commit = t.last
	r.Commit.Lane = uint16(64*word + bits.TrailingZeros64(^t.taken[word]))
	return nil
}

// Stamped identifies one version of a record.
type Stamped struct {
	ID    string
	Stamp uint64
}

// Expire returns the table without the idle records that still have these stamps.
func (t *Table) Expire(expired []Stamped) *Table {
	c := t.clone()
	for _, e := range expired {
		if r := c.Find(e.ID); r.Stamp == e.Stamp && r.Stamp != 0 && r.State == Idle {
			c.replace(&r, &Record{})
		}
	}
	return c
}

// AfterRecovery returns the table as a cluster recovery leaves it. The next commit begins a new
// generation, because ranges would drop batches whose numbers the lost commits have used.
func (t *Table) AfterRecovery() *Table {
	if t == nil {
		return nil
	}
	var records []Record
	for r := range t.All("") {
		records = append(records, r.afterRecovery())
	}
	return NewTable(Commit{}, records)
}

// FindFirstHeld returns the lowest offset of a staging range that must not be trimmed. It
// decides the outcome of a command, so it counts an empty span that is not noSpan, as 0.5.0 does.
func (t *Table) FindFirstHeld(id storage.RangeID) storage.Offset {
	first := storage.MaxOffset
	for r := range t.Unfinished("") {
		if r.hasSpan() && r.Span.Range == id {
			first = min(first, r.Span.Start)
		}
	}
	return first
}

const (
	hour = storage.Time(3600e9)
	// An idle record stays for maxIdle, or for minIdle if it is private or room is short.
	minIdle, maxIdle = hour, 7 * 24 * hour
	// minIdleIfDisposable replaces minIdle while room is short. It outlasts a commit's retries.
	minIdleIfDisposable = hour / 12
)

// isDisposable reports whether a Kafka ID has had one start, and one committed transaction. By
// default, Flink takes such an ID for each subtask and checkpoint.
func (r *Record) isDisposable() bool { return !r.Native && r.Serial == 2 && r.Last == Committed }

// ListExpired returns up to limit records that are due for Expire. While the table is more than
// half full, it also returns the oldest idle records of the user who holds the most bytes.
//
// No record expires by maxIdle until the caller has run for minIdle. Otherwise a long outage would
// expire the record of a producer that is about to retry.
func (t *Table) ListExpired(now, started storage.Time, limit int) (expired []Stamped) {
	if t == nil || t.all.Len() == 0 {
		return nil
	}
	largestOwner := slices.MaxFunc(slices.Sorted(maps.Keys(t.owners)), func(a, b uint64) int {
		return cmp.Compare(t.owners[a].bytes, t.owners[b].bytes)
	})
	var due, candidates []*Record
	excess := t.total.bytes - MaxBytes/2
	for r := range t.All("") {
		idle := now - r.Time
		isRecent := idle <= minIdleIfDisposable || (idle <= minIdle && !r.isDisposable())
		switch {
		case r.State != Idle, isRecent:
			// A retry may still need the record to learn its outcome.
		case (idle > maxIdle && now-started > minIdle) || strings.HasPrefix(r.ID, PrivatePrefix):
			due, excess = append(due, r), excess-r.Size()
		case excess > 0 && r.Owner == largestOwner:
			candidates = append(candidates, r)
		}
	}
	slices.SortStableFunc(candidates, func(a, b *Record) int { return cmp.Compare(a.Time, b.Time) })
	for ; len(candidates) > 0 && excess > 0; candidates = candidates[1:] {
		due, excess = append(due, candidates[0]), excess-candidates[0].Size()
	}
	for _, r := range due[:min(len(due), limit)] {
		expired = append(expired, Stamped{r.ID, r.Stamp})
	}
	return expired
}
