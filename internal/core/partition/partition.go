// Package partition defines how the ranges of a topic form Kafka partitions, and what the metadata
// and the manifests record about that. It does no I/O.
//
// A partition is a sequence of ranges, of which the last is active. Its offsets are those of its
// ranges plus their bases, so they ascend but need not be consecutive.
package partition

import (
	"math"
	"math/bits"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

const (
	// Max limits the partitions of a topic.
	Max = 2048
	// MaxOffset bounds the offsets that conversions and restores assign. The rest is for appends.
	MaxOffset = math.MaxInt64 / 2
	// MaxFloor bounds the offsets at which a topic starts because of its name.
	MaxFloor = MaxOffset / 4
	// Jump exceeds the offsets that a partition is assumed to use between a backup and its restore,
	// including several losses of unknown size, which take 2^40 each.
	Jump = 1 << 44
)

// Topic is the partitioning of a topic. Apart from its partitioner, it is zero unless the topic, or
// a deleted one with its name, has ever been partitioned.
type Topic struct {
	// Count is the number of partitions, or 0 if the topic is elastic.
	Count int
	// Epoch counts how often the topic has become partitioned. Each time, all its records get new
	// and higher offsets.
	Epoch uint32
	// Floor is the first offset of a new partition. It is above the offsets that a restore has
	// lost, and those of deleted topics with the same name.
	Floor int64
	// Partitioner places the keys of native writers. It stays while the topic is elastic.
	Partitioner Partitioner
	// PartitionerChanged means that an earlier partitioner can have put a key into another
	// partition.
	PartitionerChanged bool
	// Choice says how the topic has got its partitioner.
	Choice Choice
	// ResizeTime and PartitionerTime date the last changes of Count and of Partitioner, from
	// storage.LevelPartitionerChoice on. Every change raises its time, so that one which was undone
	// still shows.
	ResizeTime, PartitionerTime storage.Time
	// Mirror is set if the topic was created as a mirror.
	Mirror Mirror
	// Misfits are the partitioners that a key has contradicted since a user last named one.
	Misfits Misfits
}

// NeedsLevelChoice reports whether t has anything that storage.LevelPartitionerChoice has
// introduced. That includes mirrors.
func (t Topic) NeedsLevelChoice() bool {
	hasTimes := t.ResizeTime != 0 || t.PartitionerTime != 0
	return t.Choice != Assumed || t.Partitioner == FNV1a || hasTimes || t.Mirror != Mirror{}
}

// Layout returns t without what was only observed, for comparing where records go.
func (t Topic) Layout() Topic {
	t.Misfits = 0
	return t
}

// UsesPartitioner reports whether t needs storage.LevelPartitioners.
func (t Topic) UsesPartitioner() bool { return t.Partitioner != XXHash || t.PartitionerChanged }

// Range is the place of a range in a partition.
type Range struct {
	// Pinned means that the range can hold any key, whatever its slice is. It never changes. Pinned
	// and other ranges follow each other only through a range with the whole keyspace.
	Pinned bool
	// Copied means that the range holds records of a mirror's source, in sparse batches, and no
	// others. It never changes.
	Copied bool
	// Number is its partition, and Base is the partition's offset for the range's offset 0. They
	// apply only while the topic is partitioned.
	Number int32
	Base   int64
}

// OffsetOf converts an offset of the range to one of its partition.
func (r Range) OffsetOf(o storage.Offset) int64 { return r.Base + int64(o) }

// Continue returns the place of the range that follows r, which ends at end, in its partition.
func (t Topic) Continue(r Range, end storage.End) Range {
	if t.Count == 0 {
		return Range{Pinned: r.Pinned}
	}
	return Range{Pinned: true, Number: r.Number, Base: max(add(r.Base, uint64(end)), t.Floor)}
}

// Extent summarizes the ranges of a topic. Its values stop at MaxOffset.
type Extent struct {
	// Highest is the highest end of a range in its partition, and Length is the sum of their ends.
	Highest, Length int64
}

// Add includes a range.
func (e *Extent) Add(r Range, end storage.End) {
	e.Highest, e.Length = max(e.Highest, add(r.Base, uint64(end))), add(e.Length, uint64(end))
}

// skipLost returns an offset above those of a lost history, even if it renumbered all records.
func (e Extent) skipLost(from int64) int64 { return add(from, uint64(e.Length+Jump)) }

// AfterRestore returns t as a restore or a cluster recovery leaves it.
func (t Topic) AfterRestore(e Extent) Topic {
	if t.Epoch > 0 {
		t.Floor = e.skipLost(max(t.Floor, e.Highest))
	}
	t.Mirror = t.Mirror.Interrupt()
	return t
}

// AfterConversion returns t with one partition, which starts at Floor, unless the offsets are used
// up. restores is how often the topic was restored or recovered.
func (t Topic) AfterConversion(e Extent, restores int) (_ Topic, ok bool) {
	if t.Epoch > 0 {
		t.Floor = max(t.Floor, e.Highest) + 1
	} else {
		for range restores { // they may have lost a conversion, but could not record a floor
			t.Floor = e.skipLost(t.Floor)
		}
	}
	t.Count = 1
	t.Epoch++
	return t, add(t.Floor, uint64(e.Length)) < MaxOffset/2
}

// NextFloor returns the lowest offset that a later topic with t's name can use.
func (t Topic) NextFloor(e Extent) int64 { return max(t.Floor, e.Highest) }

// StartAt returns t with no offset below floor, and the amount to add to the base of each range.
// lowest is the lowest of those bases. If the offsets are used up, which takes about a million
// deletions of one name, t is unchanged, and the old offsets are beyond its end.
func (t Topic) StartAt(floor, lowest int64, e Extent) (_ Topic, shift int64) {
	next := t
	if t.Count > 0 {
		shift = max(floor-lowest, 0)
		next.Floor = max(add(t.Floor, uint64(shift)), floor)
	} else {
		next.Epoch, next.Floor = max(t.Epoch, 1), max(t.Floor, floor)
		if t.Epoch == 0 && e.Length > 0 { // it is restored, and may have lost a conversion
			next = next.AfterRestore(e)
		}
	}
	if floor >= MaxFloor || max(next.Floor, add(e.Highest, uint64(shift))) >= MaxOffset/2 {
		return t, 0
	}
	return next, shift
}

func add(offset int64, n uint64) int64 { return min(offset+int64(min(n, MaxOffset)), MaxOffset) }

// PositionOf returns the position that a partition always holds: its number with the bits reversed.
func PositionOf(number int32) storage.Position {
	return storage.Position(bits.Reverse64(uint64(number)))
}

// SliceOf returns the slice of a partition in a topic that has count of them.
func SliceOf(number int32, count int) storage.Slice {
	depth := bits.Len32(uint32(number))
	for int(number)+1<<depth < count {
		depth++
	}
	return storage.Slice{Prefix: uint32(PositionOf(number) >> (64 - depth)), Depth: uint8(depth)}
}

// WidestSlice returns the slice that a partition has when it is added. A batch that is pinned to it
// stays in the partition, however many are added later.
func WidestSlice(number int32) storage.Slice { return SliceOf(number, int(number)+1) }

// NextToSplit returns the partition whose upper half becomes partition count, which is not 0.
func NextToSplit(count int) int32 { return int32(count - 1<<(bits.Len(uint(count))-1)) }

// ToProto returns nil for the zero value, so that older versions can read an elastic topic.
func (t Topic) ToProto() *intrav1.TopicPartitions {
	if t == (Topic{}) {
		return nil
	}
	return &intrav1.TopicPartitions{
		Count: uint32(t.Count), Epoch: t.Epoch, Floor: t.Floor, Partitioner: uint32(t.Partitioner),
		PartitionerChanged: t.PartitionerChanged, Choice: uint32(t.Choice), Misfits: uint32(t.Misfits),
		ResizeTime: int64(t.ResizeTime), PartitionerTime: int64(t.PartitionerTime), Mirror: t.Mirror.ToProto(),
	}
}

// TopicFromProto is the inverse of Topic.ToProto.
func TopicFromProto(p *intrav1.TopicPartitions) Topic {
	return Topic{
		Count: int(p.GetCount()), Epoch: p.GetEpoch(), Floor: p.GetFloor(), Choice: Choice(p.GetChoice()),
		Partitioner: Partitioner(p.GetPartitioner()), PartitionerChanged: p.GetPartitionerChanged(),
		ResizeTime: storage.Time(p.GetResizeTime()), PartitionerTime: storage.Time(p.GetPartitionerTime()),
		Mirror: MirrorFromProto(p.GetMirror()), Misfits: Misfits(p.GetMisfits()),
	}
}

// ToProto returns nil for the zero value.
func (r Range) ToProto() *intrav1.RangePartition {
	if r == (Range{}) {
		return nil
	}
	return &intrav1.RangePartition{Pinned: r.Pinned, Number: r.Number, Base: r.Base, Copied: r.Copied}
}

// RangeFromProto is the inverse of Range.ToProto.
func RangeFromProto(p *intrav1.RangePartition) Range {
	return Range{Pinned: p.GetPinned(), Number: p.GetNumber(), Base: p.GetBase(), Copied: p.GetCopied()}
}

// Allows reports whether t is valid, and can have a range with this place and slice.
func (t Topic) Allows(r Range, slice storage.Slice, sealed bool) bool {
	switch {
	case !t.Partitioner.IsValid() || !t.Choice.IsValid() || !t.Mirror.IsValid():
		return false
	case r.Copied && t.Mirror == Mirror{}:
		return false
	case t.Epoch == 0:
		// The topic has never had partitions, so only its partitioner settings may be set.
		return t == Topic{Partitioner: t.Partitioner, Choice: t.Choice} && r == Range{}
	case t.Count > Max || min(t.Floor, r.Base, int64(r.Number)) < 0 || max(t.Floor, r.Base) >= MaxOffset:
		return false
	}
	if t.Count == 0 {
		return true // the topic is elastic again, so the range's number does not apply
	}
	if int(r.Number) >= t.Count {
		return false
	}
	// A sealed range can predate the conversion or the addition of partitions. Any other range must
	// be exactly its partition.
	return sealed || (r.Pinned && slice == SliceOf(r.Number, t.Count))
}
