package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/timeindex"
)

// MaxBucketURL bounds the URL of a bucket, in bytes.
const MaxBucketURL = 1024

// findTierableSegment finds a sealed segment that tier commands may change.
func (s *state) findTierableSegment(
	name string, uid storage.TopicUID, id storage.SegmentID,
) (*Topic, *Range, *Segment, Result) {
	t, r, seg, refused := s.findSealedSegment(name, uid, id)
	if seg == nil {
		return nil, nil, nil, refused
	}
	res := Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg}
	switch {
	case t.State != TopicActive:
		res.Detail = "the topic is being deleted"
	case seg.DeleteTime() != 0:
		res.Detail = "the segment precedes the start of its range"
	default:
		return t, r, seg, res
	}
	return nil, nil, nil, res
}

func (s *state) raiseAttempt(c *RaiseAttempt) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment)
	switch {
	case seg == nil:
		return res
	case seg.hasCurrentObject() && !c.Renew:
		res.Detail = "the segment has an object"
		return res
	case !seg.HasData():
		res.Detail = "nothing is left of the segment"
		return res
	case seg.Attempt != c.Expect:
		res.Detail = "a newer upload has started"
		return res
	case seg.Attempt == ^uint32(0), seg.Compacted() != nil && t.Compaction.Attempt == ^uint32(0):
		res.Outcome, res.Detail = OutcomeLimit, "no attempt is left"
		return res
	}
	next := *seg
	next.Attempt++
	next.Uploading = true
	if seg.Compacted() != nil { // a pass must not use the same key
		t = new(*t)
		t.Compaction.Attempt++
		next.Attempt = t.Compaction.Attempt
	}
	return s.replaceSealed(t, r, &next)
}

func (s *state) markTiered(c *MarkTiered) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment)
	if seg == nil {
		return res
	}
	_, bytes, digest := seg.Remaining()
	switch {
	case c.Attempt == 0 || c.Bucket == "" || len(c.Bucket) > s.rules().maxBucketURL || c.ObjectBytes <= c.DataBytes:
		res.Outcome, res.Detail = OutcomeInvalid, "no attempt or bucket, or an object without a footer"
		return res
	case seg.hasCurrentObject() && seg.Object.Attempt == c.Attempt && seg.Object.Bytes == c.ObjectBytes &&
		seg.Object.Bucket == c.Bucket:
		res.Outcome, res.Already = OutcomeOK, true
		return res
	case seg.hasCurrentObject() && !seg.Uploading: // otherwise it is being replaced
		res.Detail = "the segment has an object"
		return res
	case seg.Attempt != c.Attempt || !seg.Uploading:
		res.Detail = "this is not the current upload attempt"
		return res
	case c.DataBytes != bytes || c.Digest != digest:
		res.Detail = "the uploaded bytes do not match the metadata"
		return res
	}
	next := *seg
	next.Uploading = false
	at := c.Time
	if l := seg.Loss(); l != nil {
		at = max(at, l.Time+1) // the object must postdate the loss despite clock skew
	}
	next.Object = &Object{
		Attempt: c.Attempt, Bytes: c.ObjectBytes, Time: at, Place: s.interner.internPlace(placeKey{bucket: c.Bucket}),
	}
	return s.replaceSealed(t, r, &next)
}

// hasCurrentObject reports whether the segment has an up-to-date object of its own, as opposed to a
// restored or outdated one.
func (s *Segment) hasCurrentObject() bool {
	return s.Object != nil && s.Object.Origin == nil && !s.Outdated()
}

// Outdated reports whether the segment's object predates its recorded loss.
func (s *Segment) Outdated() bool {
	l := s.Loss()
	return s.Object != nil && l != nil && s.Object.Time <= l.Time
}

