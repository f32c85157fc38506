package tiering

import (
	"time"

	"github.com/malachilog/malachi/storage"
)

const (
	// maxExpiryPeriod is the longest segment age to which the backup interval applies.
	maxExpiryPeriod = time.Hour
	// foldDelay is the number of segment ages in which a crowded topic folds an evicted segment.
	foldDelay = 5
	// spareEntries covers a range's open segment, the segment that spans the end of its local
	// retention, and an expiry that crosses the end of a page.
	spareEntries = 3
)

// Budget describes what takes the metadata entries of a topic.
type Budget struct {
	Policy Policy
	// KeepSmall and SegmentMaxAge are as in Input.
	KeepSmall     int
	SegmentMaxAge time.Duration
	// DeleteGrace is how long an expired entry stays.
	DeleteGrace time.Duration
	// Ranges counts the ranges with segments, and Written those that get more.
	Ranges, Written int
	// Folded counts the unexpired folded entries.
	Folded int
}

// findLocalAge returns how long small segments stay local, unless they expire first.
func (b Budget) findLocalAge() time.Duration {
	if b.Policy.LocalAge.On {
		return b.Policy.LocalAge.Value
	}
	return time.Duration(b.KeepSmall) * b.SegmentMaxAge
}

// findExpiryPeriod returns how often the topic expires segments by age, or 0 if each expires on its
// own. Each expiry cuts an entry off a folded entry, which then stays for DeleteGrace. A period
// saves nothing if the segments expire before they are folded.
func (b Budget) findExpiryPeriod() time.Duration {
	age := b.Policy.RetentionAge
	if !b.Policy.Tiering || !age.On || b.SegmentMaxAge > maxExpiryPeriod {
		return 0
	}
	if age.Value-b.findLocalAge() < foldDelay*b.SegmentMaxAge {
		return 0
	}
	return b.SegmentMaxAge
}

// FindShortestInterval returns the shortest backup interval at which the entries of a topic last
// for its local retention (INV-T30). The result is at most SegmentMaxAge.
func (b Budget) FindShortestInterval() time.Duration {
	if b.Written == 0 || b.SegmentMaxAge <= 0 {
		return 0
	}
	entries := (countAllowedEntries(b.Ranges, b.SegmentMaxAge)-b.Folded)/b.Written - spareEntries
	local, period := b.findLocalAge(), b.findExpiryPeriod()
	if b.Policy.RetentionAge.On {
		local = min(local, b.Policy.RetentionAge.Value)
	}
	var expired time.Duration // how long each expired segment has an entry of its own
	switch {
	case b.Policy.RetentionBytes.On, b.Policy.RetentionAge.On && period == 0:
		expired = b.DeleteGrace
	case period > 0:
		entries -= int(b.DeleteGrace/period) + 1
	}
	perRange := time.Duration(max(entries, 1))
	return min(min(local/perRange, b.SegmentMaxAge)+expired/perRange, b.SegmentMaxAge)
}

// findAgeStart returns the time from which a segment's age counts towards its retention. Rounding
// up never expires a segment early, and keeps the order of all segments.
func (p *planner) findAgeStart(s *Segment) storage.Time {
	b := Budget{Policy: p.in.Policy, KeepSmall: p.in.KeepSmall, SegmentMaxAge: p.in.SegmentMaxAge}
	start, period := s.retentionStart(), storage.Time(b.findExpiryPeriod())
	if period <= 0 {
		return start
	}
	return start.Add((period - start%period) % period)
}
