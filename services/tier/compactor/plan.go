package compactor

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// A pass starts by itself once a topic has as many new bytes as compacted ones, so it writes about
// two bytes per appended byte at most. Small topics also wait for minDirtyBytes or maxDirtyAge.
const (
	maxDirtyAge = 24 * time.Hour
	minInterval = 10 * time.Minute
)

// minDirtyBytes is the amount of new data from which its age does not matter for a pass.
var minDirtyBytes = sizes.Get[uint64]("compaction.dirty-bytes", 16<<20)

// movedRetention is the least tombstone retention where keys have moved, because each purge then
// reads the whole topic. It applies to shadow tombstones even if the others are permanent, because
// a Kafka consumer can read one after the next value of its key.
const movedRetention = 24 * time.Hour

// planInput is what a plan is made from.
type planInput struct {
	topic  *metadata.Topic
	policy tiering.Policy
	now    storage.Time
	minAge time.Duration
	groups []manifest.GroupPosition

	scanBytes uint64 // see Config
}

// plan is the work that is due on a topic. Making it does no I/O.
type plan struct {
	planInput
	ranges []*rangePlan // ancestors first
	byID   map[storage.RangeID]*rangePlan
	// resized holds the Branch.Conversions during which the number of partitions has changed.
	resized map[int]bool

	compacts bool                 // a pass should scan the dirty records
	erasures []compaction.Erasure // the pending ones that a pass can apply
	roll     []*metadata.Range    // active ranges that need one more sealed segment first
	waiting  string               // why some requested work cannot start

	markersDue     bool // a set of erase markers has had its retention
	removesMarkers bool // and a pass can remove it
	searchesValues bool // it may hide values in other partitions
	markerSet      int  // its index

	cleanBytes, dirtyBytes uint64
	oldestDirty            storage.Time
	// next is the earliest time at which the same input could give another plan.
	next storage.Time
}

// rangePlan is the part of a plan for one range.
type rangePlan struct {
	*metadata.Range
	branch compaction.Branch
	wanted storage.Offset // the records before it must not wait for minAge
	// The maximum compaction lag wants the records from firstOverdue to overdue compacted. Both are
	// 0 if there are none.
	firstOverdue, overdue storage.Offset
	// horizon is the end of the segments that a pass may read and replace. It is 0 unless all
	// ancestors are whole: sealed, and with the horizon at their end.
	horizon                  storage.Offset
	hasWholeAncestors, whole bool
	// scanEnd is the horizon for compaction, which an erasure ignores. It is lower if the range is
	// lagging: it or an ancestor has a dirty segment that is younger than the compaction lag.
	scanEnd storage.Offset
	lagging bool
	purge   storage.Offset // tombstones before it are due for removal
	// repair is the end of the segments that hold erased records, or have an outdated object.
	repair storage.Offset
	// markers are the due erase markers. Removing the topic's set reads the range up to searchEnd.
	markers   []storage.Offset
	searchEnd storage.Offset
}

func makePlan(in planInput) *plan {
	p := &plan{
		planInput: in, byID: map[storage.RangeID]*rangePlan{}, resized: map[int]bool{},
		oldestDirty: in.now, next: storage.Never,
	}
	// If the key map fills up, the ranges that have waited longest have had their turn.
	for _, r := range slices.SortedStableFunc(slices.Values(in.topic.Ranges()), func(a, b *metadata.Range) int {
		return cmp.Compare(dirtySince(a), dirtySince(b))
	}) {
		p.addRange(r)
	}
	p.findDueMarkers()
	p.findOverdue()
	p.markWanted()
	for _, r := range p.ranges {
		// A range is scanned only after all of its ancestors. Otherwise a pass could count a
		// tombstone as applied while an ancestor still has the value that it deletes.
		if !slices.ContainsFunc(r.Parents, func(from metadata.Parent) bool { return !p.byID[from.Range].whole }) {
			p.findHorizon(r)
			p.findScanEnd(r)
		}
	}
	p.planErasures()
	if in.policy.Compaction {
		p.planCompaction()
	}
	p.planMarkers()
	return p
}

