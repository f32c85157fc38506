package ledger

import (
	"encoding/base64"
	"maps"
	"slices"
	"time"
)

const (
	// GatherTime is how long erase markers wait for others, because a pass reads all keys of the
	// table.
	GatherTime = 5 * time.Minute
	// LostErasures is the Kind of a Gap that counts erasures instead of records.
	LostErasures = "erasures"
	// maxPlaces bounds the state, to about 100 KB. Further markers cannot be restored, and so do not
	// wait for others.
	maxPlaces = 4096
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
	// IsUrgent means that the listed erasures do not wait for others.
	IsUrgent bool `json:"urgent,omitempty"`
	// Origin, if not nil, is a cursor that precedes the markers of the listed erasures, and follows
	// all other markers that the table has read.
	Origin *string `json:"origin,omitempty"`
	// Places has Erasure.Before of the listed markers, by nameMarker. A second read of the topic
	// could not tell it: ranges are read in no fixed order, compaction removes records, and append
	// times depend on the brokers' clocks.
	Places map[string]int64 `json:"places,omitempty"`
	// Purges are in the order of their requests.
	Purges []Purge `json:"purges,omitempty"`
	// Witnesses are rows of the snapshots for which Purges wait.
	Witnesses []Witness `json:"witnesses,omitempty"`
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

// Request counts some erasures that a commit adds to the list. from is the table's cursor before
// that commit.
func (p *Pending) Request(erasures []Erasure, from string) {
	if p.CountListed() == 0 {
		p.Since = erasures[0].Requested
	}
	if p.Origin == nil && hasMarkers(erasures) {
		p.Origin = &from
	}
	p.Count += int64(len(erasures))
	p.addPlaces(erasures)
}

// addPlaces makes a new map, because copies of the state share the old one.
func (p *Pending) addPlaces(erasures []Erasure) {
	if !hasMarkers(erasures) {
		return
	}
	places := map[string]int64{}
	maps.Copy(places, p.Places)
	for _, e := range erasures {
		switch {
		case e.Marker == "":
		case len(places) < maxPlaces:
			places[nameMarker(e.Marker)] = e.Before
		default:
			p.IsUrgent = true
		}
	}
	p.Places = places
}

// nameMarker shortens an ID, which can also contain a hash of the key.
func nameMarker(id string) string {
	const bytes = 9
	return base64.StdEncoding.EncodeToString(DigestOf([]byte(id))[:bytes])
}

// BeginPurge takes the first purge.Count erasures from the list, which leaves the rest. next is a
// cursor that the table had while it listed only those first erasures.
func (p *Pending) BeginPurge(purge Purge, rest []Erasure, next string) {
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
// other listed erasure, and a marker without a place, becomes a gap (INV-I2).
func (s *State) RestoreErasures(kept, markers []Erasure) (list []Erasure) {
	p, isKept := &s.Erasures, map[string]bool{}
	for _, e := range kept {
		isKept[e.Marker] = true
	}
	for _, e := range markers {
		if before, hasPlace := p.Places[nameMarker(e.Marker)]; hasPlace && !isKept[e.Marker] {
			e.Before, e.Requested = before, p.Since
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
	p.Places = nil
	p.addPlaces(list)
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
