package ledger

import "time"

const (
	// keptSnapshots bounds the metadata, which each commit writes whole.
	keptSnapshots = 100
	// queryTime is how long a snapshot stays in any case after it was current, for running queries.
	queryTime = 15 * time.Minute
)

// Snapshot is what the rules need of one.
type Snapshot struct {
	ID, Sequence int64
	// Replaced is when an ancestor of the current snapshot ceased to be current. For any other
	// snapshot, it is the time of its creation.
	Replaced time.Time
	// Rank is 0 for the current snapshot, 1 for its parent, and so on. It is -1 for any other.
	Rank int
	// Refs are the branches and tags that name the snapshot.
	Refs []string
}

// History is a table's setting for its snapshots.
type History struct {
	MaxAge   time.Duration
	MinCount int
}

// PlanExpiry returns the snapshots that are too old or too many.
func PlanExpiry(snapshots []Snapshot, h History, now time.Time) (ids []int64) {
	for _, s := range snapshots {
		age := now.Sub(s.Replaced)
		isKept := len(s.Refs) > 0 || (s.Rank >= 0 && s.Rank < h.MinCount)
		if !isKept && (age > h.MaxAge || (s.Rank >= keptSnapshots && age > queryTime)) {
			ids = append(ids, s.ID)
		}
	}
	if len(ids) == 1 { // the commit adds a snapshot, so an idle table would never come to rest
		return nil
	}
	return ids
}
