package metadata

import "github.com/malachilog/malachi/storage"

// Name is the parsed name of an object, or of a local replica if Attempt is 0.
type Name struct {
	Segment storage.SegmentID
	Attempt uint32
	// OfTopic marks a topic-level object, such as a manifest. Only the topic of Segment is then
	// used.
	OfTopic bool
	// OfPage marks a page. Segment is then its last entry.
	OfPage bool
}

// ObsoleteReason returns why a name is permanently obsolete, or "" if it must be kept. MarkTiered
// always rejects an obsolete name, so deleting it is safe regardless of clocks. Names of unknown
// topics are not obsolete. since is when the name became obsolete, or 0 if unknown.
func (v *View) ObsoleteReason(n Name) (why string, since storage.Time) {
	// The view can be stale, so each reason is a fact that no later command reverses. A topic,
	// range or segment that the view does not know may just be newer than the view.
	if e, ok := v.st.tombs.Get(tombEntry{uid: n.Segment.Range.Topic}); ok && e.tomb != nil {
		return "its topic was deleted", e.tomb.DeleteTime
	}
	if v.st.compacted.Has(n.Segment.Range.Topic) {
		return "its topic was deleted", 0
	}
	t := v.st.topic(n.Segment.Range.Topic)
	if t == nil {
		return "", 0
	}
	if t.isDrainedReplica(n) {
		return "its topic was deleted, and its segment needs no upload", t.DeleteTime
	}
	if t.IsDiscarded() {
		return "its topic is being deleted", t.DeleteTime
	}
	if n.OfTopic { // segment state does not apply to topic-level objects
		return "", 0
	}
	r := t.Range(n.Segment.Range)
	if r == nil || n.Segment.Seq >= r.NextSegment {
		return "", 0
	}
	if why, since, ok := t.findReplaced(r, n); ok {
		return why, since
	}
	if n.OfPage {
		return r.findObsoletePage(n.Segment.Seq), 0
	}
	if folded := r.FoldedAt(n.Segment.Seq); folded != nil && folded.DeleteTime() == 0 {
		return "", 0 // the segment's entry is in the page: see Range.ObsoleteReason
	} else if folded != nil {
		return r.ObsoleteReason(folded, n)
	}
	// The seq is below NextSegment, so the segment has existed. If it has no entry now,
	// ForgetSegments has removed it.
	return r.ObsoleteReason(t.SegmentOrCompacted(n.Segment), n)
}

// isDrainedReplica reports whether n is a replica that a draining topic no longer needs. Such a
// topic keeps the replicas that lack an object (INV-B8).
func (t *Topic) isDrainedReplica(n Name) bool {
	if !t.IsDraining() || n.OfTopic || n.OfPage || n.Attempt != 0 {
		return false
	}
	seg := t.Segment(n.Segment)
	return seg != nil && seg.State != SegmentOpen && !seg.AwaitsUpload()
}

// ObsoleteReason is like View.ObsoleteReason, given the entry of n's segment, which may come from a
// page. A nil entry means that the segment was removed from the metadata.
func (r *Range) ObsoleteReason(seg *Segment, n Name) (why string, since storage.Time) {
	switch {
	case seg == nil:
		return "its segment has expired", 0
	case seg.State == SegmentAbandoned:
		return "its segment was abandoned", 0
	case seg.DeleteTime() != 0:
		return "its segment precedes the start of its range", seg.DeleteTime()
	case n.Attempt == 0 || seg.ownsObject(n.Attempt):
		return "", 0 // a local replica, or the recorded object
	case r.Restored && !seg.LossKnown():
		return "", 0 // a recovery could not read the bucket, and an earlier attempt may hold more
	// MarkTiered accepts only the latest attempt, and only while it is uploading. The next two
	// cases can therefore never be recorded (INV-T7).
	case n.Attempt < seg.Attempt:
		return "its segment has a later attempt", 0
	case n.Attempt == seg.Attempt && !seg.Uploading:
		return "its object was discarded", 0
	}
	return "", 0
}
