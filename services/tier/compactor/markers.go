package compactor

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
)

// An erase marker holds its key, so a later pass removes it, even without compaction. It first
// waits for its retention and for every consumer group, because a Kafka consumer cannot be told
// that it has missed a deletion.
//
// The erasure has left no earlier value in the marker's range or an ancestor. Another partition can
// still have one, if the request failed halfway, overlapped a write, or was partly lost in a
// restore. The pass therefore searches for such values.

// minMarkerRetention limits how often markers cause a pass, which can read the whole topic. It is
// also the default.
var minMarkerRetention = time.Duration(sizes.Get("compaction.marker-seconds", 7*24*60*60)) * time.Second

// MarkerRetention returns how long an erase marker with a stored retention ages in a topic, or 0 if
// it stays.
func (s *Service) MarkerRetention(t *metadata.Topic, stored storage.Time) time.Duration {
	return markerRetention(s.topics.Policy(t), stored)
}

func markerRetention(p tiering.Policy, stored storage.Time) time.Duration {
	switch {
	case stored != 0 && stored != compaction.DefaultRetention:
		return time.Duration(stored)
	case p.TombstoneRetention.On:
		return max(minMarkerRetention, p.TombstoneRetention.Value)
	case stored == compaction.DefaultRetention && p.Resolved && !p.SetsTombstones:
		return minMarkerRetention
	}
	return 0
}

func (p *plan) isMarkerSetDue(set *compaction.MarkerSet) bool {
	hasMarker := func(r *metadata.Range) bool { return len(set.Between(r.ID, r.Start, storage.MaxOffset)) > 0 }
	if !slices.ContainsFunc(p.topic.Ranges(), hasMarker) {
		return true // retention has deleted them, so the pass only forgets the set
	}
	retention := markerRetention(p.policy, set.Retention)
	if retention == 0 {
		return false
	}
	// Consumers could not read the topic while it was lost, so a restore restarts the time.
	return p.hasElapsed(max(set.Time, p.topic.RestoreTime), retention)
}

// findDueSet returns an index, or -1. The sets of one retention are removed in their order.
func (p *plan) findDueSet() int {
	isAging := map[storage.Time]bool{}
	for i, set := range p.topic.Compaction.Markers {
		if !isAging[set.Retention] && p.isMarkerSetDue(&set) {
			return i
		}
		isAging[set.Retention] = true
	}
	return -1
}

// findDueMarkers notes the first set of markers whose time has come, and what its removal reads.
func (p *plan) findDueMarkers() {
	sets := p.topic.Compaction.Markers
	due := p.findDueSet()
	if due < 0 {
		return
	}
	p.markerSet = due
	p.markersDue = true
	for _, r := range p.ranges {
		if r.markers = sets[due].Between(r.ID, r.Start, r.SealedEnd.Next()); len(r.markers) > 0 {
			r.searchEnd = slices.Max(r.markers) + 1
			p.searchesValues = p.searchesValues || (r.Partition.Pinned && r.Slice.Depth > 0)
		}
	}
	if !p.searchesValues {
		return
	}
	// A marker precedes its request, so it hides no value of a later segment. The minimum keeps a
	// wrong clock from rolling segments forever.
	requested := min(sets[due].RequestTime, sets[due].Time)
	for _, r := range p.ranges {
		for _, seg := range r.Sealed {
			if seg.CreateTime <= requested {
				r.searchEnd = max(r.searchEnd, seg.End.Next())
			}
		}
		if r.Open != nil && r.Open.CreateTime <= requested {
			r.searchEnd = r.Open.Base + 1
		}
	}
}

// planMarkers takes the due markers, unless one of them must wait.
func (p *plan) planMarkers() {
	for _, r := range p.ranges {
		if len(r.markers) > 0 && p.hasGroupBefore(r, slices.Max(r.markers)+1) {
			if p.waiting == "" {
				p.waiting = "erase markers stay until every consumer group has committed them: delete unused groups"
			}
			return
		}
		if r.searchEnd > max(r.Start, r.horizon) {
			return
		}
	}
	p.removesMarkers = p.markersDue
	for _, r := range p.ranges {
		if len(r.markers) > 0 {
			r.repair = max(r.repair, slices.Max(r.markers)+1)
		}
	}
}

