package metadata

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// placementLag is how long writers can go on using a former number of partitions. Kafka clients
// refresh their metadata every five or ten minutes.
const placementLag storage.Time = 10 * 60 * 1e9

// LastConversionSeal returns when the last segment from before the topic's last conversion was
// sealed: 0 if there is none, and storage.Never if one is still open.
func (t *Topic) LastConversionSeal() (last storage.Time) {
	earlier := map[*Range]bool{}
	for _, r := range t.ranges {
		if r.Partition.Pinned != (t.Partitions.Count > 0) {
			t.markLineage(r, earlier)
		}
	}
	for r := range earlier {
		if r.Open != nil {
			return storage.Never
		}
		if n := len(r.Sealed); n > 0 {
			last = max(last, r.Sealed[n-1].SealTime)
		}
	}
	return last
}

// HasUndatedMoves reports whether the topic can have keys that moved below
// storage.LevelPartitionerChoice.
func (t *Topic) HasUndatedMoves() bool {
	p := t.Partitions
	return (p.ResizeTime == 0 && t.IsRepartitioned()) || (p.PartitionerTime == 0 && p.PartitionerChanged)
}

// wasConvertedEmpty reports whether the topic was elastic, and no replaced layout has had a record.
func (t *Topic) wasConvertedEmpty() bool {
	return slices.ContainsFunc(t.ranges, func(r *Range) bool { return !r.Partition.Pinned }) &&
		!slices.ContainsFunc(t.ranges, func(r *Range) bool { return r.SealedEnd.Holds(0) && t.hasOtherLayout(r) })
}

// FewestPartitions returns the lowest number of partitions that a partitioned topic has had.
func (t *Topic) FewestPartitions() (n int) {
	for _, r := range t.ranges {
		if !r.Partition.Pinned { // a conversion begins with one
			return 1
		}
		if len(r.Parents) == 0 {
			n++
		}
	}
	return max(n, 1)
}

// ListLaterHomes returns the other pinned ranges to which a key can have moved, after one of its
// records was appended to r. It returns none unless the partitions or the partitioner have changed.
// follows says whether the key's writers are known to use the topic's partitioner.
func (t *Topic) ListLaterHomes(r *Range, key []byte, appended storage.Time, follows bool) []*Range {
	p := t.Partitions
	predates := func(change storage.Time) bool { return change != 0 && appended < change+placementLag }
	isAway := p.Count > 0 && p.HomeOf(key) != r.Partition.Number
	hasOtherPartitioner := p.PartitionerChanged && (isAway || predates(p.PartitionerTime))
	hasOtherCount := t.hasOtherLayout(r) || (predates(p.ResizeTime) && !t.wasConvertedEmpty())
	// Below storage.LevelPartitionerChoice, adding a partition recorded no time, and could move a
	// key without splitting r. The key may thus have left if r is one of its former homes.
	mayHaveLeft := p.ResizeTime == 0 && follows && isAway && t.listHomes(key)[r.Partition.Number]
	if !hasOtherCount && !hasOtherPartitioner && !mayHaveLeft {
		return nil
	}
	// The key's partitions can be computed only if one partitioner has placed it, and no second
	// conversion has renumbered the ranges. Otherwise any pinned range can have the key.
	knowsHomes := p.Count > 0 && p.Epoch == 1 && !p.PartitionerChanged && follows
	homes := t.listHomes(key)
	earlier := map[*Range]bool{}
	t.markLineage(r, earlier)
	return slices.DeleteFunc(slices.Clone(t.ranges), func(other *Range) bool {
		return earlier[other] || !other.Partition.Pinned || (knowsHomes && !homes[other.Partition.Number])
	})
}

// listHomes returns the homes of a key for all numbers of partitions that the topic has had.
func (t *Topic) listHomes(key []byte) map[int32]bool {
	homes := map[int32]bool{}
	for p, fewest := t.Partitions, t.FewestPartitions(); p.Count >= fewest; p.Count-- {
		homes[p.HomeOf(key)] = true
	}
	return homes
}

// markLineage adds r, which may be nil, and its ancestors to a set.
func (t *Topic) markLineage(r *Range, set map[*Range]bool) {
	if r == nil || set[r] {
		return
	}
	set[r] = true
	for _, from := range r.Parents {
		t.markLineage(t.Range(from.Range), set)
	}
}

// BoundExpired returns a time after which no record before Start was appended. Without
// ExpiredUntil, the last such record can be any amount older.
func (r *Range) BoundExpired() storage.Time {
	if r.Start == 0 || r.ExpiredUntil != 0 {
		return r.ExpiredUntil
	}
	if next := r.SegmentAt(r.Start); next != nil {
		return cmp.Or(next.CreateTime, next.SealTime)
	}
	return storage.Never
}