func (s *state) forgetObject(c *ForgetObject) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment)
	switch {
	case seg == nil:
		return res
	case seg.Object == nil && c.Attempt > 0 &&
		(c.Attempt < seg.Attempt || (c.Attempt == seg.Attempt && !seg.Uploading)):
		res.Outcome, res.Already = OutcomeOK, true
		return res
	case seg.Object == nil || seg.Object.Attempt != c.Attempt:
		res.Detail = "the segment has another object, or none"
		return res
	case len(seg.Replicas) == 0:
		res.Detail = "the metadata lists no local replica"
		return res
	}
	next := *seg
	next.Object = nil              // with no upload in progress, the name is now obsolete
	next.LocalWanted = MaxReplicas // restore full local replication
	return s.replaceSealed(t, r, &next)
}

func (s *state) dropLocal(c *DropLocal) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment)
	switch {
	case seg == nil:
		return res
	case c.Wanted < 0 || c.Wanted > MaxReplicas:
		res.Outcome, res.Detail = OutcomeInvalid, "invalid replica count"
		return res
	case int(seg.LocalWanted) <= c.Wanted:
		res.Outcome, res.Already = OutcomeOK, true
		return res
	case seg.Object == nil || seg.Outdated():
		res.Detail = "the segment has no up-to-date object"
		return res
	case uint64(seg.ReplicaVersion) != c.ExpectVersion:
		res.Detail = "the replica set has changed"
		return res
	}
	next := *seg
	next.LocalWanted = uint8(c.Wanted)
	next.ReplicaVersion++
	return s.replaceSealed(t, r, &next)
}

func (s *state) advanceStart(c *AdvanceStart) Result {
	t, r, refused := s.findRange(c.TopicName, c.Topic, c.Range)
	if t == nil {
		return refused
	}
	res := Result{UID: t.UID, MetaVersion: t.MetaVersion}
	if c.Start <= r.Start {
		res.Outcome, res.Already = OutcomeOK, true
		return res
	}
	if t.IsStaging() && c.Start > s.transactions.FindFirstHeld(r.ID) {
		res.Outcome, res.Detail = OutcomeConflict, "an unfinished transaction has batches before that offset"
		return res
	}
	next := *r
	next.Closed = slices.Clone(r.Closed)
	reached := false
	for i, seg := range r.Closed {
		if seg.End.Next() > c.Start {
			break
		}
		reached = seg.End.Next() == c.Start
		if r.Partition.Pinned && s.level >= storage.LevelPartitionerChoice && seg.End.Holds(seg.Base) {
			next.ExpiredUntil = seg.SealTime
		}
		if d := seg.Details(); d.DeleteTime == 0 {
			d.DeleteTime = max(c.Time, 1)
			next.Closed[i] = s.interner.withDetails(*seg, d)
		}
	}
	if !reached {
		res.Outcome, res.Detail = OutcomeConflict, "no sealed segment of the range ends there"
		return res
	}
	next.Start = c.Start
	next.Times = r.Times.From(c.Start)
	if next.Trimmed <= next.Start {
		next.Trimmed = 0
	}
	t = t.withRange(&next)
	s.put(t)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion}
}

func (s *state) correctTimes(c *CorrectTimes) Result {
	t := s.topic(c.Topic)
	switch {
	case t == nil:
		return reject(OutcomeNotFound, "no topic has this uid")
	case t.Name != c.TopicName:
		return reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
	}
	res := Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion}
	right := func(at storage.Time) storage.Time {
		if at > c.Beyond {
			return c.Now
		}
		return at
	}
	ahead := c.By != 0
	if ahead {
		right = func(at storage.Time) storage.Time {
			if at > 0 && at <= c.Until {
				return at + c.By
			}
			return at
		}
	}
	next, changed := t.withTimes(right, s.interner)
	if !ahead {
		next.CorrectedUntil = right(t.CorrectedUntil)
		changed = changed || next.CorrectedUntil != t.CorrectedUntil
	}
	switch {
	case c.By < 0 || (ahead && c.Until <= 0) || (!ahead && (c.Now <= 0 || c.Now > c.Beyond)) ||
		c.ExpectVersion > t.MetaVersion:
		res.Outcome, res.Detail = OutcomeInvalid, "malformed correction of times"
	case ahead && c.Until <= t.CorrectedUntil, !ahead && !changed:
		res.Already = true
	case c.ExpectVersion != t.MetaVersion:
		res.Outcome, res.Detail = OutcomeConflict, "the topic has changed since"
	default:
		next.CorrectedUntil = max(next.CorrectedUntil, c.Until)
		s.put(next)
		res.MetaVersion = next.MetaVersion
	}
	return res
}

