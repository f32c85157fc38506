package tiering

import (
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
)

// Limit is an optional policy limit. The zero value is off, which differs from a limit of zero.
type Limit[T ~int64 | ~uint64] struct {
	On    bool
	Value T
}

// Max is a limit that is on.
func Max[T ~int64 | ~uint64](v T) Limit[T] { return Limit[T]{true, v} }

// Policy holds a topic's resolved tiering and retention settings.
type Policy struct {
	// Resolved is false if the policy is unknown, which suspends all policy-driven actions.
	Resolved bool
	// Tiering uploads sealed segments once they are Delay old.
	Tiering bool
	Delay   time.Duration
	// RetentionAge counts from a segment's seal or restore. RetentionBytes counts each sealed
	// segment once, in any tier. See also RestoreGrace.
	RetentionAge   Limit[time.Duration]
	RetentionBytes Limit[uint64]
	// LocalAge and LocalBytes limit local retention of uploaded segments. Bytes are counted for one
	// replica.
	LocalAge   Limit[time.Duration]
	LocalBytes Limit[uint64]
	// ProducerExpiry is how long the newest sealed segment of a range stays local: its producers'
	// sequences are read from it.
	ProducerExpiry time.Duration
	// Compaction keeps only the last record of each key, and TombstoneRetention limits how long it
	// keeps a tombstone.
	Compaction         bool
	TombstoneRetention Limit[time.Duration]
	// SetsTombstones means that TombstoneRetention was chosen, even if it is off.
	SetsTombstones bool
	// KnownUntil, if not 0, is when the settings were last known to keep enough, as those of a
	// mirror are. Only what was due then may be removed.
	KnownUntil storage.Time
	// Bucket and StorageClass select the upload destination. The plan does not depend on them.
	Bucket, StorageClass string
}

// KnownInterval is how often a plan that waits for a later Policy.KnownUntil is made again. Nothing
// announces that time.
const KnownInterval = 30 * time.Second

// IsKnownAt reports whether the settings may remove what became due at a time.
func (p *Policy) IsKnownAt(due storage.Time) bool { return p.KnownUntil == 0 || due <= p.KnownUntil }

// Segment is the planner's view of a segment.
type Segment struct {
	Seq       uint32
	Base      storage.Offset
	End       storage.End // unset while open
	Open      bool
	Abandoned bool
	Bytes     uint64 // what counts towards a size limit: data and footer
	DataBytes uint64
	SealTime  storage.Time
	Restored  storage.Time // restore time, or 0
	Tiered    bool         // its object is recorded
	Local     int          // target number of local replicas
	Replicas  int          // current number of local replicas on all brokers
	// Pinned is set while a read or upload uses a local replica.
	Pinned bool
	// Deleted is set if the segment is before the range's start offset.
	Deleted bool
	Folded  Folded // zero for a single segment
	// HasLanes means that the next segment of a range loads its lanes from this one, which then
	// keeps a local replica. If it has nothing else, OnlyLanes keeps it from expiring, which would
	// only replace it by another such segment.
	HasLanes, OnlyLanes bool
	// SealedByAge is set if the maximum age or the backup interval has ended the segment.
	SealedByAge bool
}

// RestoreGrace suspends the size limit of a restored topic, so that the operator can inspect its
// restored segments. They use no local disk space. The grace ends early if the newer segments alone
// exceed the limit, because none of them may expire before the restored ones.
const RestoreGrace = 24 * time.Hour

// retentionStart returns the restore time or seal time, so that old restored data does not expire
// immediately.
func (s *Segment) retentionStart() storage.Time {
	if s.Restored > 0 {
		return s.Restored
	}
	return s.SealTime
}

// hasLiveData reports whether the segment is sealed, non-empty and not deleted.
func (s *Segment) hasLiveData() bool {
	return !s.Open && !s.Abandoned && !s.Deleted && s.End > storage.EndBefore(s.Base)
}

