package restore

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/watermark"
)

// matches reports whether an object holds what remains of a segment.
func matches(o rebuild.Object, s *manifest.Segment) bool {
	end, bytes, digest := s.Remaining()
	return o.End == end && o.Bytes == bytes && o.Digest == digest
}

// indexObjects returns the latest attempt of each segment.
func indexObjects(all []rebuild.Object) map[storage.SegmentID]rebuild.Object {
	latest := map[storage.SegmentID]rebuild.Object{}
	for _, o := range all {
		if have, ok := latest[o.Name.Segment]; !ok || o.Name.Attempt > have.Name.Attempt {
			latest[o.Name.Segment] = o
		}
	}
	return latest
}

// Input is what a plan is made from.
type Input struct {
	// Manifest's folded entries are taken as complete, in the buckets that they name.
	Manifest *manifest.Topic
	// Lost explains the entries that Gather added to Manifest for the holes in a lost page.
	Lost map[storage.SegmentID]string
	// Locate returns the URL of the bucket that now holds a manifest segment's object, or "" if it
	// is missing.
	Locate func(r storage.RangeID, s *manifest.Segment) (bucket string)
	// Unreachable holds the URLs of the buckets that could not be accessed.
	Unreachable map[string]bool
	// Unlisted holds objects that the manifest does not mention, usually uploaded after it was
	// written.
	Unlisted []rebuild.Object
	// Timeline is a new random timeline for the successor ranges.
	Timeline storage.Timeline
	// Now is the time of a restore, and 0 in a cluster recovery.
	Now storage.Time
	// UID and Name of the restored topic. The manifest's own, or new ones.
	UID  storage.TopicUID
	Name string
	// Groups holds the backed-up consumer group positions.
	Groups []manifest.GroupPosition
	// EndsWithGap ends each active range with a loss of unknown size, as a cluster recovery does.
	EndsWithGap bool
	// HasFinalEnds means that no offset past the manifest's ends was ever used. New records then
	// get the next Kafka offsets, without a jump.
	HasFinalEnds bool
}

// Hole is a span of offsets that cannot be restored.
type Hole struct {
	Range storage.RangeID // of the manifest
	From  storage.Offset
	To    storage.End
	Why   string
}

// Topic is the restore plan for one topic.
type Topic struct {
	// State has ranges, segments and objects as they are to be recorded. It passes manifest.Topic's
	// Check.
	State    *manifest.Topic
	Holes    []Hole
	Segments int
	Offsets  uint64 // that can be read
	Bytes    uint64 // of their objects
	// Groups holds the consumer group positions, mapped to the restored topic. They may point past
	// the restored data or into lost ranges.
	Groups []manifest.GroupPosition
	// EndsWithGap is that of the Input.
	EndsWithGap bool
	// LastUpload is the seal time of the newest segment with an object, or 0.
	LastUpload storage.Time

	extents watermark.Extents // by the source's IDs
}

type planner struct {
	in   Input
	out  *Topic
	from *manifest.Range
	more map[storage.SegmentID]rebuild.Object
}

