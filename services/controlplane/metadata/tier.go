package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// MaxBucketURL bounds the URL of a bucket, in bytes.
const MaxBucketURL = 1024

// findTierableSegment finds a sealed segment that tier commands may change. A draining topic
// allows only uploads, because it drops the replicas of a segment once it has an object.
func (s *state) findTierableSegment(
	name string, uid storage.TopicUID, id storage.SegmentID, isUpload bool,
) (*Topic, *Range, *Segment, Result) {
	t, r, seg, refused := s.findSealedSegment(name, uid, id)
	if seg == nil {
		return nil, nil, nil, refused
	}
	res := Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg}
	switch {
	case t.State != TopicActive && !(isUpload && t.IsDraining()):
		res.Detail = "the topic is being deleted"
	case seg.DeleteTime() != 0:
		res.Detail = "the segment precedes the start of its range"
	default:
		return t, r, seg, res
	}
	return nil, nil, nil, res
}

// RaiseAttempt reserves object name Expect+1 for a sealed segment, if Expect is the latest attempt.
// Each name belongs to one upload, so after an unknown outcome the caller must re-read and raise
// again.
type RaiseAttempt struct {
	TopicName string
	Topic     storage.TopicUID
	Segment   storage.SegmentID
	Expect    uint32
	// Renew allows replacing an object whose corruption affects no record. The old object stays
	// valid until the new one is marked.
	Renew bool
}

func (c *RaiseAttempt) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *RaiseAttempt) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

func (c *RaiseAttempt) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_RaiseAttempt{RaiseAttempt: &intrav1.RaiseAttempt{
		TopicName:     c.TopicName,
		TopicUid:      c.Topic[:],
		Segment:       segmentKey(c.Segment),
		ExpectAttempt: c.Expect,
		Renew:         c.Renew,
	}}
}

func (d *decoder) decodeRaiseAttempt(p *intrav1.RaiseAttempt) *RaiseAttempt {
	return &RaiseAttempt{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Segment:   d.segmentID(p.Segment),
		Expect:    p.ExpectAttempt,
		Renew:     p.Renew,
	}
}

func (c *RaiseAttempt) apply(s *state) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment, true)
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

// MarkTiered records a sealed segment's object, if Attempt is current and the uploaded data matches
// the metadata. It always rejects an obsolete name. It is idempotent.
type MarkTiered struct {
	TopicName   string
	Topic       storage.TopicUID
	Segment     storage.SegmentID
	Attempt     uint32
	DataBytes   uint64
	Digest      storage.Digest
	ObjectBytes uint64 // footer included
	Bucket      string
	Time        storage.Time
}

func (c *MarkTiered) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *MarkTiered) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

func (c *MarkTiered) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_MarkTiered{MarkTiered: &intrav1.MarkTiered{
		TopicName:   c.TopicName,
		TopicUid:    c.Topic[:],
		Segment:     segmentKey(c.Segment),
		Attempt:     c.Attempt,
		DataBytes:   c.DataBytes,
		Digest:      uint64(c.Digest),
		ObjectBytes: c.ObjectBytes,
		Bucket:      c.Bucket,
		Time:        int64(c.Time),
	}}
}

func (d *decoder) decodeMarkTiered(p *intrav1.MarkTiered) *MarkTiered {
	return &MarkTiered{
		TopicName:   p.TopicName,
		Topic:       storage.TopicUID(d.id(p.TopicUid)),
		Segment:     d.segmentID(p.Segment),
		Attempt:     p.Attempt,
		DataBytes:   p.DataBytes,
		Digest:      storage.Digest(p.Digest),
		ObjectBytes: p.ObjectBytes,
		Bucket:      p.Bucket,
		Time:        storage.Time(p.Time),
	}
}

