package producers

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// A lane is the producer that publishes transactions, one after the other. It sends a sequence only
// after all lower ones are stored, so a table keeps the highest one and its slices. A publication
// can be repeated at any time, so a table does not forget lanes (INV-X2).

const (
	// Lanes is the number of lanes in a generation.
	Lanes = 1024
	// MaxGeneration is the highest generation.
	MaxGeneration = 1<<48 - 1
	// maxLaneMarks is the part of Max that lanes can take.
	maxLaneMarks = Max / 2
	// lanePrefix is long enough that no random producer ID has it.
	lanePrefix = "\xffMLANE\x00\x01"
)

// LaneID returns the producer ID of a lane.
func LaneID(generation uint64, lane uint16) (id storage.ProducerID) {
	copy(id[:], lanePrefix)
	binary.BigEndian.PutUint64(id[len(lanePrefix):], generation<<16|uint64(lane))
	return id
}

// IsLane reports whether an ID is reserved for lanes.
func IsLane(id storage.ProducerID) bool { return string(id[:len(lanePrefix)]) == lanePrefix }

// classifyLane is Classify for a batch of a lane. It ignores the epoch. A batch with a lower
// sequence than the lane's marks is known to be durable, and is reported without a location.
func classifyLane(marks []Mark, h *batch.Header) (v Verdict, _ Location) {
	for i := range marks {
		switch m := &marks[i]; {
		case m.Sequence > h.Sequence:
			// The lane sent m only after all of its lower sequences were stored, in every range.
			return Duplicate, Location{}
		case m.Sequence < h.Sequence || m.Fence || !m.sharesKeysWith(h):
			// This mark says nothing about the batch.
		case h.FitsIn(m.Slice):
			return Duplicate, m.Location
		default:
			v = PartialDuplicate
		}
	}
	return v, Location{}
}

// addLaneMark keeps a fence only while no slice has its sequence.
func (t *Table) addLaneMark(id storage.ProducerID, m Mark) {
	marks := t.lanes[id]
	if len(marks) > 0 && (marks[0].Sequence > m.Sequence || (marks[0].Sequence == m.Sequence && m.Fence)) {
		return
	}
	t.setLane(id, append(slices.DeleteFunc(marks, func(o Mark) bool {
		return o.Sequence < m.Sequence || o.Fence || m.Slice.Covers(o.Slice)
	}), m))
	if t.laneMarks > maxLaneMarks {
		t.shrinkLanes()
	}
	t.evict(nil)
}

func (t *Table) setLane(id storage.ProducerID, marks []Mark) {
	if t.lanes == nil {
		t.lanes = map[storage.ProducerID][]Mark{}
	}
	t.laneMarks += len(marks) - len(t.lanes[id])
	t.lanes[id] = marks
	if len(marks) == 0 {
		delete(t.lanes, id)
	}
}

// shrinkLanes frees a quarter of the room. It drops the least recently used lanes of many
// generations, which only cluster recoveries begin. It then replaces the slices of such lanes by a
// fence, so a publication that was interrupted during many merges can repeat one round.
func (t *Table) shrinkLanes() {
	ids := t.listLanes()
	slices.SortStableFunc(ids, func(a, b storage.ProducerID) int {
		x, y := t.lanes[a], t.lanes[b]
		return cmp.Compare(x[len(x)-1].AppendTime, y[len(y)-1].AppendTime)
	})
	for _, id := range ids {
		switch marks := t.lanes[id]; {
		case t.laneMarks <= maxLaneMarks/4*3:
			return
		case len(t.lanes) > maxLaneMarks/2:
			t.setLane(id, nil)
		case len(marks) > 1:
			fence := marks[len(marks)-1]
			fence.Fence = true
			t.setLane(id, []Mark{fence})
		}
	}
}

func (t *Table) listLanes() []storage.ProducerID {
	return slices.SortedFunc(maps.Keys(t.lanes), func(a, b storage.ProducerID) int { return bytes.Compare(a[:], b[:]) })
}
