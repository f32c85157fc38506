// Package frontier tracks a consumer's progress across range splits and merges. A frontier is a set
// of positions (range, offset) whose slices are disjoint and cover the keyspace; every record
// before it was delivered. Cursors and consumer group positions are both frontiers. The consumer of
// one key needs only a part of a frontier: see Frontier.Follow.
//
// The package is pure: a View supplies the topic's ranges. Values are not safe for concurrent
// modification.
package frontier

import (
	"fmt"
	"slices"
	"sort"

	"github.com/malachilog/malachi/storage"
)

// MaxPositions limits the size of a frontier. No topic has more active ranges.
const MaxPositions = 4096

// Position states that all records of Slice below Offset in Range were delivered.
type Position struct {
	Range  storage.RangeID
	Slice  storage.Slice
	Offset storage.Offset
}

// Frontier is a consumer's position in a whole topic. Positions are in keyspace order. Rotation is
// the index of the position where the next read starts, so that no range starves.
type Frontier struct {
	Topic     storage.TopicUID
	Positions []Position
	Rotation  uint32
	// Since is the topic's last finished compaction pass when the consumer began. Only cursors have
	// it.
	Since uint32
	// Key is the hash of the only key that the consumer reads, or nil. Only key cursors have it.
	Key *storage.Position
}

// Range describes a range in a View.
type Range struct {
	ID     storage.RangeID
	Slice  storage.Slice
	Sealed bool           // End is final
	Start  storage.Offset // first retained offset
	End    storage.End    // set if the range is sealed
	Pinned bool           // it can hold any key, whatever its slice is
	// Lossy is set if a restore sealed the range at the end of the restored data. A position past
	// End is valid, and its consumer must be notified of the loss.
	Lossy bool
	// Gone is set if a restore did not recover the range. Its consumer is notified and continues in
	// the ranges that own its slice.
	Gone bool
	// Cut lists, for a Gone range, the ranges that the restore truncated. They include its
	// ancestors.
	Cut []storage.RangeID
	// Parents must be fully read before this range. Children succeed a sealed range.
	Parents  []storage.RangeID
	Children []storage.RangeID
}

// View is a consistent snapshot of a topic's ranges.
type View interface {
	// Range returns a range, stubs included. False: the topic never issued this id.
	Range(storage.RangeID) (Range, bool)
}

// Errors of a frontier that does not fit its topic. Each wraps storage.ErrInvalid or
// storage.ErrBeyondEnd.
var (
	// ErrMalformed means that the frontier is invalid or belongs to another topic.
	ErrMalformed = fmt.Errorf("not a valid cursor: %w", storage.ErrInvalid)
	// ErrKeyCursor is the ErrMalformed of a key cursor in place of an ordinary one.
	ErrKeyCursor = fmt.Errorf("a key cursor can only continue a read that is filtered by its key: %w", ErrMalformed)
	// ErrUnknownRange: a range that the topic never issued.
	ErrUnknownRange = fmt.Errorf("cursor names a range that the topic never had: %w", storage.ErrInvalid)
)

// BeyondEndError reports a position past the end of a sealed range, with the nearest valid
// frontier. It matches storage.ErrBeyondEnd.
type BeyondEndError struct {
	Position Position
	End      storage.End
	Nearest  Frontier
}

func (e *BeyondEndError) Error() string {
	return fmt.Sprintf("cursor stands at %d of range %s, which ends at %d", e.Position.Offset, e.Position.Range, e.End)
}

// Unwrap makes it a storage.ErrBeyondEnd.
func (e *BeyondEndError) Unwrap() error { return storage.ErrBeyondEnd }

// Check reports whether f is a frontier: positions in keyspace order, disjoint, covering the whole
// keyspace or f.Key, all of f.Topic. It allocates nothing unless it fails.
func (f *Frontier) Check() error {
	if len(f.Positions) == 0 {
		return fmt.Errorf("no positions: %w", ErrMalformed)
	}
	if f.IsNarrow() {
		return f.checkNarrow()
	}
	end, whole, err := f.checkPositions()
	if err == nil && (!whole || end != 0) {
		return fmt.Errorf("the positions do not cover the keyspace: %w", ErrMalformed)
	}
	return err
}

