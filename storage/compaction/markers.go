package compaction

import (
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

const (
	// MaxMarkers limits the expiring markers of a topic. Further ones are kept.
	MaxMarkers = 1 << 16
	// MaxMarkerSets allows, for each retention, one set that ages and one that grows. Frequent
	// erasures therefore cost one more pass per retention period, and a marker stays for up to two
	// periods.
	MaxMarkerSets = 2
	// MaxRetentions limits the different values of Erasure.MarkerRetention that a topic has in use.
	MaxRetentions = 16
)

// DefaultRetention is the Erasure.MarkerRetention of a request that names none, from
// feature level 23. Such a marker follows the topic's settings, and expires after a week
// if they say nothing about tombstones. The value is a week and a nanosecond, so that it differs
// from a requested week, and an older version takes it for one.
const DefaultRetention storage.Time = 7*24*60*60*1e9 + 1

// MarkerState says what becomes of an erasure's marker. The numbers are stored.
type MarkerState uint32

// All states but MarkerKept need storage.LevelExpiringMarkers.
const (
	MarkerKept MarkerState = iota // like any other tombstone
	MarkerNone                    // the erasure ends at a batch without a key
	MarkerExpiring
	MarkerRemoved
)

// MarkerSet holds markers that expire together. It names each one, because the marker of a failed
// or lost request can lie between them, and still has values to delete. It is immutable.
type MarkerSet struct {
	// Through is the ID of its last erasure, and RequestTime the latest of its requests.
	Through     uint64
	RequestTime storage.Time
	// The erased records were gone when Pass finished, at Time.
	Pass   uint32
	Time   storage.Time
	Ranges []RangeMarkers
	// Retention is the MarkerRetention of all its erasures.
	Retention storage.Time
}

// RangeMarkers is the part of a MarkerSet in one range.
type RangeMarkers struct {
	Timeline storage.Timeline
	RangeSeq uint32
	Offsets  []storage.Offset // ascending
}

func (s *MarkerSet) findRange(timeline storage.Timeline, seq uint32) int {
	return slices.IndexFunc(s.Ranges, func(m RangeMarkers) bool { return m.Timeline == timeline && m.RangeSeq == seq })
}

// Between returns the ascending offsets of a range's markers in [from, to). They must not be
// modified.
func (s *MarkerSet) Between(r storage.RangeID, from, to storage.Offset) []storage.Offset {
	i := s.findRange(r.Timeline, r.Seq)
	if i < 0 {
		return nil
	}
	all := s.Ranges[i].Offsets
	end, _ := slices.BinarySearch(all, to)
	first, _ := slices.BinarySearch(all[:end], from)
	return all[first:end]
}

// CountMarkers returns the number of markers in all sets.
func (t *Topic) CountMarkers() (n int) {
	for _, s := range t.Markers {
		for _, r := range s.Ranges {
			n += len(r.Offsets)
		}
	}
	return n
}

// NeedsLevelMarkers reports whether t has any state of storage.LevelExpiringMarkers.
func (t *Topic) NeedsLevelMarkers() bool {
	return len(t.Markers) > 0 ||
		slices.ContainsFunc(t.Erasures, func(e Erasure) bool { return e.MarkerState != MarkerKept })
}

// FindMarkerSet returns the set that has an erasure's marker, or nil.
func (t *Topic) FindMarkerSet(e *Erasure) *MarkerSet {
	for i, s := range t.Markers {
		if e.MarkerState == MarkerExpiring && e.MarkerRetention == s.Retention && e.ID <= s.Through {
			return &t.Markers[i]
		}
	}
	return nil
}

// FindMarkerPass returns the pass that has removed the records before an expiring marker, or 0 if
// they are still there.
func (t *Topic) FindMarkerPass(r storage.RangeID, marker storage.Offset) uint32 {
	for i := range t.Markers {
		if len(t.Markers[i].Between(r, marker, marker+1)) > 0 {
			return t.Markers[i].Pass
		}
	}
	return 0
}

// HasRoomFor reports whether a new erasure with a marker retention stays within MaxRetentions.
func (t *Topic) HasRoomFor(retention storage.Time) bool {
	used := map[storage.Time]bool{retention: true}
	for _, s := range t.Markers {
		used[s.Retention] = true
	}
	for _, e := range t.Pending() {
		used[e.MarkerRetention] = true
	}
	delete(used, 0)
	return len(used) <= MaxRetentions
}

// WithMarkers returns t with the markers of some erasures that its last pass has applied.
func (t *Topic) WithMarkers(expiring []Erasure) Topic {
	byRetention := map[storage.Time][]Erasure{}
	for _, e := range expiring {
		byRetention[e.MarkerRetention] = append(byRetention[e.MarkerRetention], e)
	}
	next := *t
	next.Markers = slices.Clone(t.Markers)
	for _, retention := range slices.Sorted(maps.Keys(byRetention)) {
		next.addMarkers(next.openMarkerSet(retention), byRetention[retention])
	}
	return next
}

// openMarkerSet returns the set of an unpublished topic that takes new markers with a retention.
func (t *Topic) openMarkerSet(retention storage.Time) *MarkerSet {
	count := 0
	for i := range t.Markers {
		if t.Markers[i].Retention == retention {
			count++
		}
		if count == MaxMarkerSets {
			return &t.Markers[i]
		}
	}
	t.Markers = append(t.Markers, MarkerSet{Retention: retention})
	return &t.Markers[len(t.Markers)-1]
}

// addMarkers adds to a set of an unpublished topic.
func (t *Topic) addMarkers(s *MarkerSet, expiring []Erasure) {
	s.Pass, s.Time = t.Finished, max(s.Time, t.FinishTime)
	s.Ranges = slices.Clone(s.Ranges)
	for i := range s.Ranges {
		s.Ranges[i].Offsets = slices.Clone(s.Ranges[i].Offsets)
	}
	for _, e := range expiring {
		s.Through, s.RequestTime = e.ID, max(s.RequestTime, e.RequestTime)
		i := s.findRange(e.Timeline, e.RangeSeq)
		if i < 0 {
			i = len(s.Ranges)
			s.Ranges = append(s.Ranges, RangeMarkers{Timeline: e.Timeline, RangeSeq: e.RangeSeq})
		}
		at, _ := slices.BinarySearch(s.Ranges[i].Offsets, e.Marker)
		s.Ranges[i].Offsets = slices.Insert(s.Ranges[i].Offsets, at, e.Marker)
	}
}

// WithoutMarkers returns t without the set at an index, which a pass has removed, except for the
// markers of the erasures with some IDs.
func (t *Topic) WithoutMarkers(set int, kept []uint64) Topic {
	next := *t
	next.Markers = slices.Concat(t.Markers[:set], t.Markers[set+1:])
	next.Erasures = slices.Clone(t.Erasures)
	for i := range next.Erasures {
		switch e := &next.Erasures[i]; {
		case t.FindMarkerSet(e) != &t.Markers[set]:
		case slices.Contains(kept, e.ID):
			e.MarkerState = MarkerKept
		default:
			e.MarkerState = MarkerRemoved
		}
	}
	return next
}

// ListMarkers returns the offsets in [from, to) of a range at which the metadata knows an erase
// marker. It forgets a marker that does not expire after RememberedErasures later erasures.
func (t *Topic) ListMarkers(r storage.RangeID, from, to storage.Offset) []storage.Offset {
	return t.listMarkers(r, from, to, func(s MarkerState) bool { return s != MarkerNone })
}

// ListExpiringMarkers returns the ascending offsets of a range's markers that wait for their
// retention.
func (t *Topic) ListExpiringMarkers(r storage.RangeID) []storage.Offset {
	return t.listMarkers(r, 0, storage.MaxOffset, func(s MarkerState) bool { return s == MarkerExpiring })
}

func (t *Topic) listMarkers(
	r storage.RangeID, from, to storage.Offset, isWanted func(MarkerState) bool,
) (offsets []storage.Offset) {
	for i := range t.Erasures {
		e := &t.Erasures[i]
		if from <= e.Marker && e.Marker < to && e.Range(r.Topic) == r && isWanted(e.MarkerState) {
			offsets = append(offsets, e.Marker)
		}
	}
	for i := range t.Markers {
		offsets = append(offsets, t.Markers[i].Between(r, from, to)...)
	}
	slices.Sort(offsets)
	return slices.Compact(offsets)
}
