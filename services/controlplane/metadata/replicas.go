package metadata

import (
	"cmp"
	"math"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// ReplicaChange is a step in the lifecycle of a sealed segment's replica.
type ReplicaChange uint8

// Replica changes. Incoming records the target before any data is sent. Confirm turns a verified
// target into a replica. Drop removes either, after which its files may be deleted.
const (
	ReplicaIncoming ReplicaChange = 1
	ReplicaConfirm  ReplicaChange = 2
	ReplicaDrop     ReplicaChange = 3
)

// UpdateReplicas applies one ReplicaChange to a sealed segment whose replica version is
// ExpectVersion. A replica is dropped only if Wanted replicas remain (fewer after eviction, and
// none after expiry). With Gone, one is enough, but no proposer sets Gone: the replica of a
// decommissioned or removed broker is dropped like any other. An immediate retry succeeds.
type UpdateReplicas struct {
	TopicName     string
	Topic         storage.TopicUID
	Segment       storage.SegmentID
	ExpectVersion uint64
	Change        ReplicaChange
	Broker        storage.BrokerID
	Boot          storage.Boot // for Confirm; stored only in the log
	Gone          bool
	Wanted        int // for Drop: the policy's current replication factor, or 0 for the segment's own
}

func (c *UpdateReplicas) routingName() (string, bool) { return c.TopicName, true }

func (c *UpdateReplicas) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_UpdateReplicas{UpdateReplicas: &intrav1.UpdateReplicas{
		TopicName:     c.TopicName,
		TopicUid:      c.Topic[:],
		Segment:       segmentKey(c.Segment),
		ExpectVersion: c.ExpectVersion,
		Change:        intrav1.ReplicaChange(c.Change),
		Broker:        uint64(c.Broker),
		Boot:          uint64(c.Boot),
		Gone:          c.Gone,
		Wanted:        uint32(c.Wanted),
	}}
}

func (d *decoder) decodeUpdateReplicas(p *intrav1.UpdateReplicas) *UpdateReplicas {
	if p.Change < 0 || p.Change > 255 {
		d.bad = true
	}
	return &UpdateReplicas{
		TopicName:     p.TopicName,
		Topic:         storage.TopicUID(d.id(p.TopicUid)),
		Segment:       d.segmentID(p.Segment),
		ExpectVersion: p.ExpectVersion,
		Change:        ReplicaChange(p.Change),
		Broker:        storage.BrokerID(p.Broker),
		Boot:          storage.Boot(p.Boot),
		Gone:          p.Gone,
		Wanted:        int(p.Wanted),
	}
}

// apply changes the replica set of a sealed segment. A broker that is neither a replica nor
// incoming may delete its files.
func (c *UpdateReplicas) apply(s *state) Result {
	t, r, seg, refused := s.findSealedSegment(c.TopicName, c.Topic, c.Segment)
	if seg == nil {
		return refused
	}
	res := Result{UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg}
	no := func(o Outcome, detail string) Result {
		res.Outcome, res.Detail = o, detail
		return res
	}
	if !c.isWellFormed() {
		return no(OutcomeInvalid, "malformed change of replicas")
	}
	if seg.Compacted() != nil {
		return no(OutcomeConflict, "the segment is compacted")
	}
	isReplica, isIncoming := slices.Contains(seg.Replicas, c.Broker), slices.Contains(seg.Incoming(), c.Broker)
	// The command has no nonce. A retry is recognized by its effect: the version is one higher than
	// expected, and the broker is already in the requested state.
	if uint64(seg.ReplicaVersion) == c.ExpectVersion+1 && c.hasTakenEffect(isReplica, isIncoming) {
		res.Outcome, res.Already = OutcomeOK, true
		return res
	}
	// Before a drop, the proposer has verified the other replicas or the object at ExpectVersion.
	// That check says nothing about a later replica set.
	if uint64(seg.ReplicaVersion) != c.ExpectVersion {
		return no(OutcomeConflict, "the replica set has changed")
	}
	next, d := *seg, seg.Details()
	without := func(list []storage.BrokerID) []storage.BrokerID {
		return slices.DeleteFunc(slices.Clone(list), func(b storage.BrokerID) bool { return b == c.Broker })
	}
	switch c.Change {
	case ReplicaIncoming:
		if isReplica || isIncoming {
			return no(OutcomeConflict, "the broker already has or is receiving a replica")
		}
		if len(seg.Replicas)+len(d.Incoming) >= MaxReplicas {
			return no(OutcomeLimit, "a segment has at most 16 replicas, incoming ones included")
		}
		d.Incoming = append(slices.Clone(d.Incoming), c.Broker)
	case ReplicaConfirm:
		// A target that was dropped in the meantime may already be deleting its files.
		if !isIncoming {
			return no(OutcomeConflict, "the broker is not receiving a replica")
		}
		d.Incoming, next.Replicas = without(d.Incoming), append(slices.Clone(seg.Replicas), c.Broker)
	case ReplicaDrop:
		if !isReplica && !isIncoming {
			return no(OutcomeConflict, "the broker has no replica")
		}
		// An incoming replica is unverified, so it does not count, and it can always be dropped.
		if isReplica && len(seg.Replicas)-1 < c.countRequiredReplicas(seg) {
			return no(OutcomeConflict, "too few replicas would remain")
		}
		d.Incoming, next.Replicas = without(d.Incoming), without(seg.Replicas)
	}
	if len(d.Incoming) == 0 {
		d.Incoming = nil
	}
	next.Replicas = internReplicas(s.interner, next.Replicas)
	next.ReplicaVersion++
	return s.replaceSealed(t, r, s.interner.withDetails(next, d))
}