// CheckPart is Check for a partial frontier, such as a consumer group member's. It allows gaps
// between positions.
func (f *Frontier) CheckPart() error {
	_, _, err := f.checkPositions()
	return err
}

// checkPositions validates the positions. It returns where the last one ends and whether they are
// contiguous.
func (f *Frontier) checkPositions() (next storage.Position, whole bool, err error) {
	if len(f.Positions) > MaxPositions {
		return 0, false, fmt.Errorf("%d positions: %w", len(f.Positions), ErrMalformed)
	}
	if f.Rotation > 0 && int(f.Rotation) >= len(f.Positions) {
		return 0, false, fmt.Errorf("rotation %d of %d positions: %w", f.Rotation, len(f.Positions), ErrMalformed)
	}
	whole = true
	for i, p := range f.Positions {
		switch {
		case !p.Slice.Valid() || p.Offset > storage.MaxOffset+1:
			return 0, false, fmt.Errorf("position %d: %w", i, ErrMalformed)
		case p.Range.Topic != f.Topic:
			return 0, false, fmt.Errorf("position %d is of another topic: %w", i, ErrMalformed)
		case i > 0 && (next == 0 || p.Slice.First() < next): // 0: the one before reached the end of the keyspace
			return 0, false, fmt.Errorf("position %d overlaps the one before: %w", i, ErrMalformed)
		}
		whole = whole && p.Slice.First() == next
		next = p.Slice.Last() + 1 // 0 at the end of the keyspace
	}
	return next, whole, nil
}

// Begin returns the frontier at the start of a topic. roots are the ranges without parents.
func Begin(topic storage.TopicUID, roots []Range) Frontier {
	f := Frontier{Topic: topic}
	f.Positions = slices.Grow(f.Positions, len(roots))
	for _, r := range roots {
		f.Positions = append(f.Positions, Position{Range: r.ID, Slice: r.Slice, Offset: 0})
	}
	f.Sort()
	return f
}

// Sort puts the positions in keyspace order.
func (f *Frontier) Sort() {
	slices.SortFunc(f.Positions, func(a, b Position) int {
		switch x, y := a.Slice.First(), b.Slice.First(); {
		case x < y:
			return -1
		case x > y:
			return 1
		}
		return 0
	})
}

// Join merges sibling positions at the same offset of the same range, which would otherwise be read
// twice.
func (f *Frontier) Join() {
	out := f.Positions[:0]
	for _, p := range f.Positions {
		out = append(out, p)
		for n := len(out); n > 1; n = len(out) {
			a, b := out[n-2], out[n-1]
			whole, halves := a.Slice.MergeWith(b.Slice)
			if !halves || a.Range != b.Range || a.Offset != b.Offset {
				break
			}
			out = append(out[:n-2], Position{a.Range, whole, a.Offset})
		}
	}
	f.Positions = out
	if int(f.Rotation) >= len(out) {
		f.Rotation = 0
	}
}

// Fit validates f against the topic: every range exists and has at most one unfinished position, no
// position is past the end of a sealed range, and each position's slice is within its range's
// slice.
func (f *Frontier) Fit(v View) error {
	var reading map[storage.RangeID]bool
	if len(f.Positions) > 1 {
		reading = make(map[storage.RangeID]bool, len(f.Positions))
	}
	for i, p := range f.Positions {
		r, ok := v.Range(p.Range)
		if !ok {
			return fmt.Errorf("range %s: %w", p.Range, ErrUnknownRange)
		}
		if !r.Slice.Covers(p.Slice) {
			return fmt.Errorf("position %d: slice %s is not of range %s: %w", i, p.Slice, p.Range, ErrMalformed)
		}
		if f.IsNarrow() && r.Pinned && p.Slice.Depth > 0 {
			return fmt.Errorf("the key can also be in other ranges than %s: %w", p.Range, ErrMalformed)
		}
		if reading != nil && !Finished(p, r) {
			if reading[p.Range] {
				return fmt.Errorf("position %d: range %s is read at two places: %w", i, p.Range, ErrMalformed)
			}
			reading[p.Range] = true
		}
		if r.Sealed && !r.Lossy && storage.EndBefore(p.Offset) > r.End {
			near := *f
			near.Positions = slices.Clone(f.Positions)
			near.Positions[i].Offset = r.End.Next()
			return &BeyondEndError{p, r.End, near}
		}
	}
	return nil
}

