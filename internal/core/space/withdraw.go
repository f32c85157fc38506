package space

import "github.com/malachilog/malachi/storage"

// Withdrawal describes a replica of a sealed segment that has some records, and that its broker has
// no room to complete or rebuild. If the broker leaves the replica set, it deletes those records.
type Withdrawal struct {
	// End is the end of the segment.
	End storage.End
	// Held is the end of the replica's records. It is End for a corrupt replica, because any of its
	// batches may be intact.
	Held storage.End
	// Quorum is the segment's write quorum, and Wanted its target number of replicas.
	Quorum, Wanted int
	// Others holds the verified end of each other replica that has responded.
	Others []storage.End
}

// IsSafe reports whether the broker may leave the replica set: another replica is complete
// (INV-R1), and the deleted records remain on as many brokers as an acknowledgement requires.
//
// Other partial replicas count for the records that they hold. Otherwise two full brokers would
// wait for each other, and the segment would never appear under-replicated.
func (w Withdrawal) IsSafe() bool {
	needed := min(w.Quorum, w.Wanted)
	if w.Held >= w.End {
		// If the quorum is all replicas, the corruption has already broken it, and only a
		// replacement can restore it.
		needed = min(needed, w.Wanted-1)
	}
	hasComplete, holders := false, 0
	for _, end := range w.Others {
		hasComplete = hasComplete || end >= w.End
		if end >= w.Held {
			holders++
		}
	}
	return hasComplete && holders >= needed
}
