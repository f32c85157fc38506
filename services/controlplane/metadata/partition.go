package metadata

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// ValidPartitions returns storage.ErrInvalid unless a topic can have n partitions.
func ValidPartitions(n int64) error {
	if n < 0 || n > partition.Max {
		return fmt.Errorf("%d Kafka partitions: want 1 to %d, or 0 for an elastic topic: %w",
			n, partition.Max, storage.ErrInvalid)
	}
	return nil
}

// KeySlice returns the part of the keyspace that the keys of the range's records can be in.
func (r *Range) KeySlice() storage.Slice {
	if r.Partition.Pinned {
		return storage.Slice{}
	}
	return r.Slice
}

// IsPinned reports whether the active ranges are pinned: the topic is partitioned, or has not
// finished becoming elastic.
func (t *Topic) IsPinned() bool { return len(t.owners) > 0 && t.owners[0].Partition.Pinned }

// ChooseLeader returns which of the brokers that can lead is the leader of a partition: the one
// that balancing has recorded, or else the one that the hash gives.
func (t *Topic) ChooseLeader(number int32, leaders []storage.BrokerID) storage.BrokerID {
	if r := t.RangeAt(partition.PositionOf(number)); r != nil && r.Leader != 0 && slices.Contains(leaders, r.Leader) {
		return r.Leader
	}
	return placement.ChooseFirst(placement.KeyOfPartition(t.UID, number), leaders)
}

// PartitionOf returns the Kafka partition that has the records of a range, or nil if the topic is
// elastic.
func (t *Topic) PartitionOf(r *Range) *int32 {
	if t.Partitions.Count == 0 {
		return nil
	}
	return new(r.Partition.Number)
}

// IsFirstOfPartition reports whether a range begins a Kafka partition to which no producer can have
// written before: not in a deleted topic of this name, before a conversion, or before a restore.
// A staging range does not know that of the topics whose sequences it checks.
func (v *View) IsFirstOfPartition(id storage.RangeID) bool {
	t := v.st.topic(id.Topic)
	if t == nil || t.IsStaging() || t.Range(id) == nil {
		return false
	}
	reused := false // an elastic topic leaves no floor, but the nonces of any topic outlast it
	v.st.nonces.AscendGreaterOrEqual(nonceEntry{name: t.Name}, func(e nonceEntry) bool {
		reused = e.name == t.Name && e.uid != t.UID
		return e.name == t.Name && !reused
	})
	if t.Partitions.Mirror != (partition.Mirror{}) { // its producers have written to the source
		return false
	}
	return !reused && t.Range(id).Partition.Pinned && t.Range(id).Partition.Base == 0 &&
		!slices.ContainsFunc(t.ranges, func(r *Range) bool { return r.Restored || r.ID.Timeline != 0 })
}

// IsRepartitioned reports whether the topic has several partitions, and retains records from before
// it had that many.
func (t *Topic) IsRepartitioned() bool {
	return t.Partitions.Count > 1 && slices.ContainsFunc(t.ranges, func(r *Range) bool {
		return r.SealedEnd.Holds(r.FirstVisible()) && t.hasOtherLayout(r)
	})
}

// hasOtherLayout reports whether a range was made for another number of partitions than t has.
func (t *Topic) hasOtherLayout(r *Range) bool {
	if t.Partitions.Count == 0 {
		return r.Partition.Pinned
	}
	return !r.Partition.Pinned || r.Slice != partition.SliceOf(r.Partition.Number, t.Partitions.Count)
}

// PeakPartitions returns the highest number of partitions that the topic has had.
func (t *Topic) PeakPartitions() (highest int32) {
	for _, r := range t.ranges {
		if r.Partition.Pinned { // a later conversion resets Partition.Number
			highest = max(highest, int32(bits.Reverse64(uint64(r.Slice.First())))+1)
		}
	}
	return highest
}

// LastResizeSeal returns when the last segment was sealed in the ranges that were made for another
// number of partitions, or 0. That is no later than the last change of the number, and much earlier
// if the replaced range had no open segment.
func (t *Topic) LastResizeSeal() (last storage.Time) {
	for _, r := range t.ranges {
		if n := len(r.Sealed); n > 0 && r.Sealed[n-1].CreateTime != 0 && t.hasOtherLayout(r) { // not restored
			last = max(last, r.Sealed[n-1].SealTime)
		}
	}
	return last
}