// listSparedMarkers returns the markers of a range that a later record must not supersede. With
// Kafka partitions, that record can be in another one, and a consumer that reads the marker after
// it deletes a live key (INV-F5). Such a marker is therefore spared only for a consumer group, and
// other consumers get a gap: see findGap.
func (p *plan) listSparedMarkers(r *rangePlan) []storage.Offset {
	return slices.DeleteFunc(p.topic.Compaction.ListExpiringMarkers(r.ID), func(o storage.Offset) bool {
		return p.topic.IsPinned() && !p.hasGroupBefore(r, o+1)
	})
}

// findGap returns the mark that tells consumers of a superseded record, if that is an expiring
// marker. The later record does not make them delete their copies of the erased ones.
func (p *pass) findGap(w *rangeWork, superseded storage.Offset) compaction.Mark {
	if !w.hasMarkerBetween(superseded, superseded+1) || p.topics.CachedState().Level < storage.LevelErasureScans {
		return compaction.Mark{}
	}
	erasedBy := cmp.Or(p.plan.topic.Compaction.FindMarkerPass(w.ID, superseded), p.number)
	return compaction.Mark{Before: superseded + 1, Pass: erasedBy}
}

// joinGaps returns a mark that covers two others.
func joinGaps(a, b compaction.Mark) compaction.Mark {
	return compaction.Mark{Before: max(a.Before, b.Before), Pass: max(a.Pass, b.Pass)}
}

func (w *rangeWork) hasMarkerBetween(from, to storage.Offset) bool {
	i, _ := slices.BinarySearch(w.expiring, from)
	return i < len(w.expiring) && w.expiring[i] < to
}

// location identifies a record of a topic.
type location struct {
	in     storage.RangeID
	offset storage.Offset
}

// expireMarkers adds the planned markers to the rules. It returns metadata.FinishPass.KeptMarkers.
func (p *pass) expireMarkers(ctx context.Context, work map[storage.RangeID]*rangeWork) (kept []uint64, err error) {
	var hiding map[location]bool
	if p.plan.searchesValues {
		if hiding, err = p.findHidingMarkers(ctx); err != nil {
			return nil, err
		}
	}
	for _, r := range p.plan.ranges {
		isHiding := func(o storage.Offset) bool { return hiding[location{r.ID, o}] }
		work[r.ID].rules.RemoveMarkers(slices.DeleteFunc(slices.Clone(r.markers), isHiding))
	}
	for _, e := range p.plan.topic.Compaction.Erasures {
		if hiding[location{e.Range(p.plan.topic.UID), e.Marker}] {
			kept = append(kept, e.ID)
		}
	}
	return kept, nil
}

// findHidingMarkers returns the planned markers whose keys have a value in another range. Keeping
// them reveals no key that the topic would not hold anyway.
func (p *pass) findHidingMarkers(ctx context.Context) (map[location]bool, error) {
	defer p.doneBytes.Store(p.doneBytes.Load()) // the total leaves these reads out
	byKey := map[compaction.KeyDigest][]location{}
	for _, r := range p.plan.ranges {
		if len(r.markers) == 0 {
			continue
		}
		if err := p.visitRecords(ctx, r, r.markers[0], slices.Max(r.markers)+1, func(rec *batch.Record) {
			if _, isPlanned := slices.BinarySearch(r.markers, p.decoder.Offset()); isPlanned {
				key := compaction.DigestOf(rec.Key)
				byKey[key] = append(byKey[key], location{r.ID, p.decoder.Offset()})
			}
		}); err != nil {
			return nil, err
		}
	}
	hiding := map[location]bool{}
	for _, r := range p.plan.ranges {
		if len(byKey) == 0 || r.searchEnd <= r.Start {
			continue
		}
		if err := p.visitRecords(ctx, r, r.Start, r.searchEnd, func(rec *batch.Record) {
			if rec.Key == nil || rec.Tombstone {
				return
			}
			for _, at := range byKey[compaction.DigestOf(rec.Key)] {
				if at.in != r.ID { // in its own range, the value was written after the erasure
					hiding[at] = true
				}
			}
		}); err != nil {
			return nil, err
		}
	}
	return hiding, nil
}

// visitRecords visits all records of the segments that have an offset in [from, to).
func (p *pass) visitRecords(
	ctx context.Context, r *rangePlan, from, to storage.Offset, visit func(*batch.Record),
) error {
	return p.eachSegment(ctx, r.Range, from, to, nil, func(seg object) error {
		return p.readRecords(ctx, seg, func(_ *batch.Header, rec *batch.Record) error {
			visit(rec)
			return nil
		})
	})
}