// Resolve repeatedly moves positions that have finished a sealed range to the start of its
// children, and reports whether any moved. A merged range is entered only when both parents are
// finished. No range is skipped, and positions with an unreported loss stay. f must fit v.
func (f *Frontier) Resolve(v View) (moved bool) {
	moved = f.narrow(v)
	for i := 0; i < len(f.Positions); {
		from, to, entered := f.findChild(i, v)
		if entered == nil {
			i++
			continue
		}
		if !moved { // copies of f share the array
			f.Positions = slices.Clone(f.Positions)
		}
		f.Positions = slices.Replace(f.Positions, from, to, entered...)
		moved = true
		// Earlier positions need no second visit: a merge that one of them
		// waits for is also found from its other parent.
		i = from
	}
	if n := uint32(len(f.Positions)); f.Rotation >= n {
		f.Rotation = 0
	}
	return moved
}

// findChild returns the positions that replace Positions[from:to] when position
// i enters a child range, or nil if it cannot enter one.
func (f *Frontier) findChild(i int, v View) (from, to int, entered []Position) {
	p := f.Positions[i]
	r, ok := v.Range(p.Range)
	if !ok || !Finished(p, r) || HasUnreportedLoss(p, r) {
		return 0, 0, nil
	}
	for _, id := range r.Children {
		child, ok := v.Range(id)
		start := Position{Range: child.ID, Slice: child.Slice}
		switch {
		case !ok:
		case f.IsNarrow() && !r.Pinned:
			// The other parent of a merged range has no record of the key, so nothing waits for it.
			if child.Slice.Holds(*f.Key) {
				return i, i + 1, []Position{start}
			}
		case p.Slice.Covers(child.Slice): // a split: the other children take the rest
			return i, i + 1, splitAround(p, start)
		case child.Slice.Covers(p.Slice):
			if from, to = f.FindOverlap(child.Slice); canEnter(f.Positions[from:to], child, v) {
				return from, to, []Position{start}
			}
		}
	}
	return 0, 0, nil
}

// FindOverlap returns the bounds of the positions whose slices overlap s.
func (f *Frontier) FindOverlap(s storage.Slice) (from, to int) {
	return SearchSlices(len(f.Positions), func(i int) storage.Slice { return f.Positions[i].Slice }, s)
}

// SearchSlices returns the bounds of the slices that overlap s, among n
// disjoint slices in keyspace order.
func SearchSlices(n int, slice func(int) storage.Slice, s storage.Slice) (from, to int) {
	first, last := s.First(), s.Last()
	from = sort.Search(n, func(i int) bool { return slice(i).Last() >= first })
	to = sort.Search(n, func(i int) bool { return slice(i).First() > last })
	return from, to
}

// FindOffset returns f's offset in the range and slice of p, if f has a
// position with exactly that range and slice.
func (f *Frontier) FindOffset(p Position) (storage.Offset, bool) {
	i, to := f.FindOverlap(p.Slice)
	if i == to || f.Positions[i].Range != p.Range || f.Positions[i].Slice != p.Slice {
		return 0, false
	}
	return f.Positions[i].Offset, true
}

// Contains reports whether p is one of f's positions.
func (f *Frontier) Contains(p Position) bool {
	offset, ok := f.FindOffset(p)
	return ok && offset == p.Offset
}

// Bound returns the offset at which a read from p reaches f: 0 if f is before p's range,
// MaxOffset+1 if it is after. Both must fit v. If f has a key, p's range must be able to hold it.
func (f *Frontier) Bound(p Position, v View) storage.Offset {
	from, to := f.FindOverlap(p.Slice)
	if f.IsNarrow() { // a pinned range can hold the key without overlapping its position
		from, to = 0, 1
	}
	behind := storage.Offset(0)
	for _, at := range f.Positions[from:to] {
		switch {
		case at.Range == p.Range:
			behind = max(behind, at.Offset)
		case !descendsFrom(p.Range, at.Range, v):
			return storage.MaxOffset + 1
		}
	}
	return behind
}

