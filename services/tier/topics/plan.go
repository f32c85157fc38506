package topics

import (
	"math"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Plan returns the tiering actions that are due for a topic, except for expiry within a folded
// entry. terse omits the explanations.
func (v *View) Plan(t *metadata.Topic, terse bool) tiering.Plan {
	in := v.Input(t, v.Policy(t))
	in.OmitReasons = terse
	return tiering.NewPlan(in)
}

// Input returns the planner's input for a topic under policy p.
func (v *View) Input(t *metadata.Topic, p tiering.Policy) tiering.Input {
	in := tiering.Input{Now: v.Now(), ClockTrusted: v.ClockFault() == "", Policy: p, Ranges: Ranges(t, nil)}
	policy, _ := v.CachedState().PolicyOf(t)
	in.KeepSmall, in.SegmentMaxAge = v.KeepSmall, policy.SegmentMaxAge
	// With a floor, a partition can keep a value whose replacement has expired. Lookups detect that
	// by the time of the move, so without one the topic's oldest records must expire first.
	if own := t.Overrides.Bytes; own.Value > 0 && t.Partitions.Count > 1 && !t.HasUndatedMoves() {
		in.PartitionBytes = uint64(own.Value)
	}
	if limit := &in.Policy.RetentionBytes; limit.On && len(t.Compaction.Erasures) > 0 {
		limit.Value += min(v.countSealedForErasures(t, in.Now), math.MaxUint64-limit.Value)
	}
	return in
}

// countSealedForErasures returns the bytes that could still be in open segments if no erasure had
// sealed them. A size limit ignores open segments, so it must ignore these too (INV-F6).
func (v *View) countSealedForErasures(t *metadata.Topic, now storage.Time) (total uint64) {
	policy, _ := v.CachedState().PolicyOf(t)
	const skew = storage.Time(tiering.MaxSkew) // the request and the seal are dated by different brokers
	for _, r := range t.Ranges() {
		var early uint64
		for _, seg := range slices.Backward(r.Sealed) {
			if now-seg.SealTime >= storage.Time(policy.SegmentMaxAge) || early >= policy.SegmentMaxBytes {
				break
			}
			if seg.DeleteTime() == 0 && slices.ContainsFunc(t.Compaction.Erasures, func(e compaction.Erasure) bool {
				return e.RequestTime <= seg.SealTime+skew &&
					(e.CompleteTime == 0 || seg.SealTime <= e.CompleteTime+skew)
			}) {
				early += Segment(t, seg, 0).Bytes
			}
		}
		total += min(early, policy.SegmentMaxBytes)
	}
	return total
}

// Ranges converts a topic's ranges to planner input. local returns a sealed segment's replica
// count; nil uses the target count.
func Ranges(t *metadata.Topic, local func(*metadata.Segment) int) []tiering.Range {
	if local == nil {
		local = func(seg *metadata.Segment) int { return int(seg.LocalWanted) }
	}
	out := make([]tiering.Range, 0, len(t.Ranges()))
	for _, r := range t.Ranges() {
		pr := tiering.Range{ID: r.ID, Start: r.Start, Segments: make([]tiering.Segment, 0, r.Len())}
		pr.Partition = r.Partition.Number
		lanes := FindLanes(t, r)
		for _, seg := range r.Sealed {
			planned := Segment(t, seg, local(seg))
			if planned.HasLanes = seg == lanes; planned.HasLanes {
				planned.OnlyLanes = seg.HasOnlyControls() && r.State != metadata.RangeSealed
			}
			pr.Segments = append(pr.Segments, planned)
		}
		if r.Open != nil {
			pr.Segments = append(pr.Segments, tiering.Segment{Seq: r.Open.ID.Seq, Base: r.Open.Base, Open: true})
		}
		out = append(out, pr)
	}
	return out
}

// FindLanes returns the segment of r from which an active range would load its lanes, or nil.
func FindLanes(t *metadata.Topic, r *metadata.Range) *metadata.Segment {
	if !t.Transactions.Has(topicconfig.Output) {
		return nil
	}
	if seg := r.LastWithData(); seg != nil && seg.CreateTime != 0 && len(t.FindProducerTableUsers(r, nil)) > 0 {
		return seg
	}
	return nil
}

// Segment converts an entry of t with this many local replicas to planner input.
func Segment(t *metadata.Topic, seg *metadata.Segment, local int) tiering.Segment {
	end, bytes, _ := seg.Remaining()
	out := tiering.Segment{
		Seq: seg.ID.Seq, Base: seg.Base, End: seg.End, Bytes: bytes, DataBytes: bytes, SealTime: seg.SealTime,
		Abandoned: seg.State == metadata.SegmentAbandoned || end == storage.EndBefore(seg.Base),
		Local:     local, Deleted: seg.DeleteTime() != 0, SealedByAge: seg.SealReason == metadata.SealAge,
		Replicas: len(seg.Replicas),
	}
	if seg.CreateTime == 0 {
		out.Restored = t.RestoreTime
	}
	if f := seg.Folded(); f != nil {
		out.Tiered, out.Bytes, out.SealTime = true, f.ObjectBytes, f.FirstSeal
		out.Folded = tiering.Folded{Segments: int(f.Segments), NewestSeal: seg.SealTime}
	} else if seg.Object != nil && (!seg.Outdated() || seg.Compacted() != nil) { // no upload replaces that
		out.Tiered, out.Bytes = true, seg.Object.Bytes
	}
	if c := seg.Compacted(); c.HasReplacedBytes() {
		out.Bytes = min(out.Bytes, c.ReplacedBytes)
	}
	return out
}