func dirtySince(r *metadata.Range) storage.Time {
	if seg := r.SegmentAt(r.FirstDirty()); seg != nil {
		return seg.SealTime
	}
	return 0
}

func (p *plan) addRange(r *metadata.Range) {
	if p.byID[r.ID] != nil {
		return
	}
	branch := compaction.Branch{Slice: r.Slice, Copied: r.Partition.Copied}
	for _, from := range r.Parents {
		p.addRange(p.topic.Range(from.Range))
		parent := p.byID[from.Range]
		branch.Conversions = parent.branch.Conversions
		if parent.Partition.Pinned != r.Partition.Pinned {
			branch.Conversions++
		} else if r.Partition.Pinned && r.Slice != parent.Slice {
			p.resized[branch.Conversions] = true
		}
	}
	p.byID[r.ID] = &rangePlan{Range: r, branch: branch}
	p.ranges = append(p.ranges, p.byID[r.ID])
}

// locate returns the range of an erasure and the offset after its marker, as far as a restore has
// kept the range.
func (p *plan) locate(e *compaction.Erasure) (*rangePlan, storage.Offset) {
	r, end := p.byID[e.Range(p.topic.UID)], e.Marker+1
	if e.IsAtEnd {
		end = e.Marker
	}
	if r.State == metadata.RangeSealed {
		end = min(end, r.SealedEnd.Next())
	}
	return r, end
}

// findOverdue applies the maximum compaction lag. The policy seals a segment within the first half
// of it, so the segment is due when the second half has passed too.
func (p *plan) findOverdue() {
	lag := p.topic.Overrides.Declared.MaxCompactionLag()
	if lag == 0 || !p.policy.Compaction {
		return
	}
	for _, r := range p.ranges {
		for _, seg := range r.Sealed {
			// A pass can itself cause a segment with only a producer table. If that became due, an
			// idle topic would be rewritten forever.
			hasDirtyRecords := seg.End.Holds(r.FirstDirty()) && seg.CountWithData() > 0 && !seg.HasOnlyControls()
			if hasDirtyRecords && p.hasElapsed(seg.SealTime, lag/2) {
				if r.overdue == 0 {
					r.firstOverdue = seg.Base
				}
				r.overdue = seg.End.Next()
			}
		}
	}
}

// markWanted sets how far each range is needed by a request, an erasure or the maximum compaction
// lag. It visits children first, because a needed range also needs all of its ancestors.
func (p *plan) markWanted() {
	needed := map[*rangePlan]bool{}
	for _, e := range p.topic.Compaction.Pending() {
		r, end := p.locate(&e)
		r.wanted, needed[r] = max(r.wanted, end), true
	}
	for _, r := range slices.Backward(p.ranges) {
		if p.policy.Compaction && r.Compaction.Wanted > r.FirstDirty() {
			r.wanted, needed[r] = max(r.wanted, r.Compaction.Wanted), true
		}
		if r.overdue > 0 {
			r.wanted, needed[r] = max(r.wanted, r.overdue), true
		}
		if r.searchEnd > r.Start {
			r.wanted, needed[r] = max(r.wanted, r.searchEnd), true
		}
		if r.wanted > r.SealedEnd.Next() {
			p.addRolls(r.Range)
		}
		for _, from := range r.Parents {
			if parent := p.byID[from.Range]; needed[r] {
				parent.wanted, needed[parent] = from.End.Next(), true
			}
		}
	}
}

func (p *plan) addRolls(ranges ...*metadata.Range) {
	p.waiting = "open segments are being sealed"
	for _, r := range ranges {
		if !slices.Contains(p.roll, r) {
			p.roll = append(p.roll, r)
		}
	}
}