// Plan computes a topic's restore plan. It returns storage.ErrInvalid if the topic was deleted or
// the result would be inconsistent.
func Plan(in Input) (*Topic, error) {
	m := in.Manifest
	if m.State == manifest.TopicDeleting {
		return nil, fmt.Errorf("topic %s was deleted and cannot be restored: %w", m.Name, storage.ErrInvalid)
	}
	state := *m
	state.UID = in.UID
	state.Name = in.Name
	state.State = manifest.TopicActive
	state.MetaVersion = 1
	state.Ranges = nil
	p := planner{in: in, out: &Topic{State: &state}, more: indexObjects(in.Unlisted)}
	p.out.EndsWithGap, p.out.extents = in.EndsWithGap, watermark.Extents{}
	for _, o := range in.Unlisted {
		if m.Range(o.Name.Segment.Range) == nil {
			p.out.Holes = append(p.out.Holes, Hole{
				Range: o.Name.Segment.Range, From: o.Name.Base, To: o.End, Why: "its range is newer than the manifest",
			})
		}
	}
	var next []manifest.Range
	var extent partition.Extent
	for i := range m.Ranges {
		p.from = &m.Ranges[i]
		earlierHoles := len(p.out.Holes)
		r := p.planRange()
		p.measureRange(&r, p.out.Holes[earlierHoles:])
		extent.Add(r.Partition, r.SealedEnd)
		if !p.from.State.HasFinalEnd() && r.State.HasFinalEnd() {
			r.Restored = true
			if in.EndsWithGap {
				appendLostTail(&r, m.CreateTime)
			}
			next = append(next, p.successor(&r, len(next)))
		}
		state.Ranges = append(state.Ranges, r)
	}
	// An earlier restore of this backup leaves no trace in it, and has given out offsets too. So
	// the jump grows with the topic's age, faster than a partition is written: by a million per
	// second.
	extent.Length += time.Duration(max(in.Now-m.CreateTime, 0)).Microseconds()
	if !in.HasFinalEnds {
		state.Partitions = state.Partitions.AfterRestore(extent)
	}
	for i, r := range next {
		parent := state.Range(r.Parents[0].Range)
		next[i].Partition = state.Partitions.Continue(parent.Partition, parent.SealedEnd)
	}
	state.Ranges = append(state.Ranges, next...)
	slices.SortFunc(state.Ranges, func(a, b manifest.Range) int { return manifest.CompareRanges(a.ID, b.ID) })
	state.Groups = nil // stored separately
	p.out.fitEntryLimit()
	if err := state.Check(); err != nil {
		return nil, fmt.Errorf("restore topic %s: %w", m.Name, err)
	}
	for _, g := range in.Groups {
		p.out.Groups = append(p.out.Groups, moveToTopic(g, in.UID))
	}
	return p.out, nil
}

// moveToTopic returns a copy of a position for the topic with another UID.
func moveToTopic(g manifest.GroupPosition, uid storage.TopicUID) manifest.GroupPosition {
	g.Frontier.Topic, g.Frontier.Positions = uid, slices.Clone(g.Frontier.Positions)
	for i := range g.Frontier.Positions {
		g.Frontier.Positions[i].Range.Topic = uid
	}
	return g
}

// measureRange records what the plan has of the current range.
func (p *planner) measureRange(r *manifest.Range, holes []Hole) {
	have := watermark.Extent{Start: max(r.Start, r.Trimmed), Intact: r.SealedEnd, End: r.SealedEnd}
	for _, h := range holes {
		have.Intact = min(have.Intact, storage.EndBefore(h.From))
	}
	p.out.extents[p.from.ID] = have
	for i := range r.Segments {
		if s := &r.Segments[i]; s.Object != nil || s.Folded != nil {
			p.out.LastUpload = max(p.out.LastUpload, s.SealTime)
		}
	}
}

// appendLostTail ends a range with a loss that every consumer crosses. It takes the seal time of
// its predecessor, or else created.
func appendLostTail(r *manifest.Range, created storage.Time) {
	tail := manifest.Segment{
		Seq: r.NextSegment, State: manifest.SegmentSealed, Base: r.SealedEnd.Next(), End: findLostEnd(r.SealedEnd),
		SealTime: created, Loss: &manifest.Loss{From: r.SealedEnd.Next(), CountUnknown: true},
	}
	if n := len(r.Segments); n > 0 {
		tail.SealTime = r.Segments[n-1].SealTime
	}
	r.Segments = append(r.Segments, tail)
	r.State, r.SealedEnd = manifest.RangeSealed, tail.End
	r.NextSegment++
}

// lostOffsets is the width of a lost tail. Cursors inside it and past it both get one gap. It is
// far below partition.Jump, so it does not move the Kafka offsets of the successors.
const lostOffsets = 1 << 32

// findLostEnd returns the end of a lost tail that follows held.
func findLostEnd(held storage.End) storage.End {
	return storage.EndBefore(min(held.Next(), storage.MaxOffset-lostOffsets) + lostOffsets)
}

func (t *Topic) countEntries() (n int) {
	for _, r := range t.State.Ranges {
		n += len(r.Segments)
	}
	return n
}