// Range is a range with its segments by seq; at most the last one is open.
type Range struct {
	ID        storage.RangeID
	Start     storage.Offset
	Segments  []Segment
	Partition int32 // matters only with Input.PartitionBytes
}

// Kind is the type of an action.
type Kind uint8

// The kinds of actions.
const (
	Upload  Kind = iota + 1 // upload Segment
	Evict                   // reduce Segment to Local replicas
	Advance                 // move Range's start offset to Start
)

// Action is one step of a plan. Actions are in priority order, oldest segment first.
type Action struct {
	Kind    Kind
	Segment storage.SegmentID
	Local   int
	Range   storage.RangeID
	Start   storage.Offset
	// LastResort marks the eviction of a segment that producer deduplication still needs. A new
	// primary then reads it from the bucket, so an outage of the bucket can delay writes.
	LastResort bool
}

// Input is what a plan is made from.
type Input struct {
	Now storage.Time
	// ClockTrusted is false while the clock disagrees with others': then nothing is deleted or
	// expired by time or by size.
	ClockTrusted bool
	Policy       Policy
	// PartitionBytes is what the size limit leaves to each partition at least.
	PartitionBytes uint64
	// BytesToFree is the disk space to free by evicting uploaded segments, oldest first, regardless
	// of local retention and ClockTrusted. It overrides ProducerExpiry if nothing else is left.
	BytesToFree uint64
	Ranges      []Range
	// ReadPage returns the segments of a folded entry, or nil if they are unavailable. It is called
	// only if some, but not all, of them may expire. Without them, nothing that depends on them
	// expires. It may be nil.
	ReadPage func(storage.SegmentID) []Segment
	// MaxPages, if not 0, limits the pages that expiry by age holds in memory. The next plan
	// continues with the other ranges.
	MaxPages int
	// KeepSmall, if not 0, enables evictions for folding: of small segments behind this many newer
	// ones in their range unless the policy has a local retention, and see EvictAbove.
	KeepSmall int
	// SegmentMaxAge, if not 0, makes the segments that the backup interval has cut from one period
	// of this length count as one for KeepSmall. In a long history, they also expire together.
	SegmentMaxAge time.Duration
	// OmitReasons omits Plan.Reasons, which dominates the cost for large topics.
	OmitReasons bool
}

// Plan lists the due actions and explains why other segments are waiting.
type Plan struct {
	Actions []Action
	// Reasons holds human-readable reasons for the segments that remain.
	Reasons map[storage.SegmentID]string
	// Expired totals the segments with data that each Advance action expires.
	Expired map[storage.RangeID]Total
	// Next is the earliest time at which the same input could give other actions, or storage.Never.
	Next storage.Time
}

// Total is a number of segments and their data bytes.
type Total struct {
	Segments int
	Bytes    uint64
}

// segmentRef is a segment in its range.
type segmentRef struct {
	r int // index of the range
	s *Segment
}

// NewPlan computes the plan deterministically.
func NewPlan(in Input) Plan {
	in.Ranges = slices.Clone(in.Ranges) // for expandFront
	p := planner{
		in: in, reasons: map[storage.SegmentID]string{}, last: make([]*Segment, len(in.Ranges)), next: storage.Never,
	}
	for i := range in.Ranges {
		for k := range in.Ranges[i].Segments {
			if s := &in.Ranges[i].Segments[k]; s.hasLiveData() {
				p.live = append(p.live, segmentRef{i, s})
				p.last[i] = s
			}
		}
	}
	slices.SortStableFunc(p.live, func(a, b segmentRef) int { return p.compareAge(a, b) })
	p.discountNewBytes()
	p.planExpiry()
	p.planUploads()
	p.planEvictions()
	return Plan{p.out, p.reasons, p.totals, p.next}
}

type planner struct {
	in             Input
	live           []segmentRef // sealed, oldest first
	last           []*Segment   // the newest sealed one of each range
	expired        map[storage.SegmentID]bool
	totals         map[storage.RangeID]Total
	foldCandidates map[*Segment]bool
	pages          int // read so far
	next           storage.Time
	out            []Action
	reasons        map[storage.SegmentID]string
}

