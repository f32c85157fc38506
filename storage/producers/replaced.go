package producers

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// A pipelining producer can resend a batch whose mark a newer batch has replaced. A table keeps
// such marks only to report their append times. They decide no verdict, and evict no producer.

const (
	// replacedPerProducer is enough for the eight batches that an SDK has in flight.
	replacedPerProducer = 7
	// maxReplaced limits the replaced marks of a table.
	maxReplaced = 4096
	// replacedExpiry is the age at which Join drops them, to keep the snapshots of a quiet topic
	// small.
	replacedExpiry = storage.Time(600e9)
)

// ListRecent returns a copy of a producer's marks, including the replaced marks.
func (t *Table) ListRecent(id storage.ProducerID) []Mark {
	if s := t.byProducer[id]; s != nil {
		return slices.Concat(s.replaced, s.marks)
	}
	return nil
}

// FindAppendTime returns the latest append time among the marks of a batch, or 0 if it has none.
func FindAppendTime(marks []Mark, h *batch.Header) (at storage.Time) {
	for i := range marks {
		if m := &marks[i]; m.Epoch == h.Epoch && m.Sequence == h.Sequence {
			at = max(at, m.AppendTime)
		}
	}
	return at
}

// keepReplaced keeps the latest mark of each of a producer's highest sequences.
func (t *Table) keepReplaced(s *stream, m Mark) {
	if m.Fence || m.Epoch > 0 || m.KafkaRecords > 0 { // a Chain orders none of these
		return
	}
	i, found := slices.BinarySearchFunc(s.replaced, m, func(a, b Mark) int {
		return cmp.Compare(a.Sequence, b.Sequence)
	})
	if found {
		if m.AppendTime > s.replaced[i].AppendTime {
			s.replaced[i] = m
		}
		return
	}
	s.replaced = slices.Insert(s.replaced, i, m)
	if len(s.replaced) > replacedPerProducer {
		s.replaced = slices.Delete(s.replaced, 0, 1)
	} else if t.replaced++; t.replaced > maxReplaced {
		t.shrinkReplaced()
	}
}

// shrinkReplaced frees a quarter of the room, from the least recently active producers.
func (t *Table) shrinkReplaced() {
	for s := t.oldest; t.replaced > maxReplaced/4*3; s = s.newer {
		t.replaced -= len(s.replaced)
		s.replaced = nil
	}
}

// inheritReplaced adds the replaced marks of another table that concern a slice.
func (t *Table) inheritReplaced(from *Table, slice storage.Slice, now storage.Time) {
	for old := from.oldest; old != nil; old = old.newer {
		for _, m := range old.replaced {
			if m.Slice.Covers(slice) {
				m.Slice = slice // like the mark that replaced it, which must do so again in Read
			}
			if s := t.byProducer[old.id]; s != nil && slice.Covers(m.Slice) && now-m.AppendTime <= replacedExpiry {
				t.keepReplaced(s, m)
			}
		}
	}
}