func (c *UpdateReplicas) isWellFormed() bool {
	isKnownChange := c.Change >= ReplicaIncoming && c.Change <= ReplicaDrop
	lacksBoot := c.Change == ReplicaConfirm && c.Boot == 0
	isValidCount := c.Wanted >= 0 && c.Wanted <= MaxReplicas
	return c.Broker != 0 && isKnownChange && !lacksBoot && isValidCount
}

// hasTakenEffect reports whether the broker is in the state that the change leads to.
func (c *UpdateReplicas) hasTakenEffect(isReplica, isIncoming bool) bool {
	switch c.Change {
	case ReplicaIncoming:
		return isIncoming
	case ReplicaConfirm:
		return isReplica
	case ReplicaDrop:
		return !isReplica && !isIncoming
	}
	return false
}

// countRequiredReplicas returns how many confirmed replicas must remain after a drop. An eviction
// can lower that to 0, because DropLocal has checked that the segment has an object.
func (c *UpdateReplicas) countRequiredReplicas(seg *Segment) int {
	wanted := seg.WantedReplicas(cmp.Or(c.Wanted, int(seg.ReplicationFactor)))
	switch {
	case seg.DeleteTime() != 0: // the segment has expired
		return 0
	case c.Gone: // the broker was decommissioned or removed
		return min(wanted, 1)
	}
	return wanted
}

// ResolveSegment records an operator's decision that a sealed segment has lost Regions and
// everything from LostFrom, with the length and digest of the remainder. A loss can only grow.
// LostFrom is past the end if only Regions are lost.
type ResolveSegment struct {
	TopicName     string
	Topic         storage.TopicUID
	Segment       storage.SegmentID
	ExpectVersion uint64
	Nonce         Nonce
	LostFrom      storage.Offset
	DataBytes     uint64
	Digest        storage.Digest
	Time          storage.Time
	Regions       []LostRegion // including those already recorded
}

func (c *ResolveSegment) routingName() (string, bool) { return c.TopicName, true }

func (c *ResolveSegment) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_ResolveSegment{ResolveSegment: &intrav1.ResolveSegment{
		TopicName:     c.TopicName,
		TopicUid:      c.Topic[:],
		Segment:       segmentKey(c.Segment),
		ExpectVersion: c.ExpectVersion,
		Nonce:         c.Nonce[:],
		LostFrom:      uint64(c.LostFrom),
		DataBytes:     c.DataBytes,
		Digest:        uint64(c.Digest),
		Time:          int64(c.Time),
		Places:        placesToProto(c.Regions),
	}}
}

func (d *decoder) decodeResolveSegment(p *intrav1.ResolveSegment) *ResolveSegment {
	return &ResolveSegment{
		TopicName:     p.TopicName,
		Topic:         storage.TopicUID(d.id(p.TopicUid)),
		Segment:       d.segmentID(p.Segment),
		ExpectVersion: p.ExpectVersion,
		Nonce:         Nonce(d.id(p.Nonce)),
		LostFrom:      storage.Offset(p.LostFrom),
		DataBytes:     p.DataBytes,
		Digest:        storage.Digest(p.Digest),
		Time:          storage.Time(p.Time),
		Regions:       placesFromProto(p.Places),
	}
}