func (p *planner) segmentID(l segmentRef) storage.SegmentID {
	return storage.SegmentID{Range: p.in.Ranges[l.r].ID, Seq: l.s.Seq}
}

func (p *planner) setReason(id storage.SegmentID, reason string) {
	if !p.in.OmitReasons {
		p.reasons[id] = reason
	}
}

// compareAge is a total order by retention start, seal time, range and seq.
func (p *planner) compareAge(a, b segmentRef) int {
	switch {
	case a.s.retentionStart() != b.s.retentionStart():
		return cmp(a.s.retentionStart() < b.s.retentionStart())
	case a.s.SealTime != b.s.SealTime:
		return cmp(a.s.SealTime < b.s.SealTime)
	case a.r != b.r:
		return cmp(a.r < b.r)
	}
	return cmp(a.s.Seq < b.s.Seq)
}

func cmp(less bool) int {
	if less {
		return -1
	}
	return 1
}

// hasElapsed reports whether t is at least d in the past. Every comparison with the clock must use
// it, so that Plan.Next is complete.
func (p *planner) hasElapsed(t storage.Time, d time.Duration) bool {
	end := t.Add(storage.Time(max(d, 0)))
	if end > p.in.Now {
		p.next = min(p.next, end)
	}
	return end <= p.in.Now
}

// inRestoreGrace reports whether a segment was restored less than RestoreGrace ago.
func (p *planner) inRestoreGrace(s *Segment) bool {
	return s.Restored > 0 && !p.hasElapsed(s.Restored, RestoreGrace)
}

// isKnownAt is Policy.IsKnownAt, and keeps Plan.Next complete.
func (p *planner) isKnownAt(due storage.Time) bool {
	isKnown := p.in.Policy.IsKnownAt(due)
	if !isKnown {
		p.next = min(p.next, p.in.Now.Add(storage.Time(KnownInterval)))
	}
	return isKnown
}

// discountNewBytes keeps the segments after Policy.KnownUntil from displacing older ones.
func (p *planner) discountNewBytes() {
	limit := &p.in.Policy.RetentionBytes
	if !limit.On {
		return
	}
	for _, l := range p.live {
		if !p.isKnownAt(max(l.s.SealTime, l.s.Folded.NewestSeal)) {
			limit.Value += min(l.s.Bytes, math.MaxUint64-limit.Value)
		}
	}
}