// fitEntryLimit joins adjacent holes if the topic has too many entries otherwise. That happens only
// if many objects of folded segments are missing.
func (t *Topic) fitEntryLimit() {
	if t.countEntries() <= metadata.MaxSegments {
		return
	}
	isHole := func(s *manifest.Segment) bool { return s.Loss != nil && !s.HasData() && !s.Loss.CountUnknown }
	for i, r := range t.State.Ranges {
		var kept []manifest.Segment
		for _, s := range r.Segments {
			if n := len(kept) - 1; n >= 0 && isHole(&kept[n]) && isHole(&s) {
				kept[n].End, kept[n].SealTime = s.End, s.SealTime
			} else {
				kept = append(kept, s)
			}
		}
		t.State.Ranges[i].Segments = kept
	}
	var holes []Hole
	for _, h := range t.Holes {
		if n := len(holes) - 1; n >= 0 && holes[n].Range == h.Range && holes[n].To.Next() == h.From {
			holes[n].To = h.To
		} else {
			holes = append(holes, h)
		}
	}
	t.Holes = holes
}

// successor returns the new active range that follows the restored range r.
func (p *planner) successor(r *manifest.Range, seq int) manifest.Range {
	return manifest.Range{
		ID:      storage.RangeID{Topic: p.in.UID, Timeline: p.in.Timeline, Seq: uint32(seq)},
		Slice:   r.Slice,
		State:   manifest.RangeActive,
		Parents: []manifest.Parent{{Range: r.ID, Slice: r.Slice, End: r.SealedEnd}},
	}
}

// withNewUID maps a range ID from the manifest to the restored topic.
func (p *planner) withNewUID(id storage.RangeID) storage.RangeID {
	id.Topic = p.in.UID
	return id
}

// planRange returns the current range with its restorable segments.
func (p *planner) planRange() manifest.Range {
	from := p.from
	r := *from
	r.ID, r.Segments, r.Parents = p.withNewUID(from.ID), nil, slices.Clone(from.Parents)
	for i := range r.Parents {
		r.Parents[i].Range = p.withNewUID(r.Parents[i].Range)
	}
	end := storage.EndBefore(from.Start)
	for i := range from.Segments {
		s := from.Segments[i]
		switch why := p.in.Lost[storage.SegmentID{Range: from.ID, Seq: s.Seq}]; {
		case isLiveFolded(from, &s):
			p.planFolded(&s)
		case why != "":
			p.addHole(s.Base, s.End, why)
		case s.State != manifest.SegmentSealed || s.End <= storage.EndBefore(from.Start):
			continue // open, abandoned or deleted
		case s.HasData():
			p.planSegment(&s)
		}
		r.Segments = append(r.Segments, s)
		end = s.End
	}
	if !from.State.HasFinalEnd() {
		end = p.appendUnlisted(&r, end)
		r.State = manifest.RangeSealed
	}
	r.SealedEnd = end
	if len(r.Segments) == 0 && r.State == manifest.RangeSealed {
		r.State = manifest.RangeStub
	}
	return r
}

// planFolded updates the totals for a folded entry. Its page and objects keep the keys of the
// cluster that wrote them.
func (p *planner) planFolded(s *manifest.Segment) {
	f := *s.Folded
	if f.Origin.IsZero() {
		f.Origin = manifest.Origin{Cluster: p.in.Manifest.Cluster, Topic: p.in.Manifest.UID}
	}
	s.Folded = &f
	p.out.Segments += int(f.Segments)
	p.out.Bytes += f.ObjectBytes
	p.out.Offsets += min(countUsed(s), p.countVisible(s.Base, s.End))
}

// countUsed counts the offsets of an entry, except those that a mirror is known to have left
// unused. After a jump in the mirror's source, those are trillions.
func countUsed(s *manifest.Segment) uint64 {
	offsets := uint64(s.End.Next() - s.Base)
	return offsets - min(offsets, s.Unused)
}

// countVisible counts the offsets of a span that no trim has hidden.
func (p *planner) countVisible(from storage.Offset, to storage.End) uint64 {
	return uint64(to.Next() - min(to.Next(), max(from, p.from.Start, p.from.Trimmed)))
}