func (c *ResolveSegment) apply(s *state) Result {
	t, r, seg, refused := s.findSealedSegment(c.TopicName, c.Topic, c.Segment)
	if seg == nil {
		return refused
	}
	res := Result{UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg}
	no := func(o Outcome, detail string) Result {
		res.Outcome, res.Detail = o, detail
		return res
	}
	// oldEnd and newEnd are the ends of the data that remains before and after this command. The
	// segment's End does not change, so the offsets of later segments stay valid.
	oldEnd, _, _ := seg.Remaining()
	next, d := *seg, seg.Details()
	newEnd := storage.EndBefore(c.LostFrom)
	isSparse := d.Compacted != nil || r.Partition.Copied
	switch {
	case c.Nonce.IsZero():
		return no(OutcomeInvalid, "no nonce")
	case d.Loss != nil && d.Loss.Nonce == c.Nonce:
		res.Outcome, res.Already = OutcomeOK, true
		return res
	case uint64(seg.ReplicaVersion) != c.ExpectVersion:
		return no(OutcomeConflict, "the segment has changed since")
	case c.LostFrom < seg.Base || newEnd > oldEnd || (newEnd == oldEnd && !extendsLoss(d.Loss, c.Regions)):
		// A loss can only grow, because the replicas may already have discarded the lost data.
		return no(OutcomeInvalid, "the loss must begin in the segment, before what is lost already")
	case !validPlaces(c.Regions, seg.Base, newEnd, c.DataBytes, isSparse) || len(c.Regions) > s.rules().maxLostPlaces:
		return no(OutcomeInvalid, "malformed lost intervals")
	case newEnd > storage.EndBefore(seg.Base) && c.DataBytes == 0:
		return no(OutcomeInvalid, "records without bytes")
	}
	d.Loss = &Loss{
		From: c.LostFrom, DataBytes: c.DataBytes, Digest: c.Digest, Time: c.Time, Nonce: c.Nonce, Regions: c.Regions,
	}
	if seg.Object != nil {
		// The object still has the lost data, and must be replaced. Outdated detects that by
		// comparing times, so the loss must not predate the object, whatever the clocks say.
		d.Loss.Time = max(c.Time, seg.Object.Time)
		// After an earlier loss, the object can differ from both the seal and the new remainder. It
		// can then be verified only if its content is recorded.
		if held := seg.Stored(); held != (Extent{seg.End, seg.DataBytes, seg.Digest}) {
			d.Loss.Object = held
		}
		// Undoing the eviction makes brokers download the remainder, which they then upload as a
		// new object. A compacted segment never has replicas, so a compaction pass rewrites it.
		if d.Compacted == nil {
			next.LocalWanted = MaxReplicas
		}
		if newEnd == storage.EndBefore(seg.Base) { // nothing remains to be stored
			next.Object = nil
		}
	}
	next.ReplicaVersion++
	return s.replaceSealed(t, r, next.With(d))
}

// extendsLoss reports whether places is a strict superset of the recorded losses.
func extendsLoss(was *Loss, places []LostRegion) bool {
	if was == nil {
		return len(places) > 0
	}
	for _, p := range was.Regions {
		if !slices.Contains(places, p) {
			return false
		}
	}
	return len(places) > len(was.Regions)
}

// findSealedSegment finds a sealed segment, or returns nil and the rejection.
func (s *state) findSealedSegment(
	name string, uid storage.TopicUID, id storage.SegmentID,
) (*Topic, *Range, *Segment, Result) {
	t, r, refused := s.findRange(name, uid, id.Range)
	if t == nil {
		return nil, nil, nil, refused
	}
	seg := t.SegmentOrCompacted(id)
	switch {
	case seg == nil && r.FoldedAt(id.Seq) != nil:
		return nil, nil, nil, Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the segment is folded",
		}
	case seg == nil && r.CompactedAt(id.Seq) != nil:
		return nil, nil, nil, Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the segment is compacted",
		}
	case seg == nil:
		return nil, nil, nil, Result{
			Outcome: OutcomeNotFound, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "no such segment",
		}
	case seg.State != SegmentSealed:
		return nil, nil, nil, Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg,
			Detail: "the segment is " + seg.State.String() + ", not sealed"}
	case seg.ReplicaVersion == math.MaxUint32: // the version would wrap around
		return nil, nil, nil, Result{
			Outcome:     OutcomeLimit,
			UID:         t.UID,
			MetaVersion: t.MetaVersion,
			Segment:     seg,
			Detail:      "the replicas have changed too often",
		}
	}
	return t, r, seg, Result{}
}

// replaceSealed stores a new version of a sealed segment.
func (s *state) replaceSealed(t *Topic, r *Range, seg *Segment) Result {
	next := *r
	next.Sealed = slices.Clone(r.Sealed) // older versions of the range keep theirs
	i, _ := slices.BinarySearchFunc(next.Sealed, seg.ID.Seq, func(s *Segment, seq uint32) int {
		return cmpUint32(s.ID.Seq, seq)
	})
	next.Sealed[i] = seg
	t = t.withRange(&next)
	s.put(t)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg}
}

// CountReplicasOn counts the topic's open and sealed segments that have a replica on a broker.
func (t *Topic) CountReplicasOn(b storage.BrokerID) (open, closed int) {
	for _, rng := range t.Ranges() {
		if rng.Open != nil && slices.Contains(rng.Open.Replicas, b) {
			open++
		}
		for _, seg := range rng.Sealed {
			if t.NeedsReplicas(seg) && slices.Contains(seg.Replicas, b) {
				closed++
			}
		}
	}
	return open, closed
}
