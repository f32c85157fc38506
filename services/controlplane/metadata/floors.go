package metadata

import (
	"encoding/binary"
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// Kafka clients identify a record by topic name, partition and offset. A deleted topic therefore
// leaves a floor under its name, and the offsets of every later topic of that name start there
// (INV-W1). Floors are kept forever, because a client can store an offset anywhere.

// maxChosenFloor keeps the floor of a name, which outlasts its topic, far from partition.MaxFloor.
const maxChosenFloor = 1<<53 - 1

// floorEntry identifies a name by its hash, to stay small. Names with one hash share the highest
// floor, which is safe.
type floorEntry struct {
	hash  uint64
	floor int64
}

// floorOf includes the draining topics of the name. Their floors are not stored yet, because they
// fall to the exact end when the last open segment is sealed.
func (s *state) floorOf(name string) int64 {
	floor := s.storedFloorOf(name)
	for uid, d := range s.listDrains(name) {
		if t := s.topic(uid); d.IsRunning() && t.Partitions.Epoch > 0 {
			floor = max(floor, s.computeFloor(t, false))
		}
	}
	return floor
}

func (s *state) storedFloorOf(name string) int64 {
	e, _ := s.floors.Get(floorEntry{hash: HashName(name)})
	return e.floor
}

// leaveFloor records the floor of a topic that is being deleted.
func (s *state) leaveFloor(t *Topic, lostHistory bool) {
	if s.level < storage.LevelOffsetFloors || t.Partitions.Epoch == 0 { // Kafka clients have never read it
		return
	}
	floor := s.computeFloor(t, lostHistory)
	if old := s.storedFloorOf(t.Name); floor > old || (floor > 0 && old >= partition.MaxFloor) {
		s.floors.ReplaceOrInsert(floorEntry{HashName(t.Name), floor})
	}
}

// computeFloor returns the lowest offset that the next topic with t's name can use.
func (s *state) computeFloor(t *Topic, lostHistory bool) int64 {
	used, extent := t.Partitions, t.measureExtent()
	// The source of a mirror can have given out later offsets, and a consumer can have kept one. A
	// mirror without any offset leaves no floor, so that a new copy needs no ReuseOffsets.
	mayTrailSource := s.level >= storage.LevelDrains && used.Mirror.IsReadOnly() && extent.Highest > 0
	if lostHistory || mayTrailSource {
		used = used.AfterRestore(extent)
	}
	return used.NextFloor(extent)
}

// measureExtent includes the offsets that the open segments may have used.
func (t *Topic) measureExtent() (e partition.Extent) {
	for _, r := range t.ranges {
		end := r.SealedEnd
		if r.Open != nil {
			end += lostOffsetGap
		}
		e.Add(r.Partition, end)
	}
	return e
}

// startAtFloor raises the offsets of an unpublished topic, which is taking its name, to the floor
// of that name, or to minFloor. The offsets of its restored Kafka groups move with the records.
func (s *state) startAtFloor(t *Topic, minFloor int64) {
	floor := max(s.floorOf(t.Name), minFloor)
	if floor == 0 {
		return
	}
	lowest := int64(partition.MaxOffset)
	for _, r := range t.ranges {
		lowest = min(lowest, r.Partition.Base)
	}
	extent := t.measureExtent()
	// Clients know the records of a restored topic by the offsets that they had in its source. If
	// the records must move, they move past all those offsets, so that none gets a second record.
	if s.level >= storage.LevelDisjointShifts && t.Partitions.Count > 0 && lowest < floor {
		floor = max(floor, t.Partitions.NextFloor(extent))
	}
	var shift int64
	if t.Partitions, shift = t.Partitions.StartAt(floor, lowest, extent); shift == 0 {
		return
	}
	t.ranges = slices.Clone(t.ranges)
	for i, r := range t.ranges {
		moved := *r
		moved.Partition.Base += shift
		t.ranges[i] = &moved
	}
	t.owners = ownersOf(t.ranges)
	var groups []groupEntry
	s.eachGroup(t.UID, "", func(e groupEntry) bool {
		groups = append(groups, e)
		return true
	})
	for _, e := range groups {
		moved := *e.group
		moved.Offsets = slices.Clone(moved.Offsets)
		for i, o := range moved.Offsets {
			if o.Next >= 0 && o.Next < partition.MaxOffset {
				moved.Offsets[i].Next += shift
			}
		}
		e.group = &moved
		s.storeGroup(e)
	}
}

// copyFloors adds the floors of the names that another state owns to it.
func (s *state) copyFloors(to *state) {
	s.floors.Ascend(func(e floorEntry) bool {
		old, _ := to.floors.Get(e)
		if e.floor > old.floor && slices.ContainsFunc(to.arcs, func(a Arc) bool { return a.Holds(e.hash) }) {
			to.floors.ReplaceOrInsert(e)
		}
		return true
	})
}

const floorBytes, floorsPerFrame = 16, 16 << 10

func (w *frameWriter) writeFloors(st *state) {
	var frame []byte
	st.floors.Ascend(func(e floorEntry) bool {
		frame = binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(frame, e.hash), uint64(e.floor))
		if len(frame) == floorsPerFrame*floorBytes {
			w.writeRaw(frameFloors, frame)
			frame = frame[:0]
		}
		return w.err == nil
	})
	if len(frame) > 0 {
		w.writeRaw(frameFloors, frame)
	}
}

func (r *frameReader) readFloors(st *state) error {
	for {
		if kind, err := r.peek(); err != nil || kind != frameFloors {
			return err
		}
		r.have = false // consumes the frame that peek has read
		if len(r.buf)%floorBytes != 0 {
			return corrupt("malformed frame of offset floors")
		}
		for b := range slices.Chunk(r.buf, floorBytes) {
			e := floorEntry{binary.LittleEndian.Uint64(b), int64(binary.LittleEndian.Uint64(b[8:]))}
			_, isDuplicate := st.floors.ReplaceOrInsert(e)
			if isDuplicate || e.floor <= 0 || e.floor > partition.MaxOffset {
				return corrupt("offset floor")
			}
		}
	}
}
