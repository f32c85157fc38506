package ledger

import (
	"slices"
	"time"
)

const (
	// GatherTime is how long erase markers wait for others, because a pass reads all keys of the
	// table.
	GatherTime = 5 * time.Minute
	// LostErasures is the Kind of a Gap that counts erasures instead of records.
	LostErasures = "erasures"
)

// Pending describes the erasures that are not complete. An erasure is first listed in a file, with
// its key's digest, because old metadata would keep the digest. Once the current snapshot has none
// of its rows, it leaves the list, and becomes part of a Purge.
//
// Iceberg has no way to reference the list that outlasts other engines' commits, so an orphan
// cleanup can delete it. The list is therefore needed only briefly, and can be restored.
type Pending struct {
	// Done counts the complete erasures. They complete in the order of their requests.
	Done int64 `json:"done"`
	// Lost counts the erasures that have become a gap.
	Lost int64 `json:"lost,omitempty"`
	// Count includes the erasures of Purges.
	Count int64 `json:"count"`
	// File has the list, and is relative to the table's location. If an earlier file was deleted,
	// it has only the erasures that were requested since.
	File string `json:"file,omitempty"`
	// Since is when the first listed erasure was requested.
	Since time.Time `json:"since,omitzero"`
	// IsUrgent means that a person waits for a listed erasure.
	IsUrgent bool `json:"urgent,omitempty"`
	// Origin, if not nil, precedes the markers of the listed erasures, and follows all other
	// markers that the table has read.
	Origin *Position `json:"origin,omitempty"`
	// Purges are in the order of their requests.
	Purges []Purge `json:"purges,omitempty"`
	// Witnesses are rows of the snapshots for which Purges wait.
	Witnesses []Witness `json:"witnesses,omitempty"`
}

// Position has the values of State.Cursor and State.Rows after some commit.
type Position struct {
	Cursor string `json:"cursor"`
	Rows   int64  `json:"rows"`
}

// Total counts all erasures that were ever requested.
func (p Pending) Total() int64 { return p.Done + p.Lost + p.Count }

// CountListed returns the length of a list from which nothing is missing.
func (p Pending) CountListed() int64 {
	listed := p.Count
	for _, purge := range p.Purges {
		listed -= purge.Count
	}
	return listed
}

// IsDue reports whether there is work to do.
func (p Pending) IsDue(now time.Time) bool {
	hasGathered := p.CountListed() > 0 && (p.IsUrgent || now.Sub(p.Since).Abs() >= GatherTime)
	return hasGathered || len(p.Purges) > 0
}

// Request counts some erasures that a commit adds to the list. from is the table's position before
// that commit.
func (p *Pending) Request(erasures []Erasure, from Position) {
	if p.CountListed() == 0 {
		p.Since = erasures[0].Requested
	}
	if p.Origin == nil && hasMarkers(erasures) {
		p.Origin = &from
	}
	p.Count += int64(len(erasures))
}

// BeginPurge takes the first purge.Count erasures from the list, which leaves the rest. next is a
// position that the table had while it listed only those first erasures.
func (p *Pending) BeginPurge(purge Purge, rest []Erasure, next Position) {
	purge.Since = p.Since
	p.Purges = limitPurges(append(slices.Clone(p.Purges), purge))
	p.Origin = &next
	p.describeList(rest)
}

// Complete ends the first n purges, and returns the number of their erasures.
func (p *Pending) Complete(n int) (completed int64) {
	for _, purge := range p.Purges[:n] {
		completed += purge.Count
	}
	p.Done, p.Count, p.Purges = p.Done+completed, p.Count-completed, p.Purges[n:]
	if len(p.Purges) == 0 {
		p.Witnesses = nil
	}
	return completed
}

// RestoreErasures returns the list that replaces an incomplete one. kept is what is left of the
// list, and markers are the erasures that the topic still has between Origin and the cursor. Any
// other listed erasure becomes a gap (INV-I2).
func (s *State) RestoreErasures(kept, markers []Erasure) (list []Erasure) {
	p, isKept := &s.Erasures, map[string]bool{}
	for _, e := range kept {
		isKept[e.Marker] = true
	}
	for _, e := range markers {
		if !isKept[e.Marker] {
			e.Requested = p.Since
			list = append(list, e)
		}
	}
	list = append(list, kept...)
	s.loseErasures(p.CountListed()-int64(len(list)), p.Since)
	p.describeList(list)
	return list
}

// loseErasures turns some pending erasures into a gap. since is the time of their first request.
func (s *State) loseErasures(count int64, since time.Time) {
	s.Erasures.Count -= count
	if count > 0 {
		s.Erasures.Lost += count
		s.AddGap(Gap{Kind: LostErasures, Offsets: count, Time: since})
	}
}

// describeList follows the removal of erasures from the list.
func (p *Pending) describeList(list []Erasure) {
	if !hasMarkers(list) {
		p.Origin = nil
	}
	if len(list) == 0 {
		p.Since, p.IsUrgent = time.Time{}, false
		return
	}
	p.Since = list[0].Requested
}

func hasMarkers(erasures []Erasure) bool {
	return slices.ContainsFunc(erasures, func(e Erasure) bool { return e.Marker != "" })
}