// planExpiry advances range start offsets over a prefix of whole sealed segments, never over an
// open one (INV-T5).
//
// The size limit applies to the whole topic, so segments expire oldest first across all ranges.
// Each iteration takes the oldest segment at the front of any range, and either expires it, ends
// the expiry of its range, or replaces a folded entry by its segments.
func (p *planner) planExpiry() {
	p.expired = map[storage.SegmentID]bool{}
	policy := p.in.Policy
	// Expiry cannot be undone, so it needs a known policy and a trusted clock (INV-T5, INV-T12).
	if !policy.Resolved || !p.in.ClockTrusted {
		return
	}
	if !policy.RetentionAge.On && !policy.RetentionBytes.On {
		return
	}
	totalBytes, bytesOutsideGrace := uint64(0), uint64(0)
	for _, l := range p.live {
		totalBytes += l.s.Bytes
		if !p.inRestoreGrace(l.s) {
			bytesOutsideGrace += l.s.Bytes
		}
	}
	front := make([]int, len(p.in.Ranges)) // index of each range's oldest segment that stays
	start := make([]storage.Offset, len(p.in.Ranges))
	var advanced []int // the ranges, in the order in which their first segments expire
	for i := range front {
		p.skipEmpty(i, front)
	}
	p.totals = map[storage.RangeID]Total{}
	// Recently restored segments cannot trigger expiry by size: see RestoreGrace. Once the other
	// segments trigger it, all segments count.
	expiresBySize := policy.RetentionBytes.On && bytesOutsideGrace > policy.RetentionBytes.Value
	// The entries from cutoff on fill the size limit by themselves. cutoffHolds is true as long as
	// only older entries have expired, so that those entries are all still there.
	cutoff, cutoffHolds := p.findSizeCutoff(), true
	floor := p.newPartitionFloor()
	for {
		r, ok := p.oldestFront(front)
		if !ok {
			break
		}
		s := &p.in.Ranges[r].Segments[front[r]]
		exceedsSize := expiresBySize && totalBytes > policy.RetentionBytes.Value
		isTooOld := p.isTooOld(s)
		if !isTooOld && !exceedsSize {
			break // the rest is newer and within the size limit
		}
		partition := p.in.Ranges[r].Partition
		exceedsSize = exceedsSize && floor.allows(partition, s.Bytes)
		if !isTooOld && !exceedsSize && !floor.allowsPartOf(partition, s) {
			// The partition is at its floor. Skip the rest of this range, and continue with the
			// other ranges.
			floor.reached[partition], front[r] = true, len(p.in.Ranges[r].Segments)
			continue
		}
		// A folded entry can expire as a whole only if its newest segment would expire too: that
		// segment is too old, or the newer entries fill the size limit without it. Otherwise the
		// entry's page is read, and its segments are judged one by one.
		cutoffWouldHold := cutoffHolds && (cutoff == nil || isOlder(s.newest(), cutoff))
		isAllBeyondSizeLimit := exceedsSize && cutoffWouldHold
		if s.Folded.Segments > 0 && !p.isTooOld(s.newest()) && !isAllBeyondSizeLimit {
			// If the page is unavailable, the order of the remaining segments across ranges is
			// unknown. Expiry by size then stops, or it could delete newer segments in their place.
			expiresBySize = p.expandFront(r, front) && expiresBySize
			continue
		}

		// The segment expires.
		cutoffHolds = cutoffWouldHold
		p.expired[p.segmentID(segmentRef{r, s})] = true
		sum, hasAdvanced := p.totals[p.in.Ranges[r].ID]
		if !hasAdvanced {
			advanced = append(advanced, r)
		}
		p.totals[p.in.Ranges[r].ID] = Total{sum.Segments + max(1, s.Folded.Segments), sum.Bytes + s.DataBytes}
		totalBytes -= s.Bytes
		floor.subtract(partition, s.Bytes)
		start[r] = s.End.Next()
		front[r]++
		p.skipEmpty(r, front)
	}
	// The actions are in the order of age, which puts a range after its ancestors. If only the
	// first actions are applied, no range loses records before an ancestor's expired ones are gone.
	// An ancestor in another partition can still keep older records, if that partition is at its
	// floor.
	for _, r := range advanced {
		p.out = append(p.out, Action{Kind: Advance, Range: p.in.Ranges[r].ID, Start: start[r]})
	}
}

func (p *planner) isTooOld(s *Segment) bool {
	age := p.in.Policy.RetentionAge
	if !age.On {
		return false
	}
	start := p.findAgeStart(s)
	return p.hasElapsed(start, age.Value) && p.isKnownAt(start.Add(storage.Time(age.Value)))
}

// skipEmpty advances front[r] past empty and deleted segments.
func (p *planner) skipEmpty(r int, front []int) {
	segs := p.in.Ranges[r].Segments
	for front[r] < len(segs) && !segs[front[r]].Open && !segs[front[r]].hasLiveData() {
		front[r]++
	}
}

// oldestFront returns the range with the oldest front segment, among the ranges whose front segment
// may expire.
func (p *planner) oldestFront(front []int) (best int, ok bool) {
	for i, at := range front {
		segs := p.in.Ranges[i].Segments
		if at >= len(segs) || segs[at].Open || segs[at].OnlyLanes {
			continue
		}
		if !ok ||
			p.compareAge(segmentRef{i, &segs[at]}, segmentRef{best, &p.in.Ranges[best].Segments[front[best]]}) < 0 {
			best, ok = i, true
		}
	}
	return best, ok
}

