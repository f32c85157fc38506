package producers

import (
	"slices"

	"github.com/malachilog/malachi/storage/batch"
)

// kafkaWindow is the number of batches that a Kafka producer can have in flight, and so can resend.
const kafkaWindow = 5

// kafkaSequenceMask selects Kafka's base sequence, which wraps, from the sequence of a batch.
const kafkaSequenceMask = 1<<31 - 1

// isLater reports whether the Kafka sequence a is ahead of b, by less than half a cycle.
func isLater(a, b uint64) bool {
	ahead := (a - b) & kafkaSequenceMask
	return ahead > 0 && ahead <= kafkaSequenceMask/2
}

// classifyKafka is Classify for a batch of a known Kafka producer.
func (s *stream) classifyKafka(h *batch.Header) (Verdict, Location) {
	switch epoch := s.marks[0].Epoch; {
	case h.Epoch < epoch:
		return Fenced, Location{}
	case h.Epoch > epoch && h.Pinned && h.Sequence&kafkaSequenceMask != 0:
		// A new epoch starts at sequence 0 in each partition, so the batch follows a gap.
		return OutOfOrder, Location{}
	case h.Epoch > epoch, s.marks[0].Fence:
		// The table has no sequence of this epoch to compare with.
		return New, Location{}
	case h.Pinned:
		return s.classifyPinned(h)
	}
	return s.classifyElastic(h)
}

// classifyPinned allows no gap, because a partition receives every sequence of its producer.
func (s *stream) classifyPinned(h *batch.Header) (Verdict, Location) {
	for i := range s.marks {
		if m := &s.marks[i]; m.Sequence == h.Sequence && m.KafkaRecords == h.Records {
			return Duplicate, m.Location
		}
	}
	last := &s.marks[len(s.marks)-1]
	if (last.Sequence+uint64(last.KafkaRecords)-h.Sequence)&kafkaSequenceMask != 0 {
		return OutOfOrder, Location{}
	}
	return New, Location{}
}

// classifyElastic allows gaps, because a range receives only the batches that have its keys. It
// accepts a late batch as long as the absence of a mark proves that it is not stored.
func (s *stream) classifyElastic(h *batch.Header) (v Verdict, _ Location) {
	sharesKeys := func(m *Mark) bool { return m.sharesKeysWith(h) }
	for i := range s.marks {
		switch m := &s.marks[i]; {
		case m.Sequence != h.Sequence || !sharesKeys(m):
		case h.FitsIn(m.Slice):
			return Duplicate, m.Location
		default:
			v = PartialDuplicate
		}
	}
	// The mark of such an old batch may have been dropped, so the batch could be a duplicate.
	if v == New && isOutsideWindow(h.Sequence, s.marks, sharesKeys) {
		v = OutOfOrder
	}
	return v, Location{}
}

// isOutsideWindow reports whether the relevant marks have kafkaWindow distinct later sequences.
func isOutsideWindow(sequence uint64, marks []Mark, isRelevant func(*Mark) bool) bool {
	later := make([]uint64, 0, kafkaWindow)
	for i := 0; i < len(marks) && len(later) < kafkaWindow; i++ {
		if m := &marks[i]; isLater(m.Sequence, sequence) && isRelevant(m) && !slices.Contains(later, m.Sequence) {
			later = append(later, m.Sequence)
		}
	}
	return len(later) == kafkaWindow
}

// dropOutsideWindow removes the marks that the newest one has pushed out of the window. Only later
// marks that cover a mark's whole slice count, so that every range which inherits any of its keys
// also inherits the reason to refuse a resend.
func (s *stream) dropOutsideWindow() {
	newest := s.marks[len(s.marks)-1]
	covering := make([]Mark, 0, kafkaWindow+1)
	for _, m := range s.marks {
		if m.Slice.Covers(newest.Slice) {
			covering = append(covering, m)
		}
	}
	s.marks = slices.DeleteFunc(s.marks, func(m Mark) bool {
		return newest.Slice.Covers(m.Slice) && isLater(newest.Sequence, m.Sequence) &&
			isOutsideWindow(m.Sequence, covering, func(*Mark) bool { return true })
	})
}