// setPartitioner applies the partitioner of an update to an unpublished topic.
func (t *Topic) setPartitioner(c *UpdateTopic, level storage.Level) {
	p := &t.Partitions
	// Accepted keys stay outside their homes, so they must count as moved once the mark is cleared.
	acceptsMisfits := c.Choice == partition.Chosen && p.Misfits.Has(*c.Partitioner) &&
		level >= storage.LevelAcceptedMisfits
	if *c.Partitioner != p.Partitioner || acceptsMisfits {
		hasPlacedKeys := p.Count > 1 && t.segments > 0 && p.Choice != partition.Open
		p.PartitionerChanged = p.PartitionerChanged || hasPlacedKeys || acceptsMisfits
		p.Partitioner = *c.Partitioner
		if p.Epoch > 0 { // otherwise no partitioner has placed anything
			p.PartitionerTime = dateChange(p.PartitionerTime, c.Time)
		}
	}
	p.Choice = c.Choice
	if c.Choice == partition.Chosen { // the user has accepted where the present keys are
		p.Misfits = 0
	}
}

// dateChange returns a time after that of the previous change, whatever the proposers' clocks say.
// now is 0 below storage.LevelPartitionerChoice.
func dateChange(previous, now storage.Time) storage.Time {
	if now == 0 {
		return previous
	}
	return max(previous+1, now)
}

// Partition lists the ranges of a Kafka partition by offset. Its methods use Kafka offsets.
type Partition []*Range

// Partition returns a partition of the topic, or nil if there is no such partition. It allocates.
func (t *Topic) Partition(number int32) (p Partition) {
	if number < 0 || int(number) >= t.Partitions.Count {
		return nil
	}
	head := t.RangeAt(partition.PositionOf(number))
	if number == 0 { // it also has all ranges from before the conversion
		for _, r := range t.ranges {
			if r.Partition.Number == 0 && r != head {
				p = append(p, r)
			}
		}
		slices.SortFunc(p, func(a, b *Range) int {
			return cmp.Or(cmp.Compare(a.Partition.Base, b.Partition.Base), cmp.Compare(a.SealedEnd, b.SealedEnd))
		})
		return append(p, head)
	}
	for r := head; r.Partition.Number == number; r = t.Range(r.Parents[0].Range) {
		p = append(p, r)
		if len(r.Parents) == 0 {
			break
		}
	}
	slices.Reverse(p)
	return p
}

// Predates reports whether an offset belongs to an earlier numbering: that of a deleted topic with
// the same name, or that from before a conversion. A consumer with such an offset continues at
// Start.
func (p Partition) Predates(offset int64) bool { return offset >= 0 && offset < p[0].Partition.Base }

// Head returns the range that takes the partition's writes.
func (p Partition) Head() *Range { return p[len(p)-1] }

// Start returns the log start offset, which only retention and trims raise.
func (p Partition) Start() int64 {
	start := p[0].Partition.Base
	for _, r := range p {
		if r.FirstVisible() > 0 {
			start = r.Partition.OffsetOf(r.FirstVisible())
		}
		if r.SealedEnd.Holds(r.FirstVisible()) {
			break
		}
	}
	return start
}

// SealedEnd returns the offset after the sealed segments. Only the primary of the head's open
// segment knows of later records.
func (p Partition) SealedEnd() int64 { return p.Head().Partition.OffsetOf(p.Head().SealedEnd.Next()) }

// Locate returns the range, and the offset in it, at which a read from a Kafka offset continues. It
// skips expired offsets and those between ranges. The result can be past the end of the head.
func (p Partition) Locate(offset int64) (r *Range, at storage.Offset) {
	for _, r = range p {
		at = max(storage.Offset(max(offset, r.Partition.Base)-r.Partition.Base), r.FirstVisible())
		if r.SealedEnd.Holds(at) {
			break
		}
	}
	return r, at
}

// createPartitions gives an unpublished topic its first ranges.
func (t *Topic) createPartitions(count int) {
	t.Partitions, t.ranges = partition.Topic{Count: count, Epoch: 1}, nil
	for i := range int32(count) {
		t.ranges = append(t.ranges, &Range{
			ID: storage.RangeID{Topic: t.UID, Seq: uint32(i)}, State: RangeActive, Slice: partition.SliceOf(i, count),
			Partition: partition.Range{Pinned: true, Number: i},
		})
	}
}

// Converts reports whether the command replaces one range by one, to pin or unpin it.
func (c *ReplaceRanges) Converts() bool {
	return len(c.Ranges) == 1 && c.Partitions != nil && *c.Partitions <= 1
}