// findHorizon moves the range's horizon up to the first segment that a pass may not replace.
func (p *plan) findHorizon(r *rangePlan) {
	r.horizon, r.hasWholeAncestors = r.Start, true
	for i, seg := range r.Sealed {
		switch {
		case seg.DeleteTime() != 0:
			continue
		case seg.Outdated() && seg.LocalWanted == 0: // compacted or restored, so no replica uploads it
			r.repair = seg.End.Next()
		case seg.Compacted() == nil && seg.CountWithData() > 0 && !p.mayReplace(r, i):
			return
		}
		r.horizon = seg.End.Next()
	}
	r.whole = r.State == metadata.RangeSealed
}

// findScanEnd applies the compaction lag, as of the time until which the policy is known. Records
// that a pass does not scan neither supersede others nor are superseded.
func (p *plan) findScanEnd(r *rangePlan) {
	r.scanEnd = r.horizon
	lag := p.topic.Overrides.Declared.CompactionLag()
	if (lag == 0 && p.policy.KnownUntil == 0) || !p.policy.Compaction {
		return
	}
	end := r.FirstDirty()
	r.lagging = slices.ContainsFunc(r.Parents, func(from metadata.Parent) bool { return p.byID[from.Range].lagging })
	for _, seg := range r.Sealed {
		if !r.lagging && seg.End.Holds(end) {
			// An operator who requests a pass confirms the settings.
			isRequested := seg.Base < r.Compaction.Wanted
			r.lagging = !p.hasElapsed(seg.SealTime, lag) || (!isRequested && !p.isKnownAfter(seg.SealTime, lag))
			if !r.lagging {
				end = seg.End.Next()
			}
		}
	}
	r.scanEnd = min(r.horizon, end)
	if r.lagging && r.Compaction.Wanted > end {
		p.waiting = "some records are younger than the topic's " + override.NameCompactionLag
	}
}

// mayReplace reports whether a pass may read and replace the entry r.Sealed[i], which has data. If
// not, it notes what the plan waits for, or which ranges must be rolled.
func (p *plan) mayReplace(r *rangePlan, i int) bool {
	seg := r.Sealed[i]
	isWanted := seg.Base < r.wanted
	// Only uploaded records may supersede others. Otherwise a restore would have neither a key's
	// old value nor its new value.
	if seg.Location() == nil || seg.Outdated() {
		if isWanted {
			p.waiting = fmt.Sprintf("segment %s is not uploaded yet: see `malachi tiering status`", seg.ID)
		}
		return false
	}
	// A compacted segment has no producer table. The table is no longer needed once its producers
	// have expired, but the lanes of transactions never expire. No primary loads the table of a
	// restored segment.
	isOld := p.hasElapsed(seg.SealTime, p.minAge)
	hasOnlyExpiredProducers := isOld && !p.topic.Transactions.Has(topicconfig.Output)
	isRestored := seg.CreateTime == 0
	if hasOnlyExpiredProducers || isRestored {
		return true
	}
	// A young segment waits for minAge, unless a request needs it or a pass has already scanned it.
	if !isOld && !isWanted && seg.Base >= r.Compaction.Clean {
		return false
	}
	// Heirs are the active ranges that would still load their producer table from this segment.
	// Without the table they would store a retry twice, so each needs a later segment first.
	tableUsers := p.topic.FindProducerTableUsers(r.Range, r.Sealed[i+1:])
	// If the segment has only the producer table, a roll would just add another such segment.
	isIdle := seg.HasOnlyControls() && r.State != metadata.RangeSealed
	isWorthRolling := isWanted || (isOld && p.policy.Compaction && !isIdle)
	if len(tableUsers) > 0 && isWorthRolling {
		p.addRolls(tableUsers...)
	}
	return len(tableUsers) == 0
}