// withTimes returns the topic with adjusted restore and segment timestamps.
func (t *Topic) withTimes(right func(storage.Time) storage.Time, c *interner) (_ *Topic, changed bool) {
	next := *t
	next.MetaVersion++
	next.RestoreTime = right(t.RestoreTime)
	changed = next.RestoreTime != t.RestoreTime
	next.Compaction.Markers = slices.Clone(t.Compaction.Markers)
	for i, was := range t.Compaction.Markers {
		s := &next.Compaction.Markers[i]
		s.RequestTime, s.Time = right(s.RequestTime), right(s.Time)
		changed = changed || s.Time != was.Time
	}
	next.ranges = slices.Clone(t.ranges)
	for i, r := range t.ranges {
		other := *r
		other.Closed = slices.Clone(r.Closed)
		for k, seg := range r.Closed {
			now, d := *seg, seg.Details()
			d.DeleteTime = right(d.DeleteTime)
			if d.Folded != nil {
				d.Folded = correctFoldedTimes(&now, *d.Folded, right)
			} else {
				now.CreateTime, now.SealTime = right(now.CreateTime), right(now.SealTime)
			}
			if now.CreateTime != seg.CreateTime || now.SealTime != seg.SealTime || d.DeleteTime != seg.DeleteTime() {
				other.Closed[k], changed = c.withDetails(now, d), true
			}
		}
		other.correctCompactionTimes(right)
		if other.ExpiredUntil != 0 {
			other.ExpiredUntil = right(other.ExpiredUntil)
		}
		next.ranges[i] = &other
	}
	next.owners = ownersOf(next.ranges)
	return &next, changed
}

func (s *state) forgetSegments(c *ForgetSegments) Result {
	t, r, refused := s.findRange(c.TopicName, c.Topic, c.Range)
	if t == nil {
		return refused
	}
	if c.BeforeSeq > r.NextSegment || (r.Open != nil && r.Open.ID.Seq < c.BeforeSeq) {
		return Result{
			Outcome:     OutcomeConflict,
			UID:         t.UID,
			MetaVersion: t.MetaVersion,
			Detail:      "an earlier segment is not sealed yet",
		}
	}
	n := 0
	for n < len(r.Closed) && r.Closed[n].ID.Seq < c.BeforeSeq {
		if r.Closed[n].DeleteTime() == 0 {
			return Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: r.Closed[n],
				Detail: "a segment does not precede the start"}
		}
		n++
	}
	if n == 0 {
		return Result{Outcome: OutcomeOK, Already: true, UID: t.UID, MetaVersion: t.MetaVersion}
	}
	next := *r
	next.Closed = slices.Clone(r.Closed[n:])
	t = t.withRange(&next)
	s.put(t)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion}
}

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
	if t.State == TopicDeleting {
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
		return "", 0 // only its page tells more: see Range.ObsoleteReason
	} else if folded != nil {
		return r.ObsoleteReason(folded, n)
	}
	return r.ObsoleteReason(t.SegmentOrCompacted(n.Segment), n)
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
	case n.Attempt == 0 || (seg.Object != nil && seg.Object.Origin == nil && seg.Object.Attempt == n.Attempt):
		return "", 0
	case r.Restored && !seg.LossKnown():
		return "", 0 // a recovery could not read the bucket, and an earlier attempt may hold more
	case n.Attempt < seg.Attempt:
		return "its segment has a later attempt", 0
	case n.Attempt == seg.Attempt && !seg.Uploading:
		return "its object was discarded", 0
	}
	return "", 0
}