// checkPartitioning returns why the topic's partitioning forbids a replacement, or "".
func (t *Topic) checkPartitioning(c *ReplaceRanges) string {
	count, merges, allowed := t.Partitions.Count, len(c.Ranges) == 2, false
	switch {
	// A mirror can only follow its source by adding a partition, and only while it is copying.
	case t.IsMirror() && (c.Partitions == nil || int(*c.Partitions) != count+1):
		return t.ExplainReadOnly()
	case t.IsMirror() && t.ExplainNotCopying() != "":
		return t.ExplainNotCopying()
	case !t.IsMirror() && t.HasCopiedHead():
		return "the mirror is being promoted: retry when that has finished"
	// A plain split or merge needs an elastic topic. While pinned ranges remain from a conversion,
	// only merges are allowed, because those ranges can hold keys from outside their slices.
	case c.Partitions == nil && count > 0:
		return "the ranges of a partitioned topic are its Kafka partitions: `malachi topic update " + t.Name +
			" --kafka-partitions N` adds some, or makes the topic elastic if N is 0"
	case c.Partitions == nil && t.IsPinned() && !merges:
		return "the topic has not finished becoming elastic: run `malachi topic update " + t.Name +
			" --kafka-partitions 0`"
	case c.Partitions == nil:
		allowed = true
	// To become elastic, a topic merges its pinned ranges, or unpins its only range.
	case *c.Partitions == 0 && t.Transactions.Has(topicconfig.Output) && count > 0 && c.UnlessUpdatedAfter == 0:
		// A repeated publication would go to other ranges, which could not deduplicate it. The
		// holder of the topic's lock has ruled that out, and only it sets UnlessUpdatedAfter: see
		// transaction.Coordinator.WithElasticLock.
		return "transactions have written to the topic, so it cannot be made elastic"
	case *c.Partitions == 0:
		allowed = t.IsPinned() && (merges || len(t.owners) == 1)
	// To become partitioned, a topic first merges into one range, which is then pinned.
	case *c.Partitions == 1:
		allowed = !t.IsPinned() && len(t.owners) == 1
	// A partition's number determines its slice, so only one range can be split next.
	case int(*c.Partitions) == count+1:
		allowed = !merges && t.Range(c.Ranges[0]).Partition.Number == partition.NextToSplit(count)
	}
	if !allowed {
		return "the replacement does not lead to that number of partitions"
	}
	return ""
}

// placeSuccessors updates the partitioning of an unpublished topic, in which c has just added the
// ranges. It returns false if the topic has no offsets left.
func (t *Topic) placeSuccessors(c *ReplaceRanges, added []*Range) bool {
	parent := t.Range(c.Ranges[0])
	if c.Partitions != nil {
		t.Partitions.ResizeTime = dateChange(t.Partitions.ResizeTime, c.Time)
	}
	switch {
	case c.Partitions == nil || *c.Partitions == 0:
		t.Overrides = t.Overrides.AfterPartitions(t.Partitions.Count)
		t.Partitions.Count = 0
		// Until all are merged, a sibling can still hold earlier records of this range's keys.
		added[0].Partition.Pinned = parent.Partition.Pinned && added[0].Slice.Depth > 0
	case *c.Partitions == 1:
		added[0].Partition.Pinned = true
		if c.SetsDefaults {
			t.setConversionDefaults()
		}
		return t.numberHistory(added[0].ID)
	default:
		added[0].Partition = t.Partitions.Continue(parent.Partition, parent.SealedEnd)
		added[1].Partition = partition.Range{Pinned: true, Number: int32(t.Partitions.Count), Base: t.Partitions.Floor}
		added[0].Partition.Copied = parent.Partition.Copied
		added[1].Partition.Copied = parent.Partition.Copied
		t.Partitions.Count++
	}
	return true
}

// setConversionDefaults makes an unpublished topic that is about to be partitioned behave like one
// that was created so.
func (t *Topic) setConversionDefaults() {
	p := &t.Partitions
	t.Overrides = t.Overrides.AfterConversion(p.Epoch > 0)
	// No partitioner has placed a key yet. A transaction that was checked while the topic was
	// elastic could, however, publish its keys without waiting for the choice.
	if p.Epoch == 0 && p.HasDefaultPartitioner() && !t.Transactions.Has(topicconfig.Output) {
		p.Choice = partition.Open
	}
}

// numberHistory puts all ranges of an unpublished topic into partition 0. Parents come first, which
// keeps the order of each key. head must be the only active range.
func (t *Topic) numberHistory(head storage.RangeID) (ok bool) {
	var extent partition.Extent
	timelines := map[storage.Timeline]bool{}
	for _, r := range t.ranges {
		extent.Add(r.Partition, r.SealedEnd)
		timelines[r.ID.Timeline] = true
	}
	if t.Partitions, ok = t.Partitions.AfterConversion(extent, len(timelines)-1); !ok {
		return false
	}
	next, numbered := t.Partitions.Floor, map[storage.RangeID]bool{}
	var number func(storage.RangeID)
	number = func(id storage.RangeID) {
		r := t.editRange(id)
		numbered[id] = true
		for _, from := range r.Parents {
			if !numbered[from.Range] {
				number(from.Range)
			}
		}
		r.Partition.Number, r.Partition.Base = 0, next
		next += int64(r.SealedEnd)
	}
	number(head)
	return true
}
