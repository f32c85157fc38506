package metadata

import (
	"cmp"
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
)

// placementLag is how long writers can go on using a former number of partitions. Kafka clients
// refresh their metadata every five or ten minutes.
const placementLag = storage.Time(10 * time.Minute)

// WasConverted reports whether the topic has been both elastic and partitioned.
func (t *Topic) WasConverted() bool {
	return t.Partitions.Epoch > 0 &&
		slices.ContainsFunc(t.ranges, func(r *Range) bool { return r.Partition.Pinned != (t.Partitions.Count > 0) })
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
func (t *Topic) ListLaterHomes(r *Range, key []byte, appended storage.Time) []*Range {
	p := t.Partitions
	predates := func(change storage.Time) bool { return change != 0 && appended < change+placementLag }
	isAway := p.Count > 0 && p.HomeOf(key) != r.Partition.Number
	hasOtherPartitioner := p.PartitionerChanged && (isAway || predates(p.PartitionerTime))
	if !t.hasOtherLayout(r) && !predates(p.ResizeTime) && !hasOtherPartitioner {
		return nil
	}
	// A second conversion renumbers the ranges.
	knowsHomes := p.Count > 0 && p.Epoch == 1 && !p.PartitionerChanged && !p.HasDefaultPartitioner()
	homes := map[int32]bool{}
	for fewest := t.FewestPartitions(); knowsHomes && p.Count >= fewest; p.Count-- {
		homes[p.HomeOf(key)] = true
	}
	earlier := map[*Range]bool{}
	t.markLineage(r, earlier)
	return slices.DeleteFunc(slices.Clone(t.ranges), func(other *Range) bool {
		return earlier[other] || !other.Partition.Pinned || (knowsHomes && !homes[other.Partition.Number])
	})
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

// BoundExpired returns a time after which no record before Start was appended.
func (r *Range) BoundExpired() storage.Time {
	if r.Start == 0 || r.ExpiredUntil != 0 {
		return r.ExpiredUntil
	}
	if next := r.SegmentAt(r.Start); next != nil {
		return cmp.Or(next.CreateTime, next.SealTime)
	}
	return storage.Never
}