// descendsFrom reports whether range id descends from range from through splits and merges.
func descendsFrom(id, from storage.RangeID, v View) bool {
	// Most searches follow one short path, for which a set costs more than it saves.
	const shortPath = 64
	var seen map[storage.RangeID]bool
	target, _ := v.Range(from)
	stack := append(make([]storage.RangeID, 0, 16), id)
	for visits := 0; len(stack) > 0; visits++ {
		r, _ := v.Range(stack[len(stack)-1])
		stack = stack[:len(stack)-1]
		if slices.Contains(r.Parents, from) {
			return true
		}
		if visits == shortPath {
			seen = map[storage.RangeID]bool{}
		}
		top := len(stack)
		for _, parent := range r.Parents {
			older := parent.Timeline == from.Timeline && parent.Seq < from.Seq // ranges are numbered in order
			if older || seen[parent] {
				continue
			}
			if seen != nil {
				seen[parent] = true
			}
			stack = append(stack, parent)
		}
		// The parent that shares keys with the target leads straight to it.
		if len(stack) > top+1 {
			if first, _ := v.Range(stack[top]); first.Slice.Overlaps(target.Slice) {
				slices.Reverse(stack[top:])
			}
		}
	}
	return false
}

// Finished reports whether p is at or past the end of the sealed range r.
func Finished(p Position, r Range) bool { return r.Sealed && storage.EndBefore(p.Offset) >= r.End }

// HasUnreportedLoss reports whether p is past the data that a restore recovered. The consumer must
// be notified before it continues.
func HasUnreportedLoss(p Position, r Range) bool {
	return r.Gone || (r.Lossy && storage.EndBefore(p.Offset) > r.End)
}

// Recover moves positions with an unreported loss to just past the end of the ranges that the
// restore truncated. Each such range then has one position, however its lost descendants were split
// and merged, so one consumer is notified of the whole loss. f must fit v, and the result must be
// validated again.
func (f *Frontier) Recover(v View) {
	var out []Position
	reported := map[storage.RangeID]bool{}
	for _, p := range f.Positions {
		r, ok := v.Range(p.Range)
		if !ok || !HasUnreportedLoss(p, r) {
			out = append(out, p)
			continue
		}
		cut := []storage.RangeID{p.Range}
		if r.Gone {
			cut = r.Cut
		}
		for _, id := range cut {
			if c, ok := v.Range(id); ok && c.Slice.Overlaps(p.Slice) && !reported[id] {
				reported[id] = true
				out = append(out, Position{Range: id, Slice: c.Slice, Offset: c.End.Next() + 1})
			}
		}
	}
	f.Positions, f.Rotation = out, 0
	f.Sort()
}

// canEnter reports whether positions cover all of a child's slice and have
// finished its parents.
func canEnter(positions []Position, child Range, v View) bool {
	next := child.Slice.First()
	for _, p := range positions {
		if p.Slice.First() != next {
			return false
		}
		next = p.Slice.Last() + 1
		if p.Range == child.ID && p.Offset == 0 { // entered for a part of it
			continue
		}
		r, ok := v.Range(p.Range)
		if !ok || !Finished(p, r) || HasUnreportedLoss(p, r) || !slices.Contains(child.Parents, p.Range) {
			return false
		}
	}
	return next == child.Slice.Last()+1
}

// splitAround returns inner and the rest of p's slice, in keyspace order.
func splitAround(p, inner Position) []Position {
	out := make([]Position, 1+inner.Slice.Depth-p.Slice.Depth)
	left, right := 0, len(out)-1
	for s := p.Slice; s != inner.Slice; {
		low, high := s.Halves()
		if low.Covers(inner.Slice) {
			out[right] = Position{p.Range, high, p.Offset}
			right--
			s = low
		} else {
			out[left] = Position{p.Range, low, p.Offset}
			left++
			s = high
		}
	}
	out[left] = inner
	return out
}
