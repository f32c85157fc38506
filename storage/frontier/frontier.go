// Package frontier is the algebra of reading places. A frontier is a set of positions (range, offset) whose slices are disjoint and cover the
// keyspace; everything before it was delivered. Cursors and group positions are both frontiers.
//
// The package is pure: what the topic looks like comes in as a View. Values are not safe for concurrent use while they are changed.
package frontier

import (
	"fmt"
	"slices"
	"sort"

	"github.com/malachilog/malachi/storage"
)

// MaxPositions bounds a frontier: no topic has more ranges alive at once.
const MaxPositions = 4096

// Position says that of Slice everything below Offset in Range was delivered.
type Position struct {
	Range  storage.RangeID
	Slice  storage.Slice
	Offset storage.Offset
}

// Frontier is a whole reading place. Positions are in keyspace order. Rotation is the index of the position that is read first next, so that
// no range starves.
type Frontier struct {
	Topic     storage.TopicUID
	Positions []Position
	Rotation  uint32
}

// Range is what a View knows of a range.
type Range struct {
	ID     storage.RangeID
	Slice  storage.Slice
	Closed bool           // sealed: End is final
	Start  storage.Offset // first offset still there
	End    storage.End    // of a closed range
	// Lossy: the range was ended by a restore at what came back. A position beyond End is finished, not wrong; its reader is to be told.
	Lossy bool
	// Gone: a restore has not brought the range back. Its reader is to be told, and goes on in the ranges that own its slice.
	Gone bool
	// Cut are, of a range that is Gone, those that the restore has ended at what came back of them: it had come of some of these.
	Cut []storage.RangeID
	// Parents have to be finished before this range is read; Children follow a closed range.
	Parents  []storage.RangeID
	Children []storage.RangeID
}

// View answers from one state of the topic.
type View interface {
	// Range returns a range, stubs included. False: the topic never issued this id.
	Range(storage.RangeID) (Range, bool)
}

// Errors of a frontier that does not fit its topic. Each wraps storage.ErrInvalid or storage.ErrBeyondEnd.
var (
	// ErrMalformed: not a frontier at all, or of another topic.
	ErrMalformed = fmt.Errorf("not a valid cursor: %w", storage.ErrInvalid)
	// ErrUnknownRange: a range that the topic never issued.
	ErrUnknownRange = fmt.Errorf("cursor names a range that the topic never had: %w", storage.ErrInvalid)
)

// BeyondEndError is a position beyond its closed range's end, with the nearest frontier that is valid. errors.Is(err, storage.ErrBeyondEnd).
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

// Check reports whether f is a frontier: positions in keyspace order, disjoint, covering the whole keyspace, all of f.Topic. It allocates
// nothing unless it fails.
func (f *Frontier) Check() error {
	if len(f.Positions) == 0 {
		return fmt.Errorf("no positions: %w", ErrMalformed)
	}
	end, whole, err := f.check()
	if err == nil && (!whole || end != 0) {
		return fmt.Errorf("the positions do not cover the keyspace: %w", ErrMalformed)
	}
	return err
}

// CheckPart is Check for a part of a frontier, as a member of a group has: what lies between its positions is somebody else's.
func (f *Frontier) CheckPart() error {
	_, _, err := f.check()
	return err
}

// check also gives where the last position ends, and whether there is nothing between them.
func (f *Frontier) check() (next storage.Position, whole bool, err error) {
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

// Begin is the frontier before everything: the first range of every part of the keyspace, at its start. roots are the ranges without parents.
func Begin(topic storage.TopicUID, roots []Range) Frontier {
	f := Frontier{Topic: topic}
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

// Join makes one position of those that stand at one offset of one range: a reader of two would get the range twice.
func (f *Frontier) Join() {
	out := f.Positions[:0]
	for _, p := range f.Positions {
		out = append(out, p)
		for n := len(out); n > 1; n = len(out) {
			a, b := out[n-2], out[n-1]
			whole, halves := a.Slice.With(b.Slice)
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

// Fit checks f against what the topic is: every range was issued and is read at one place, no position lies beyond a closed range's end, and each position's
// slice lies in its range's.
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
		if reading != nil && !Finished(p, r) {
			if reading[p.Range] {
				return fmt.Errorf("position %d: range %s is read at two places: %w", i, p.Range, ErrMalformed)
			}
			reading[p.Range] = true
		}
		if r.Closed && !r.Lossy && storage.EndBefore(p.Offset) > r.End {
			near := Frontier{Topic: f.Topic, Positions: slices.Clone(f.Positions), Rotation: f.Rotation}
			near.Positions[i].Offset = r.End.Next()
			return &BeyondEndError{p, r.End, near}
		}
	}
	return nil
}

// Resolve moves every position that has finished its closed range to the range's children at 0, as often as that is possible. A child of two
// parents is entered when both are finished; until then the finished one stays. Lineage is followed, never jumped over, and who is Untold stays where he is. f must fit v.
// It reports whether any has moved.
func (f *Frontier) Resolve(v View) (moved bool) {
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
	if !ok || !Finished(p, r) || Untold(p, r) {
		return 0, 0, nil
	}
	for _, id := range r.Children {
		child, ok := v.Range(id)
		start := Position{Range: child.ID, Slice: child.Slice}
		switch {
		case !ok:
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

// Bound is the offset at which reading on from p meets f: 0 if f lies before p's range, MaxOffset+1 if it lies behind. Both must fit v.
func (f *Frontier) Bound(p Position, v View) storage.Offset {
	from, to := f.FindOverlap(p.Slice)
	behind := storage.Offset(0)
	for _, at := range f.Positions[from:to] {
		switch {
		case at.Range == p.Range:
			behind = max(behind, at.Offset)
		case !follows(p.Range, at.Range, v):
			return storage.MaxOffset + 1
		}
	}
	return behind
}

// follows reports whether a range came of another one, by any number of splits and merges.
func follows(id, from storage.RangeID, v View) bool {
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
			if first, _ := v.Range(stack[top]); first.Slice.Meets(target.Slice) {
				slices.Reverse(stack[top:])
			}
		}
	}
	return false
}

// Finished reports whether p has delivered all of a closed range.
func Finished(p Position, r Range) bool { return r.Closed && storage.EndBefore(p.Offset) >= r.End }

// Untold reports whether p stands behind what a restore has brought back: its reader is to be told so before he goes on.
func Untold(p Position, r Range) bool {
	return r.Gone || r.Lossy && storage.EndBefore(p.Offset) > r.End
}

// Recover puts whoever is Untold where one reader can be told of all of it: just beyond the ranges that the restore has cut. So each of these, and what follows it, is at
// one place in f, however the ranges that are Gone had been split and merged. f must fit v; what comes out is to be checked again.
func (f *Frontier) Recover(v View) {
	var out []Position
	told := map[storage.RangeID]bool{}
	for _, p := range f.Positions {
		r, ok := v.Range(p.Range)
		if !ok || !Untold(p, r) {
			out = append(out, p)
			continue
		}
		cut := []storage.RangeID{p.Range}
		if r.Gone {
			cut = r.Cut
		}
		for _, id := range cut {
			if c, ok := v.Range(id); ok && c.Slice.Meets(p.Slice) && !told[id] {
				told[id] = true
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
		if !ok || !Finished(p, r) || Untold(p, r) || !slices.Contains(child.Parents, p.Range) {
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
