package ledger

import (
	"cmp"
	"slices"
	"time"
)

const (
	// defaultMaxAge is Iceberg's.
	defaultMaxAge = 5 * 24 * time.Hour
	// keptSnapshots bounds the metadata, which each commit writes whole. It applies to the main
	// branch, unless a setting says which of its snapshots to keep.
	keptSnapshots = 100
	// queryTime is how long a snapshot is exempt from keptSnapshots after it was current, for
	// running queries.
	queryTime = 15 * time.Minute
)

// Snapshot is what the rules need of one.
type Snapshot struct {
	ID, Sequence int64
	Created      time.Time
	// Refs are the branches and tags that name the snapshot, and have not expired.
	Refs []string
}

// Retention has the settings of a table, a branch or a tag. Zero means that one is not set.
type Retention struct {
	MaxAge, MaxRefAge time.Duration
	MinCount          int
}

// Ref is a branch or a tag.
type Ref struct {
	Name   string
	IsMain bool
	// Snapshots starts with the snapshot that the ref names. A branch also has that snapshot's
	// ancestors, newest first.
	Snapshots []Snapshot
	// Retention overrides the table's.
	Retention Retention
}

// History has the snapshots of a table, and the settings that keep them.
type History struct {
	Snapshots []Snapshot
	Refs      []Ref
	Retention Retention
}

// Expiry is what a commit removes from a history.
type Expiry struct {
	Snapshots []int64
	Refs      []string
}

// HasExpired reports whether a branch or tag names a snapshot that is older than its limit.
func (h History) HasExpired(r Ref, now time.Time) bool {
	limit := cmp.Or(r.Retention.MaxRefAge, h.Retention.MaxRefAge)
	return !r.IsMain && limit > 0 && now.Sub(r.Snapshots[0].Created) > limit
}

// FindMaxAge returns how long the main branch keeps a snapshot.
func (h History) FindMaxAge() time.Duration {
	var main Ref
	if i := slices.IndexFunc(h.Refs, func(r Ref) bool { return r.IsMain }); i >= 0 {
		main = h.Refs[i]
	}
	return cmp.Or(main.Retention.MaxAge, h.Retention.MaxAge, defaultMaxAge)
}

// PlanExpiry applies the snapshot retention policy of Iceberg's specification. As in Iceberg's
// libraries, a snapshot outside all branches stays for the table's MaxAge.
func (h History) PlanExpiry(now time.Time) (e Expiry) {
	isInRef, isKept := map[int64]bool{}, map[int64]bool{}
	for _, r := range h.Refs {
		if h.HasExpired(r, now) {
			e.Refs = append(e.Refs, r.Name)
			continue
		}
		kept := h.countKept(r, now)
		for i, s := range r.Snapshots {
			isInRef[s.ID] = true
			isKept[s.ID] = isKept[s.ID] || i < kept
		}
	}
	for _, s := range h.Snapshots {
		isYoungOutsider := !isInRef[s.ID] && now.Sub(s.Created) <= cmp.Or(h.Retention.MaxAge, defaultMaxAge)
		if !isKept[s.ID] && !isYoungOutsider {
			e.Snapshots = append(e.Snapshots, s.ID)
		}
	}
	// The commit adds a snapshot, so an idle table would never come to rest.
	if len(e.Snapshots) == 1 && len(e.Refs) == 0 {
		return Expiry{}
	}
	return e
}

// countKept returns how many of its newest snapshots a branch or tag keeps.
func (h History) countKept(r Ref, now time.Time) int {
	maxAge := cmp.Or(r.Retention.MaxAge, h.Retention.MaxAge)
	minCount := cmp.Or(r.Retention.MinCount, h.Retention.MinCount)
	isCapped := r.IsMain && maxAge == 0 && minCount == 0
	for i := max(minCount, 1); i < len(r.Snapshots); i++ {
		// A snapshot's age counts from its replacement, because queries have used it until then.
		age := now.Sub(r.Snapshots[i-1].Created)
		isTooOld := age > cmp.Or(maxAge, defaultMaxAge)
		isTooMany := isCapped && i >= keptSnapshots && age > queryTime
		if isTooOld || isTooMany {
			return i
		}
	}
	return len(r.Snapshots)
}