// hasElapsed reports whether d has passed since a time. If not, it lowers p.next to the end of d,
// so a call schedules another plan. Call it only where its result can change the plan.
func (p *plan) hasElapsed(since storage.Time, d time.Duration) bool {
	end := since.Add(storage.Time(d))
	if end > p.now {
		p.next = min(p.next, end)
	}
	return end <= p.now
}

// isKnownAfter reports whether the policy is known until d after a time. If not, it schedules
// another plan, like hasElapsed.
func (p *plan) isKnownAfter(since storage.Time, d time.Duration) bool {
	isKnown := p.policy.IsKnownAt(since.Add(storage.Time(d)))
	if !isKnown {
		p.next = min(p.next, p.now.Add(storage.Time(tiering.KnownInterval)))
	}
	return isKnown
}

// planErasures takes the pending erasures, up to the first one that must wait.
func (p *plan) planErasures() {
	pending := p.topic.Compaction.Pending()
	ready := slices.IndexFunc(pending, func(e compaction.Erasure) bool {
		r, end := p.locate(&e)
		return !r.whole && (!r.hasWholeAncestors || r.horizon < end)
	})
	if ready < 0 {
		ready = len(pending)
	}
	p.erasures = p.topic.Compaction.SelectSearched(ready)
	for _, e := range p.erasures {
		r, end := p.locate(&e)
		r.repair = max(r.repair, end)
		p.repairAncestors(r, e.Key.Position, map[*rangePlan]bool{})
	}
}

// repairAncestors marks the ancestors of a range that can hold a key.
func (p *plan) repairAncestors(r *rangePlan, key storage.Position, seen map[*rangePlan]bool) {
	for _, from := range r.Parents {
		if parent := p.byID[from.Range]; !seen[parent] && parent.KeySlice().Holds(key) {
			seen[parent], parent.repair = true, from.End.Next()
			p.repairAncestors(parent, key, seen)
		}
	}
}

// planCompaction decides whether a pass scans the dirty records, which no pass has compacted yet,
// and which tombstones it removes.
func (p *plan) planCompaction() {
	isRequested, isOverdue := false, false
	for _, r := range p.ranges {
		from := r.FirstDirty()
		p.cleanBytes += r.CountBytes(r.Start, from)
		if from < r.scanEnd {
			p.dirtyBytes += r.CountBytes(from, r.scanEnd)
			p.oldestDirty = min(p.oldestDirty, dirtySince(r.Range))
			isRequested = isRequested || from < r.Compaction.Wanted
			// A pass that cannot scan the overdue records yet would only delay, by minInterval, the
			// pass that can.
			canScanOverdue := r.overdue > 0 && r.firstOverdue < r.scanEnd
			isOverdue = isOverdue || canScanOverdue
		}
		if p.mayPurgeTombstones(r) {
			r.purge = r.Compaction.Aging.Before
		}
	}
	// A request ignores the interval between passes, but starts a pass only once none of the
	// requested work is blocked.
	canServeRequest := isRequested && p.waiting == ""
	isDueAutomatically := p.isWorthCompacting() || isOverdue
	p.compacts = canServeRequest || (isDueAutomatically && p.mayStartAgain())
	p.delayMovedPurges()
}

// isWorthCompacting reports whether the dirty records justify rewriting the clean ones.
func (p *plan) isWorthCompacting() bool {
	if p.dirtyBytes == 0 || p.dirtyBytes < p.cleanBytes {
		return false
	}
	return p.dirtyBytes >= minDirtyBytes || p.hasElapsed(p.oldestDirty, maxDirtyAge)
}