// tierToProto encodes the commands of this file.
func tierToProto(cmd Command, p *intrav1.MetadataCommand) bool {
	key := func(id storage.SegmentID) *intrav1.SegmentKey {
		return &intrav1.SegmentKey{Range: rangeKey(id.Range), Seq: id.Seq}
	}
	switch c := cmd.(type) {
	case *RaiseAttempt:
		p.Body = &intrav1.MetadataCommand_RaiseAttempt{
			RaiseAttempt: &intrav1.RaiseAttempt{TopicName: c.TopicName, TopicUid: c.Topic[:],
				Segment: key(c.Segment), ExpectAttempt: c.Expect, Renew: c.Renew},
		}
	case *MarkTiered:
		p.Body = &intrav1.MetadataCommand_MarkTiered{
			MarkTiered: &intrav1.MarkTiered{TopicName: c.TopicName, TopicUid: c.Topic[:],
				Segment: key(c.Segment), Attempt: c.Attempt, DataBytes: c.DataBytes, Digest: uint64(c.Digest),
				ObjectBytes: c.ObjectBytes,
				Bucket:      c.Bucket, Time: int64(c.Time)},
		}
	case *ForgetObject:
		p.Body = &intrav1.MetadataCommand_ForgetObject{
			ForgetObject: &intrav1.ForgetObject{TopicName: c.TopicName, TopicUid: c.Topic[:],
				Segment: key(c.Segment), Attempt: c.Attempt},
		}
	case *DropLocal:
		p.Body = &intrav1.MetadataCommand_DropLocal{
			DropLocal: &intrav1.DropLocal{TopicName: c.TopicName, TopicUid: c.Topic[:],
				Segment: key(c.Segment), ExpectVersion: c.ExpectVersion, Wanted: uint32(c.Wanted)},
		}
	case *AdvanceStart:
		p.Body = &intrav1.MetadataCommand_AdvanceStart{
			AdvanceStart: &intrav1.AdvanceStart{TopicName: c.TopicName, TopicUid: c.Topic[:],
				Range: rangeKey(c.Range), Start: uint64(c.Start), Time: int64(c.Time)},
		}
	case *ForgetSegments:
		p.Body = &intrav1.MetadataCommand_ForgetSegments{
			ForgetSegments: &intrav1.ForgetSegments{TopicName: c.TopicName, TopicUid: c.Topic[:],
				Range: rangeKey(c.Range), BeforeSeq: c.BeforeSeq},
		}
	case *AddTimeMarks:
		p.Body = &intrav1.MetadataCommand_AddTimeMarks{AddTimeMarks: &intrav1.AddTimeMarks{
			TopicName: c.TopicName, Range: rangeKey(c.Range), From: uint64(c.From), Marks: c.Marks.ToProto(),
		}}
	case *TrimRange:
		p.Body = &intrav1.MetadataCommand_TrimRange{TrimRange: &intrav1.TrimRange{
			TopicName: c.TopicName, Range: rangeKey(c.Range), Before: uint64(c.Before),
		}}
	case *SetKeyRuns:
		p.Body = &intrav1.MetadataCommand_SetKeyRuns{SetKeyRuns: &intrav1.SetKeyRuns{
			TopicName: c.TopicName, Range: rangeKey(c.Range), Keys: keyRunsToProto(c.Keys),
		}}
	case *CorrectTimes:
		p.Body = &intrav1.MetadataCommand_CorrectTimes{
			CorrectTimes: &intrav1.CorrectTimes{TopicName: c.TopicName, TopicUid: c.Topic[:], Beyond: int64(c.Beyond),
				Now: int64(c.Now), ExpectVersion: c.ExpectVersion, Until: int64(c.Until), By: int64(c.By)},
		}
	default:
		return false
	}
	return true
}