// planUploads adds an upload for each unexpired sealed segment without an object.
func (p *planner) planUploads() {
	for _, l := range p.live {
		id := p.segmentID(l)
		switch {
		case p.expired[id]:
		case l.s.Tiered:
		case !p.in.Policy.Resolved:
			p.setReason(id, "its policy is unresolved: tiering is suspended")
		case !p.in.Policy.Tiering:
			p.setReason(id, "tiering is off")
		case p.hasElapsed(l.s.SealTime, 0) && !p.hasElapsed(l.s.SealTime, p.in.Policy.Delay):
			// A future seal time comes from a wrong clock, so do not wait for it.
			p.setReason(id, "not uploaded before the policy's delay")
		default:
			p.setReason(id, "not uploaded yet")
			p.out = append(p.out, Action{Kind: Upload, Segment: id})
		}
	}
}

// planEvictions evicts uploaded segments that exceed local retention or whose space is needed.
func (p *planner) planEvictions() {
	p.foldCandidates = p.findFoldCandidates()
	localBytes, bytesToFree := uint64(0), p.in.BytesToFree
	var kept []segmentRef // although their space was needed
	for _, l := range p.live {
		if !p.expired[p.segmentID(l)] && l.s.Local > 0 {
			localBytes += l.s.Bytes
		}
	}
	for _, l := range p.live {
		id := p.segmentID(l)
		// Without a recorded object, the local replicas are the only copies (INV-T2).
		if p.expired[id] || l.s.Local == 0 || !l.s.Tiered {
			continue
		}
		reason := p.reasonToKeepLocal(l, localBytes, bytesToFree)
		if reason != "" {
			p.setReason(id, reason)
			if bytesToFree > 0 {
				kept = append(kept, l)
			}
			continue
		}
		localBytes -= l.s.Bytes
		bytesToFree -= min(bytesToFree, l.s.Bytes)
		p.out = append(p.out, Action{Kind: Evict, Segment: id})
	}
	for _, l := range kept {
		// A primary assumes that a segment without replicas has no lanes (INV-X2).
		keepsLanes := l.s.OnlyLanes || (l.s.HasLanes && l.s.Replicas <= 1)
		// If space is still needed, any other segment was kept only as the newest of its range.
		if bytesToFree == 0 || l.s.Pinned || keepsLanes {
			continue
		}
		bytesToFree -= min(bytesToFree, l.s.Bytes)
		delete(p.reasons, p.segmentID(l))
		p.out = append(p.out, Action{Kind: Evict, Segment: p.segmentID(l), LastResort: true})
	}
}

// reasonToKeepLocal returns why an uploaded segment keeps its local replicas, or "" if it can be
// evicted.
func (p *planner) reasonToKeepLocal(l segmentRef, localBytes, bytesToFree uint64) string {
	policy := p.in.Policy
	switch {
	case l.s.Pinned:
		return "in use by a read or an upload"
	case l.s.HasLanes, p.last[l.r] == l.s && !p.hasElapsed(l.s.SealTime, policy.ProducerExpiry):
		return "the newest of its range: needed for producer deduplication"
	case bytesToFree > 0:
		// A full disk overrides the checks below. The data stays in the bucket, so an eviction is
		// safe even if the policy or the clock is unknown.
		return ""
	case !policy.Resolved:
		return "its policy is unresolved: tiering is suspended"
	case !p.in.ClockTrusted:
		return "clock_skew: nothing is expired"
	case policy.LocalAge.On && p.hasElapsed(l.s.SealTime, policy.LocalAge.Value),
		policy.LocalBytes.On && localBytes > policy.LocalBytes.Value:
		return ""
	case p.foldCandidates[l.s]:
		return ""
	}
	return "within local retention"
}