// planSegment attaches a segment's object, or records a hole if there is none.
func (p *planner) planSegment(s *manifest.Segment) {
	id := storage.SegmentID{Range: p.from.ID, Seq: s.Seq}
	if s.Object != nil {
		if bucket := p.in.Locate(p.from.ID, s); bucket != "" {
			p.attachObject(s, bucket, s.Object.Attempt, s.Object.Bytes, s.Object.Time, s.Object.Origin)
			return
		}
	}
	o, found := p.more[id]
	if found && matches(o, s) {
		at := s.SealTime
		if s.Loss != nil {
			at = max(at, s.Loss.Time+1) // the object already reflects the loss
		}
		p.attachObject(s, o.Bucket, o.Name.Attempt, uint64(o.Size), at, manifest.Origin{})
		return
	}
	why := "it was never uploaded"
	switch {
	case s.Object != nil && p.in.Unreachable[s.Object.Bucket]:
		why = "its object is only in bucket " + s.Object.Bucket + ", which is not accessible"
	case s.Object != nil:
		why = "its object is not in the bucket: " + p.in.Manifest.ObjectKey(p.from.ID, s, s.Object.Attempt,
			s.Object.Origin)
	case found:
		why = "its object does not match the manifest"
	}
	p.addHole(s.Base, s.End, why)
	s.Object, s.Loss = nil, &manifest.Loss{From: s.Base, CountUnknown: s.Loss != nil && s.Loss.CountUnknown}
}

// attachObject sets a segment's object, which keeps the key of the cluster that wrote it, and
// updates the totals.
func (p *planner) attachObject(
	s *manifest.Segment, bucket string, attempt uint32, bytes uint64, at storage.Time, origin manifest.Origin,
) {
	if origin.IsZero() {
		origin = manifest.Origin{Cluster: p.in.Manifest.Cluster, Topic: p.in.Manifest.UID}
	}
	s.Object = &manifest.Object{Attempt: attempt, Bytes: bytes, Bucket: bucket, Time: at, Origin: origin}
	end, _, _ := s.Remaining()
	p.out.Segments++
	p.out.Bytes += bytes
	if s.Compacted != nil {
		p.out.Offsets += min(s.Compacted.Records, p.countVisible(s.Base, end))
	} else {
		p.out.Offsets += min(countUsed(s), p.countVisible(s.Base, end))
	}
}

func (p *planner) addHole(from storage.Offset, to storage.End, why string) {
	if p.from.Trimmed > 0 && !to.Holds(p.from.Trimmed) {
		return // no reader misses these records
	}
	from = max(from, p.from.Trimmed)
	p.out.Holes = append(p.out.Holes, Hole{Range: p.from.ID, From: from, To: to, Why: why})
}

// appendUnlisted extends an unsealed range with the objects uploaded after the manifest, and
// returns its new end. Gaps between them become holes.
func (p *planner) appendUnlisted(r *manifest.Range, end storage.End) storage.End {
	var more []rebuild.Object
	for id, o := range p.more {
		if id.Range == p.from.ID && storage.EndBefore(o.Name.Base) >= end && o.End > end {
			more = append(more, o)
		}
	}
	slices.SortFunc(more, func(a, b rebuild.Object) int { return cmp.Compare(a.Name.Segment.Seq, b.Name.Segment.Seq) })
	for _, o := range more {
		seq, last := o.Name.Segment.Seq, int64(-1)
		if n := len(r.Segments); n > 0 {
			last = int64(r.Segments[n-1].LastSeq())
		}
		missing := storage.EndBefore(o.Name.Base) > end
		if int64(seq) <= last || storage.EndBefore(o.Name.Base) < end || (missing && int64(seq) < last+2) {
			p.addHole(o.Name.Base, o.End,
				"object does not continue the manifest's segments: "+o.Name.Key(p.in.Manifest.Cluster))
			continue
		}
		if missing {
			p.addHole(end.Next(), storage.EndBefore(o.Name.Base), "segments between were not uploaded")
			// A seek by time stops at a hole that was sealed at or after that time. The hole must
			// therefore end before the records of o, or the seek would return earlier records.
			r.Segments = append(r.Segments, manifest.Segment{
				Seq: seq - 1, State: manifest.SegmentSealed, Base: end.Next(), End: storage.EndBefore(o.Name.Base),
				SealTime: min(o.Created, o.Sealed), Loss: &manifest.Loss{From: end.Next()},
			})
		}
		s := manifest.Segment{
			Seq:      seq,
			State:    manifest.SegmentSealed,
			Base:     o.Name.Base,
			End:      o.End,
			Bytes:    o.Bytes,
			Digest:   o.Digest,
			SealTime: o.Sealed,
			Attempt:  o.Name.Attempt,
		}
		p.attachObject(&s, o.Bucket, o.Name.Attempt, uint64(o.Size), o.Sealed, manifest.Origin{})
		r.Segments = append(r.Segments, s)
		end = o.End
		r.NextSegment = max(r.NextSegment, seq+1)
	}
	return end
}
