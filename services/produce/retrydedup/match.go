package retrydedup

import (
	"cmp"
	"fmt"
	"slices"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// BySlice is the partition of a batch that was not pinned to one.
const BySlice int32 = -1

// Marks are the joined producer tables of a topic's ranges. The zero value is empty. Find is safe
// for concurrent use, but no Add may follow it.
type Marks struct {
	partitions int32
	byProducer map[storage.ProducerID][]producers.Mark
	recent     map[storage.ProducerID][]producers.Mark // only for their append times
	pinned     *pinnedCache
}

// pinnedCache has the partitions in which a producer has marks. Deriving its ID for every partition
// costs too much to repeat for each batch.
type pinnedCache struct {
	mu         sync.Mutex
	byProducer map[storage.ProducerID][]pinnedProducer
}

type pinnedProducer struct {
	id        storage.ProducerID
	partition int32
}

// NewMarks returns empty marks for a topic that never had more than this many partitions.
func NewMarks(partitions int32) Marks {
	return Marks{
		partitions, map[storage.ProducerID][]producers.Mark{}, map[storage.ProducerID][]producers.Mark{},
		&pinnedCache{byProducer: map[storage.ProducerID][]pinnedProducer{}},
	}
}

// Add includes the marks of a table that are not older than since. Several ranges can have
// inherited the same mark.
func (m Marks) Add(table *producers.Table, since storage.Time) {
	var last storage.ProducerID // the marks of a producer are adjacent
	for id, mark := range table.All() {
		if mark.AppendTime < since {
			continue
		}
		same := func(o producers.Mark) bool { return o.Location == mark.Location }
		if !mark.Fence && !slices.ContainsFunc(m.byProducer[id], same) {
			m.byProducer[id] = append(m.byProducer[id], mark)
			if id != last && mark.KafkaRecords == 0 {
				m.recent[id] = append(m.recent[id], table.ListRecent(id)...)
			}
			last = id
		}
	}
}

// IsEmpty reports whether there are no marks.
func (m Marks) IsEmpty() bool { return len(m.byProducer) == 0 }

// Part is a stored batch with records of an earlier attempt.
type Part struct {
	producers.Location
	Partition int32
	Data      []byte // Find does not set it
}

// Find returns the parts that have the producer and sequence of a batch. pinnedID returns the
// producer ID of the n-th part in a partition. Errors: storage.ErrStaleSequence and
// storage.ErrFencedProducer. With a *storage.SupersededError, the only part is the newer batch,
// which the caller must find to be durable.
func (m Marks) Find(h *batch.Header, pinnedID func(partition int32, n int) storage.ProducerID) ([]Part, error) {
	if m.IsEmpty() {
		return nil, nil
	}
	var parts []Part
	var err error
	var newer *Part
	var appended storage.Time
	find := func(id storage.ProducerID, partition int32) (found bool) {
		appended = max(appended, producers.FindAppendTime(m.recent[id], h))
		for _, mark := range m.byProducer[id] {
			switch {
			case mark.Epoch > h.Epoch:
				err = fmt.Errorf("producer epoch %d: %w", h.Epoch, storage.ErrFencedProducer)
			case mark.Epoch < h.Epoch:
			case mark.Sequence > h.Sequence: // it has replaced any mark of this batch
				newer = &Part{Location: mark.Location, Partition: partition}
			case mark.Sequence == h.Sequence:
				parts, found = append(parts, Part{Location: mark.Location, Partition: partition}), true
			}
		}
		return found
	}
	find(h.Producer, BySlice)
	for _, first := range m.listPinned(h.Producer, pinnedID) {
		for id, n := first.id, 1; find(id, first.partition); n++ {
			id = pinnedID(first.partition, n)
		}
	}
	if err == nil && newer != nil {
		err = &storage.SupersededError{AppendTime: cmp.Or(appended, newer.AppendTime)}
		return []Part{*newer}, fmt.Errorf("sequence %d: %w", h.Sequence, err)
	}
	return parts, err
}

// FindAs returns the parts that have the epoch and sequence of a batch, under another producer ID.
func (m Marks) FindAs(h *batch.Header, id storage.ProducerID) (parts []Part) {
	for _, mark := range m.byProducer[id] {
		if mark.Epoch == h.Epoch && mark.Sequence == h.Sequence {
			parts = append(parts, Part{Location: mark.Location})
		}
	}
	return parts
}

func (m Marks) cachedPinned(producer storage.ProducerID) ([]pinnedProducer, bool) {
	m.pinned.mu.Lock()
	defer m.pinned.mu.Unlock()
	found, ok := m.pinned.byProducer[producer]
	return found, ok
}

// listPinned returns the IDs of a producer's first parts that have marks.
func (m Marks) listPinned(producer storage.ProducerID, pinnedID func(int32, int) storage.ProducerID) []pinnedProducer {
	c := m.pinned
	found, ok := m.cachedPinned(producer)
	if ok {
		return found
	}
	for partition := range m.partitions {
		if id := pinnedID(partition, 0); len(m.byProducer[id]) > 0 {
			found = append(found, pinnedProducer{id, partition})
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.byProducer) >= producers.Max {
		clear(c.byProducer)
	}
	c.byProducer[producer] = found
	return found
}

// Match returns the part that holds each record of a batch, by the record's index, and whether the
// batch and the parts both have records that the other lacks. A stored record counts only once.
// named returns the partition that a record names, or nil. Errors: those of batch.Decoder.
func Match(b []byte, parts []Part, named func(i int32) *int32) (stored map[int32]int, differs bool, _ error) {
	holders, total := map[producers.Digest][]int{}, 0
	for k, p := range parts {
		digests, err := producers.DigestRecords(p.Data)
		if err != nil {
			return nil, false, err
		}
		for _, d := range digests {
			holders[d] = append(holders[d], k)
		}
		total += len(digests)
	}
	digests, err := producers.DigestRecords(b)
	stored = map[int32]int{}
	for _, namedPass := range []bool{true, false} { // an equal record must not take the place of a named one
		for i, d := range digests {
			to, left := named(int32(i)), holders[d]
			if (to != nil) != namedPass {
				continue
			}
			at := slices.IndexFunc(left, func(k int) bool { return to == nil || parts[k].Partition == *to })
			if at >= 0 {
				stored[int32(i)], left[at] = left[at], left[0]
				holders[d] = left[1:]
			}
		}
	}
	return stored, len(stored) < min(total, len(digests)), err
}