// decodeTierCommand decodes the tiering commands, and returns nil for any other.
func (d *decoder) decodeTierCommand(body any) Command {
	switch b := body.(type) {
	case *intrav1.MetadataCommand_RaiseAttempt:
		c := b.RaiseAttempt
		return &RaiseAttempt{
			TopicName: c.TopicName,
			Topic:     storage.TopicUID(d.id(c.TopicUid)),
			Segment:   d.segmentID(c.Segment),
			Expect:    c.ExpectAttempt,
			Renew:     c.Renew,
		}
	case *intrav1.MetadataCommand_MarkTiered:
		c := b.MarkTiered
		return &MarkTiered{
			TopicName:   c.TopicName,
			Topic:       storage.TopicUID(d.id(c.TopicUid)),
			Segment:     d.segmentID(c.Segment),
			Attempt:     c.Attempt,
			DataBytes:   c.DataBytes,
			Digest:      storage.Digest(c.Digest),
			ObjectBytes: c.ObjectBytes,
			Bucket:      c.Bucket,
			Time:        storage.Time(c.Time),
		}
	case *intrav1.MetadataCommand_ForgetObject:
		c := b.ForgetObject
		return &ForgetObject{
			TopicName: c.TopicName,
			Topic:     storage.TopicUID(d.id(c.TopicUid)),
			Segment:   d.segmentID(c.Segment),
			Attempt:   c.Attempt,
		}
	case *intrav1.MetadataCommand_DropLocal:
		c := b.DropLocal
		return &DropLocal{
			TopicName: c.TopicName, Topic: storage.TopicUID(d.id(c.TopicUid)), Segment: d.segmentID(c.Segment),
			ExpectVersion: c.ExpectVersion, Wanted: int(min(c.Wanted, MaxReplicas+1)),
		}
	case *intrav1.MetadataCommand_AdvanceStart:
		c := b.AdvanceStart
		return &AdvanceStart{
			TopicName: c.TopicName,
			Topic:     storage.TopicUID(d.id(c.TopicUid)),
			Range:     d.rangeID(c.Range),
			Start:     storage.Offset(c.Start),
			Time:      storage.Time(c.Time),
		}
	case *intrav1.MetadataCommand_ForgetSegments:
		c := b.ForgetSegments
		return &ForgetSegments{
			TopicName: c.TopicName,
			Topic:     storage.TopicUID(d.id(c.TopicUid)),
			Range:     d.rangeID(c.Range),
			BeforeSeq: c.BeforeSeq,
		}
	case *intrav1.MetadataCommand_AddTimeMarks:
		c := b.AddTimeMarks
		return &AddTimeMarks{
			TopicName: c.TopicName, Range: d.rangeID(c.Range), From: storage.Offset(c.From),
			Marks: timeindex.FromProto(c.Marks),
		}
	case *intrav1.MetadataCommand_TrimRange:
		c := b.TrimRange
		return &TrimRange{TopicName: c.TopicName, Range: d.rangeID(c.Range), Before: storage.Offset(c.Before)}
	case *intrav1.MetadataCommand_SetKeyRuns:
		c := b.SetKeyRuns
		return &SetKeyRuns{TopicName: c.TopicName, Range: d.rangeID(c.Range), Keys: decodeKeyRuns(c.Keys)}
	case *intrav1.MetadataCommand_CorrectTimes:
		c := b.CorrectTimes
		return &CorrectTimes{
			TopicName:     c.TopicName,
			Topic:         storage.TopicUID(d.id(c.TopicUid)),
			Beyond:        storage.Time(c.Beyond),
			Now:           storage.Time(c.Now),
			ExpectVersion: c.ExpectVersion,
			Until:         storage.Time(c.Until),
			By:            storage.Time(c.By),
		}
	}
	return nil
}
