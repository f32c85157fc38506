package topics

import (
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Plan returns the tiering actions that are due for a topic. terse omits the explanations.
func (v *View) Plan(t *metadata.Topic, terse bool) tiering.Plan {
	return tiering.Make(tiering.Input{
		Now: v.Now(), ClockTrusted: v.ClockFault() == "", Policy: v.Policy(t), Ranges: Ranges(t, nil), Terse: terse,
	})
}

// Preview returns the actions that policy p would cause, including evictions after the uploads. It
// assumes a trusted clock, because an untrusted one only delays deletions.
func (v *View) Preview(t *metadata.Topic, p tiering.Policy) tiering.Plan {
	in := tiering.Input{Now: v.Now(), ClockTrusted: true, Policy: v.WithDefaults(p), Ranges: Ranges(t, nil)}
	var uploads []tiering.Action
	done := map[storage.SegmentID]bool{}
	for _, a := range tiering.Make(in).Actions {
		if a.Kind == tiering.Upload {
			uploads, done[a.Segment] = append(uploads, a), true
		}
	}
	for _, r := range in.Ranges {
		for i := range r.Segments {
			s := &r.Segments[i]
			s.Tiered = s.Tiered || done[storage.SegmentID{Range: r.ID, Seq: s.Seq}]
		}
	}
	then := tiering.Make(in)
	then.Actions = append(uploads, then.Actions...)
	return then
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
		for _, seg := range r.Closed {
			end, bytes, _ := seg.Remaining()
			stored := seg.Object != nil && !seg.Outdated()
			if stored {
				bytes = seg.Object.Bytes
			}
			var restored storage.Time
			if seg.CreateTime == 0 {
				restored = t.RestoreTime
			}
			pr.Segments = append(pr.Segments, tiering.Segment{
				Seq: seg.ID.Seq, Base: seg.Base, End: seg.End, Bytes: bytes, SealTime: seg.SealTime, Restored: restored,
				Abandoned: seg.State == metadata.SegmentAbandoned || end == storage.EndBefore(seg.Base),
				Tiered:    stored, Local: local(seg), Deleted: seg.DeleteTime() != 0,
			})
		}
		if r.Open != nil {
			pr.Segments = append(pr.Segments, tiering.Segment{Seq: r.Open.ID.Seq, Base: r.Open.Base, Open: true})
		}
		out = append(out, pr)
	}
	return out
}
