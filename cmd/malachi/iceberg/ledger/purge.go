package ledger

import (
	"cmp"
	"slices"
	"time"
)

const (
	// CatalogExpiryTime is how long a purge normally waits in Amazon's S3 Tables. That service
	// expires snapshots after five days, at a time that it chooses, and purges can be merged.
	CatalogExpiryTime = 7 * 24 * time.Hour
	// maxPurges bounds the state.
	maxPurges = 16
)

// Purge describes erasures whose rows only old snapshots hold. It needs no digests, so it is part
// of the state, and can wait for any time. It also covers the snapshots of all earlier purges.
type Purge struct {
	Count int64 `json:"count"`
	// Since is when the first of the erasures was requested.
	Since time.Time `json:"since"`
	// AwaitsCatalog means that only the catalog can expire the snapshots.
	AwaitsCatalog bool `json:"awaits_catalog,omitempty"`
	// Through is the highest sequence number of a snapshot that held the rows, or 0 if none did.
	Through int64 `json:"through,omitempty"`
	// Spared has the IDs of the snapshots of branches and tags that did not hold the rows.
	Spared []int64 `json:"spared,omitempty"`
}

// Lineage is what a purge needs to know of a snapshot.
type Lineage struct {
	ID, Sequence int64
	Parent       int64 // its ID, or 0
	// IsOnMain means that the snapshot is known to be in the history of the main branch.
	IsOnMain bool
	// Refs are the branches and tags that name the snapshot.
	Refs []string
}

// NewPurge returns the purge for the snapshots of a table, all of which were examined.
func NewPurge(snapshots []Lineage, holding map[int64]bool) (p Purge) {
	if len(holding) == 0 {
		return p
	}
	for _, s := range snapshots {
		if holding[s.ID] {
			p.Through = max(p.Through, s.Sequence)
		} else if len(s.Refs) > 0 {
			p.Spared = append(p.Spared, s.ID)
		}
	}
	return p
}

// FindHolding returns the IDs of the snapshots that can hold the erased rows (INV-I2). It includes
// the older snapshots, so that their expiry leaves no hole in the history.
func (p Purge) FindHolding(snapshots []Lineage) map[int64]bool {
	holding, isClean := map[int64]bool{}, map[int64]bool{}
	if p.Through == 0 {
		return holding
	}
	for _, id := range p.Spared {
		isClean[id] = true
	}
	parentsFirst := func(a, b Lineage) int { return cmp.Compare(a.Sequence, b.Sequence) }
	for _, s := range slices.SortedFunc(slices.Values(snapshots), parentsFirst) {
		// A branch takes the rows into its later snapshots, so being new is not enough.
		hasCleanPast := s.IsOnMain || isClean[s.Parent]
		if isClean[s.ID] || (s.Sequence > p.Through && hasCleanPast) {
			isClean[s.ID] = true
		} else {
			holding[s.ID] = true
		}
	}
	return holding
}

// Plan returns the snapshots to expire, and the branches and tags that keep the other holding ones.
func (p Purge) Plan(snapshots []Lineage) (ids []int64, blocking []string) {
	holding := p.FindHolding(snapshots)
	for _, s := range snapshots {
		switch {
		case !holding[s.ID]:
		case len(s.Refs) > 0:
			blocking = append(blocking, s.Refs...)
		default:
			ids = append(ids, s.ID)
		}
	}
	slices.Sort(blocking)
	return ids, blocking
}

// FindLastPurge returns the purge that covers all others, or one that covers no snapshot.
func (p Pending) FindLastPurge() Purge {
	if len(p.Purges) == 0 {
		return Purge{}
	}
	return p.Purges[len(p.Purges)-1]
}

// CountPurged returns how many of the first purges have no holding snapshot left. A purge covers
// the earlier ones, and can know more snapshots to be clean.
func (p Pending) CountPurged(snapshots []Lineage) int {
	n := len(p.Purges)
	for n > 0 && len(p.Purges[n-1].FindHolding(snapshots)) > 0 {
		n--
	}
	return n
}

// SpareCleanRefs returns p with the branches and tags that are known to be clean now. An expiry can
// remove the snapshots that prove it.
func (p Pending) SpareCleanRefs(snapshots []Lineage) Pending {
	p.Purges = slices.Clone(p.Purges)
	for i, purge := range p.Purges {
		holding := purge.FindHolding(snapshots)
		p.Purges[i].Spared = nil
		for _, s := range snapshots {
			if purge.Through != 0 && len(s.Refs) > 0 && !holding[s.ID] {
				p.Purges[i].Spared = append(p.Purges[i].Spared, s.ID)
			}
		}
	}
	return p
}

// limitPurges merges two purges if there are too many. The earlier one then waits for the later
// one's snapshots, so it chooses the two that are closest in time. Always merging the same purge
// would let steady erasures postpone it without end.
func limitPurges(purges []Purge) []Purge {
	if len(purges) <= maxPurges {
		return purges
	}
	distance := func(i int) time.Duration { return purges[i+1].Since.Sub(purges[i].Since) }
	closest := 0
	for i := range len(purges) - 1 {
		if distance(i) < distance(closest) {
			closest = i
		}
	}
	purges[closest+1].Count += purges[closest].Count
	purges[closest+1].Since = purges[closest].Since
	return slices.Delete(purges, closest, closest+1)
}