func (c *MarkTiered) apply(s *state) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment, true)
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
		// The name of any other attempt is obsolete, so the sweep may have deleted its object
		// (INV-T4, INV-T7).
		res.Detail = "this is not the current upload attempt"
		return res
	case c.DataBytes != bytes || c.Digest != digest:
		// The replica was not the sealed data, or a loss was recorded during the upload (INV-T13).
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
		Attempt: c.Attempt, Bytes: c.ObjectBytes, Time: at,
		Location: s.interner.internLocation(locationKey{bucket: c.Bucket}),
	}
	return s.replaceSealed(t, r, &next)
}

// hasCurrentObject reports whether the segment has an up-to-date object of its own, as opposed to a
// restored or outdated one.
func (s *Segment) hasCurrentObject() bool {
	return s.Object != nil && s.Object.Origin == nil && !s.Outdated()
}

// ownsObject reports whether the segment's recorded object is its own upload with this attempt. The
// attempt of a restored object is that of another topic.
func (s *Segment) ownsObject(attempt uint32) bool {
	return s.Object != nil && s.Object.Origin == nil && s.Object.Attempt == attempt
}

// Outdated reports whether the segment's object predates its recorded loss.
func (s *Segment) Outdated() bool {
	l := s.Loss()
	return s.Object != nil && l != nil && s.Object.Time <= l.Time
}

// ForgetObject removes a corrupt object from the metadata. It requires a local replica.
type ForgetObject struct {
	TopicName string
	Topic     storage.TopicUID
	Segment   storage.SegmentID
	Attempt   uint32
}

func (c *ForgetObject) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *ForgetObject) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

func (c *ForgetObject) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_ForgetObject{ForgetObject: &intrav1.ForgetObject{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Segment:   segmentKey(c.Segment),
		Attempt:   c.Attempt,
	}}
}

func (d *decoder) decodeForgetObject(p *intrav1.ForgetObject) *ForgetObject {
	return &ForgetObject{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Segment:   d.segmentID(p.Segment),
		Attempt:   p.Attempt,
	}
}

func (c *ForgetObject) apply(s *state) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment, false)
	if seg == nil {
		return res
	}
	isAttemptOver := c.Attempt < seg.Attempt || (c.Attempt == seg.Attempt && !seg.Uploading)
	switch {
	case seg.Object == nil && c.Attempt > 0 && isAttemptOver:
		res.Outcome, res.Already = OutcomeOK, true
		return res
	case seg.Object == nil || seg.Object.Attempt != c.Attempt:
		res.Detail = "the segment has another object, or none"
		return res
	case len(seg.Replicas) == 0:
		// The object is the last copy, and some of its records may still be readable.
		res.Detail = "the metadata lists no local replica"
		return res
	}
	next := *seg
	next.Object = nil              // with no upload in progress, the name is now obsolete
	next.LocalWanted = MaxReplicas // restore full local replication
	return s.replaceSealed(t, r, &next)
}

// DropLocal lowers the target number of local replicas of a tiered segment whose replica version is
// ExpectVersion.
type DropLocal struct {
	TopicName     string
	Topic         storage.TopicUID
	Segment       storage.SegmentID
	ExpectVersion uint64
	Wanted        int
}

func (c *DropLocal) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *DropLocal) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

func (c *DropLocal) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_DropLocal{DropLocal: &intrav1.DropLocal{
		TopicName:     c.TopicName,
		TopicUid:      c.Topic[:],
		Segment:       segmentKey(c.Segment),
		ExpectVersion: c.ExpectVersion,
		Wanted:        uint32(c.Wanted),
	}}
}

func (d *decoder) decodeDropLocal(p *intrav1.DropLocal) *DropLocal {
	return &DropLocal{
		TopicName:     p.TopicName,
		Topic:         storage.TopicUID(d.id(p.TopicUid)),
		Segment:       d.segmentID(p.Segment),
		ExpectVersion: p.ExpectVersion,
		Wanted:        int(min(p.Wanted, MaxReplicas+1)),
	}
}

func (c *DropLocal) apply(s *state) Result {
	t, r, seg, res := s.findTierableSegment(c.TopicName, c.Topic, c.Segment, false)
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
