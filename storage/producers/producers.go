// Package producers deduplicates batches from idempotent producers. A Table records each producer's
// latest batch in a range, per keyspace slice. It depends only on the batches, so replaying the
// same log yields the same table.
//
// A primary writes a snapshot of its table as a control batch before a segment's first data
// (Encode), so that the next primary need not read further back. The layout is in package batch's
// FORMAT.md.
//
// The package does no I/O. A Table is not safe for concurrent use.
package producers

import (
	"iter"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Max is the capacity of a table, in marks. A producer has one mark, or several if its latest batch
// was split. A Kafka producer has five times as many. The least recently active producer is evicted
// first.
const Max = 16384

// maxMarksPerProducer is enough for a batch that spans all ranges of a topic. The oldest marks are
// evicted first.
const maxMarksPerProducer = 4096

// Join drops producers that were idle for an hour; otherwise snapshots would outweigh the data of a
// quiet topic. The newest marks are always kept, because clocks can jump.
const (
	idleExpiry        = storage.Time(3600e9)
	minInheritedMarks = 1024
)

// Location is where a batch is stored.
type Location struct {
	Range storage.RangeID
	// Last is the offset of its last record.
	Last       storage.Offset
	AppendTime storage.Time
}

// Mark records that all of a batch's records in one slice are in the log.
type Mark struct {
	// Fence is set if only Epoch is meaningful, or a lane's Sequence: the producer wrote that to an
	// ancestor range, but not to these keys.
	Fence    bool
	Slice    storage.Slice
	Epoch    uint32
	Sequence uint64
	// KafkaRecords is the number of records in a Kafka batch, and 0 for other batches.
	KafkaRecords uint32
	Location
}

// sharesKeysWith reports whether the mark's slice overlaps the span of the batch's keys.
func (m *Mark) sharesKeysWith(h *batch.Header) bool {
	return m.Slice.First() <= h.Highest && h.Lowest <= m.Slice.Last()
}

// Verdict is the result of a duplicate check.
type Verdict int

const (
	// New means that the batch should be appended.
	New Verdict = iota
	// Duplicate means that the whole batch is in the log, at one location, unless the producer has
	// reused the sequence: see Contains.
	Duplicate
	// Stale means that the producer has written a newer batch.
	Stale
	// Fenced means that the producer has written in a newer epoch.
	Fenced
	// PartialDuplicate means that part of the batch may be in the log while the rest is missing or
	// elsewhere. Split it with Halves and classify each part.
	PartialDuplicate
	// OutOfOrder means that a Kafka batch follows a gap, or is too old to be recognized.
	OutOfOrder
)

// Table is the deduplication state of one range. Create it with NewTable or Join.
type Table struct {
	byProducer     map[storage.ProducerID]*stream
	marks          int
	replaced       int
	oldest, newest *stream
	complete       bool // see MarkComplete

	lanes     map[storage.ProducerID][]Mark
	laneMarks int
}

// stream is one producer. Its marks are of one epoch.
type stream struct {
	id           storage.ProducerID
	marks        []Mark
	replaced     []Mark // see replaced.go
	older, newer *stream
}

// NewTable returns an empty table.
func NewTable() *Table { return &Table{byProducer: map[storage.ProducerID]*stream{}} }

// MarkComplete states that the table has every producer that ever wrote to its Kafka partition, so
// that an unknown one must begin with sequence 0. An eviction ends that, and Join and Encode drop
// it.
func (t *Table) MarkComplete() { t.complete = true }

// Len is the number of marks.
func (t *Table) Len() int { return t.marks + t.laneMarks }

// All yields every mark with its producer: those of lanes, and then the others from the oldest on.
func (t *Table) All() iter.Seq2[storage.ProducerID, Mark] { return t.listMarks(false) }

// listMarks is All. withReplaced puts the replaced marks of each producer before its other marks.
func (t *Table) listMarks(withReplaced bool) iter.Seq2[storage.ProducerID, Mark] {
	return func(yield func(storage.ProducerID, Mark) bool) {
		for _, id := range t.listLanes() {
			for _, m := range t.lanes[id] {
				if !yield(id, m) {
					return
				}
			}
		}
		for s := t.oldest; s != nil; s = s.newer {
			marks := s.marks
			if withReplaced {
				marks = slices.Concat(s.replaced, marks)
			}
			for _, m := range marks {
				if !yield(s.id, m) {
					return
				}
			}
		}
	}
}

// Classify checks a batch for the table's range against its producer's marks. For a Duplicate, at
// is the original's location, and for Stale the newer batch's. A lane's Duplicate has no
// location if the lane has written a higher sequence. A batch without a producer ID is New.
func (t *Table) Classify(h *batch.Header) (v Verdict, at Location) {
	if IsLane(h.Producer) {
		return classifyLane(t.lanes[h.Producer], h)
	}
	s := t.byProducer[h.Producer]
	if s != nil && h.Kafka {
		return s.classifyKafka(h)
	}
	// A complete table proves that this Kafka producer has never written to the partition, so it
	// must start at sequence 0. If a later batch were accepted, the first could never be stored.
	if t.complete && h.Kafka && h.Pinned && h.Sequence&kafkaSequenceMask != 0 {
		return OutOfOrder, Location{}
	}
	// All marks of a producer have the same epoch, and sequences of different epochs are unrelated.
	if s == nil || h.Producer.IsZero() || s.marks[0].Epoch < h.Epoch {
		return New, Location{}
	}
	if s.marks[0].Epoch > h.Epoch {
		return Fenced, Location{}
	}
	// A batch that was split has one mark for each part. A newer sequence for any of its keys makes
	// it stale, so a match does not end the loop.
	for i := range s.marks {
		m := &s.marks[i]
		if m.Fence || !m.sharesKeysWith(h) {
			continue // the mark covers none of the batch's keys
		}
		switch {
		case m.Sequence > h.Sequence:
			return Stale, m.Location
		case m.Sequence < h.Sequence:
			// The mark belongs to an earlier batch.
		case h.FitsIn(m.Slice):
			v, at = Duplicate, m.Location
		case v == New:
			// The mark covers only some of the keys, so the other records may be missing.
			v = PartialDuplicate
		}
	}
	return v, at
}

// Record adds the stamped header of an appended batch. The mark covers only the slice that the
// batch was split for, because other parts may be missing from the range.
func (t *Table) Record(rangeID storage.RangeID, h *batch.Header) {
	if h.Kind != batch.KindData || h.Producer.IsZero() {
		return
	}
	m := Mark{Slice: h.Slice, Epoch: h.Epoch, Sequence: h.Sequence,
		Location: Location{Range: rangeID, Last: h.Base + storage.Offset(h.Records) - 1, AppendTime: h.AppendTime}}
	if h.Kafka {
		m.KafkaRecords = h.Records
	}
	t.addMark(h.Producer, m)
}

// addMark adds m as the producer's newest mark, and removes the marks that m supersedes. A mark of
// an older epoch, or a fence of the current epoch, only makes the producer the most recently
// active. Lanes have their own rules: see addLaneMark.
func (t *Table) addMark(id storage.ProducerID, m Mark) {
	if IsLane(id) {
		t.addLaneMark(id, m)
		return
	}
	s := t.byProducer[id]
	if s == nil {
		s = &stream{id: id}
		t.byProducer[id] = s
	} else {
		t.unlink(s)
	}
	t.pushNewest(s)
	if len(s.marks) > 0 {
		epoch := s.marks[0].Epoch
		isRedundantFence := m.Fence && m.Epoch == epoch
		if m.Epoch < epoch || isRedundantFence {
			return
		}
	}
	t.marks -= len(s.marks)
	// A native batch supersedes an older batch for the same keys: see Chain. A Kafka producer can
	// resend any batch of its window, so its older marks stay until dropOutsideWindow removes them.
	// An old mark also stays if m covers only a part of its slice, because it still protects the
	// rest.
	s.marks = slices.DeleteFunc(s.marks, func(old Mark) bool {
		superseded := old.Sequence == m.Sequence || (old.Sequence < m.Sequence && m.KafkaRecords == 0)
		if superseded && old.Sequence < m.Sequence && m.Slice.Covers(old.Slice) {
			t.keepReplaced(s, old)
		}
		return old.Epoch < m.Epoch || old.Fence || (m.Slice.Covers(old.Slice) && superseded)
	})
	if len(s.marks) == maxMarksPerProducer {
		s.marks = slices.Delete(s.marks, 0, 1)
	}
	s.marks = append(s.marks, m)
	if m.KafkaRecords > 0 {
		s.dropOutsideWindow()
	}
	t.marks += len(s.marks)
	t.evict(s)
}

// evict drops the least recently active producers above the capacity, except for keep.
func (t *Table) evict(keep *stream) {
	for t.Len() > Max && t.oldest != keep {
		t.marks, t.complete = t.marks-len(t.oldest.marks), false
		t.replaced -= len(t.oldest.replaced)
		delete(t.byProducer, t.oldest.id)
		t.unlink(t.oldest)
	}
}

func (t *Table) pushNewest(s *stream) {
	s.older, s.newer = t.newest, nil
	if t.newest != nil {
		t.newest.newer = s
	} else {
		t.oldest = s
	}
	t.newest = s
}

func (t *Table) unlink(s *stream) {
	if s.older != nil {
		s.older.newer = s.newer
	} else {
		t.oldest = s.newer
	}
	if s.newer != nil {
		s.newer.older = s.older
	} else {
		t.newest = s.older
	}
}

// inheritedMark is a mark that Join inherits.
type inheritedMark struct {
	id storage.ProducerID
	Mark
	order storage.Time // its append time, unless that came from a clock that was ahead
}

// orderEntries sets the order of one table's entries. A mark that is dated after the table's newest
// one precedes the correction of a clock, and must not make the later producers seem idle.
func orderEntries(entries []inheritedMark) {
	for i, e := range slices.Backward(entries) {
		entries[i].order = e.AppendTime
		if e.AppendTime > entries[len(entries)-1].AppendTime {
			entries[i].order = entries[i+1].order
		}
	}
}

// Join builds the initial table for a range with the given slice, from the tables of its parents or
// previous segment. The inputs are unchanged.
func Join(slice storage.Slice, tables ...*Table) *Table {
	var all []inheritedMark
	out := NewTable()
	for _, t := range tables {
		first := len(all)
		for id, m := range t.All() {
			// A mark for other keys says nothing about this range's batches, but its epoch still
			// fences older instances of the producer.
			m.Fence = m.Fence || !m.Slice.Overlaps(slice)
			if m.Fence || m.Slice.Covers(slice) {
				m.Slice = slice // otherwise no batch of this range could supersede it
			}
			if IsLane(id) { // even a fence shows that the lower sequences are stored
				out.addLaneMark(id, m)
			} else if !m.Fence || m.Epoch > 0 { // otherwise there is no older epoch to fence
				all = append(all, inheritedMark{id: id, Mark: m})
			}
		}
		orderEntries(all[first:])
	}
	if len(tables) > 1 { // each table is in this order already
		slices.SortStableFunc(all, func(a, b inheritedMark) int { return int(min(max(a.order-b.order, -1), 1)) })
	}
	// Idle time is measured from the newest mark and not by a clock, so that the result depends
	// only on the tables.
	newest := storage.Time(0)
	for _, e := range all {
		newest = max(newest, e.order)
	}
	for i, e := range all {
		isAmongNewest := len(all)-i <= minInheritedMarks
		isActive := newest-e.AppendTime <= idleExpiry
		if isAmongNewest || isActive {
			out.addMark(e.id, e.Mark)
		}
	}
	for _, t := range tables {
		out.inheritReplaced(t, slice, newest)
	}
	return out
}

// Halves returns the two slices into which to split a PartialDuplicate batch. Each contains some of
// its records.
func Halves(h *batch.Header) (low, high storage.Slice) {
	s := storage.Slice{}
	for s.Depth < storage.MaxDepth-1 {
		a, b := s.Halves()
		switch {
		case h.FitsIn(a):
			s = a
		case h.FitsIn(b):
			s = b
		default:
			return a, b
		}
	}
	return s.Halves()
}