// mayPurgeTombstones reports whether a pass may remove the aging tombstones of a range. An earlier
// pass has removed the values that they delete, and their retention counts from that pass.
func (p *plan) mayPurgeTombstones(r *rangePlan) bool {
	aging, retention := r.Compaction.Aging, p.policy.TombstoneRetention
	if p.mayHaveMovedKeys(r) && (!retention.On || retention.Value < movedRetention) {
		retention = tiering.Max(movedRetention)
	}
	hasAgingTombstones := aging.Before > r.Start
	canRewriteCleanSegments := r.FirstDirty() <= r.horizon
	if !retention.On || !hasAgingTombstones || !canRewriteCleanSegments {
		return false
	}
	// A group that missed a tombstone would keep the deleted key, and get no gap (INV-K3).
	return p.hasElapsed(aging.Time, retention.Value) && p.isKnownAfter(aging.Time, retention.Value) &&
		!p.hasGroupBefore(r, aging.Before)
}

// mayStartAgain limits how often passes start automatically, unless they have a backlog.
func (p *plan) mayStartAgain() bool {
	last := p.topic.Compaction.FinishTime
	return p.hasElapsed(last, minInterval) || last > p.now || p.dirtyBytes >= p.scanLimit()
}

// scanFactor keeps the cost of reading and writing the compacted segments again, in each pass of a
// backlog, to a small share of the scan.
const scanFactor = 20

// scanLimit returns the bytes after which a pass stops scanning. A backlog thus takes several
// passes, and a restart repeats only the scan of one.
func (p *plan) scanLimit() uint64 { return max(p.scanBytes, scanFactor*p.cleanBytes) }

// delayMovedPurges keeps the tombstones of moved keys until a pass has scanned all older segments.
// Those have the values that findValued must see, and the tombstone that removes the value which a
// shadow tombstone hides. Open ones are rolled, because segment_max_age can be a year, and
// does not apply to an empty segment.
func (p *plan) delayMovedPurges() {
	var oldest *rangePlan // of the ranges with a dirty segment
	since, needed := storage.Time(math.MaxInt64), storage.Time(math.MinInt64)
	for _, r := range p.ranges {
		if seg := r.SegmentAt(r.FirstDirty()); seg != nil && seg.CreateTime < since {
			oldest, since = r, seg.CreateTime
		}
	}
	for _, r := range p.ranges {
		if r.purge > 0 && p.mayHaveMovedKeys(r) && since <= r.Compaction.Aging.Time {
			r.purge, p.compacts = 0, p.compacts || oldest.FirstDirty() < oldest.scanEnd
			needed = max(needed, r.Compaction.Aging.Time)
		}
	}
	for _, r := range p.ranges {
		if r.Open != nil && r.Open.CreateTime <= needed {
			p.addRolls(r.Range)
		}
	}
}

// mayHaveMovedKeys reports whether a key of r can have an older value in another partition. No pass
// removes that value, so a read by key would return it once the key's tombstone is gone.
func (p *plan) mayHaveMovedKeys(r *rangePlan) bool {
	// The range of a topic's only partition precedes all later partitions, unless it was copied.
	hasUnorderedPeers := r.Slice.Depth > 0 || r.Partition.Copied
	isRehashed := r.Partition.Pinned && p.topic.Partitions.PartitionerChanged
	return hasUnorderedPeers && (p.resized[r.branch.Conversions] || isRehashed)
}

// hasGroupBefore reports whether a consumer group has yet to commit an offset. Unlike a cursor, its
// position cannot tell whether it has missed a tombstone.
func (p *plan) hasGroupBefore(r *rangePlan, o storage.Offset) bool {
	return slices.ContainsFunc(p.groups, func(g manifest.GroupPosition) bool {
		if len(g.Offsets) > 0 {
			from, _ := p.topic.FindUncommitted(r.Range, g.Offsets)
			return from < o
		}
		return g.Frontier.Bound(frontier.Position{Range: r.ID, Slice: r.Slice}, metadata.Lineage{Topic: p.topic}) < o
	})
}

// isDue reports whether a pass has anything to do.
func (p *plan) isDue() bool {
	return p.compacts || len(p.erasures) > 0 || p.removesMarkers ||
		slices.ContainsFunc(p.ranges, func(r *rangePlan) bool { return r.purge > 0 || r.repair > 0 })
}
