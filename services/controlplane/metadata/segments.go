package metadata

import (
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// findRange finds the topic and range of a segment command. It rejects a range of a different
// topic, whose lock the proposer did not hold.
func (s *state) findRange(name string, uid storage.TopicUID, id storage.RangeID) (*Topic, *Range, Result) {
	t := s.topic(uid)
	switch {
	case t == nil:
		return nil, nil, reject(OutcomeNotFound, "no topic has this uid")
	case t.Name != name:
		return nil, nil, reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
	case id.Topic != uid:
		return nil, nil, reject(OutcomeTopicMismatch, "the range belongs to another topic")
	}
	r := t.Range(id)
	if r == nil {
		return nil, nil, Result{
			Outcome: OutcomeNotFound, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "no such range",
		}
	}
	return t, r, Result{}
}

// OpenSegment opens the next segment of a range. It is rejected if a segment is open, Seq is not
// the next one, or Base is not the sealed end. A retry with the same nonce returns the segment,
// even if it has since been sealed.
type OpenSegment struct {
	TopicName         string
	Topic             storage.TopicUID
	Range             storage.RangeID
	Seq               uint32
	Base              storage.Offset
	Nonce             Nonce
	Replicas          []storage.BrokerID
	Quorum            int
	ReplicationFactor int
	PrimaryBoot       storage.Boot
	Header            []byte
	Time              storage.Time
	// Leader replaces Range.Leader, so that a partition's leader moves together with its primary.
	Leader storage.BrokerID
}

func (c *OpenSegment) routingName() (string, bool) { return c.TopicName, true }

func (c *OpenSegment) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_OpenSegment{OpenSegment: c.toProto()}
}

func (c *OpenSegment) toProto() *intrav1.OpenSegment {
	return &intrav1.OpenSegment{
		TopicName:         c.TopicName,
		TopicUid:          c.Topic[:],
		Range:             rangeKey(c.Range),
		Seq:               c.Seq,
		Base:              uint64(c.Base),
		Nonce:             c.Nonce[:],
		Replicas:          brokersToProto(c.Replicas),
		Quorum:            uint32(c.Quorum),
		ReplicationFactor: uint32(c.ReplicationFactor),
		PrimaryBoot:       uint64(c.PrimaryBoot),
		Header:            c.Header,
		Time:              int64(c.Time),
		Leader:            uint64(c.Leader),
	}
}

func (d *decoder) decodeOpenSegment(p *intrav1.OpenSegment) *OpenSegment {
	return &OpenSegment{
		TopicName:         p.TopicName,
		Topic:             storage.TopicUID(d.id(p.TopicUid)),
		Range:             d.rangeID(p.Range),
		Seq:               p.Seq,
		Base:              storage.Offset(p.Base),
		Nonce:             Nonce(d.id(p.Nonce)),
		Replicas:          brokersFromProto(p.Replicas),
		Quorum:            int(p.Quorum),
		ReplicationFactor: int(p.ReplicationFactor),
		PrimaryBoot:       storage.Boot(p.PrimaryBoot),
		Header:            p.Header,
		Time:              storage.Time(p.Time),
		Leader:            storage.BrokerID(p.Leader),
	}
}

func (c *OpenSegment) apply(s *state) Result {
	t, r, refused := s.findRange(c.TopicName, c.Topic, c.Range)
	if t == nil {
		return refused
	}
	if seg := r.Segment(c.Seq); seg != nil && seg.openedBy(c.Nonce) {
		return Result{Outcome: OutcomeOK, Already: true, UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg}
	}
	next, refused := s.withOpenSegment(t, r, c)
	if next == nil {
		return refused
	}
	t = t.withRange(next)
	s.put(t)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion, Segment: next.Open}
}

// withOpenSegment returns r with the segment that c opens, or why it may not be opened.
func (s *state) withOpenSegment(t *Topic, r *Range, c *OpenSegment) (*Range, Result) {
	conflict := func(detail string) (*Range, Result) {
		return nil, Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: r.Open, Detail: detail,
		}
	}
	if detail := s.rules().malformedOpen(c); detail != "" {
		return nil, Result{Outcome: OutcomeInvalid, UID: t.UID, MetaVersion: t.MetaVersion, Detail: detail}
	}
	// Together, these checks let only one of several competing coordinators open the segment, and
	// keep the range's offsets free of holes and overlaps (INV-D4).
	switch {
	case t.State != TopicActive:
		return conflict("the topic is being deleted")
	case r.State != RangeActive:
		return conflict("the range is " + r.State.String())
	case r.Open != nil:
		return conflict("the range has an open segment")
	case c.Seq != r.NextSegment:
		return conflict("the range's last segment has changed")
	case storage.End(c.Base) != r.SealedEnd:
		return conflict("the base is not the end of the segment before")
	case t.segments >= s.rules().maxSegments || r.NextSegment == ^uint32(0):
		return nil, Result{
			Outcome: OutcomeLimit, UID: t.UID, MetaVersion: t.MetaVersion, Detail: s.rules().tooManySegments(),
		}
	}
	next := *r
	next.NextSegment++
	next.Leader = c.Leader
	next.Open = Segment{ID: storage.SegmentID{Range: r.ID, Seq: c.Seq}, State: SegmentOpen, Base: c.Base,
		Replicas: internReplicas(s.interner, c.Replicas), Quorum: uint8(c.Quorum),
		ReplicationFactor: uint8(c.ReplicationFactor), CreateTime: c.Time,
	}.With(Details{PrimaryBoot: c.PrimaryBoot, OpenNonce: c.Nonce, Header: slices.Clone(c.Header)})
	return &next, Result{}
}

// tooManySegments includes a remedy, because this limit blocks writes to the topic.
func (r *rules) tooManySegments() string {
	return fmt.Sprintf("the topic has %d segments, which is the limit: %s", r.maxSegments, SegmentLimitHelp)
}

// SegmentLimitHelp tells an operator how to stay below the segment limit.
const SegmentLimitHelp = "tier it to a working bucket at feature level 5 or higher, which lifts the limit " +
	"(see malachi tiering status), shorten its retention, or raise segment_max_bytes or segment_max_age in its policy"

// malformedOpen returns why c is invalid in any state, or "".
func (r *rules) malformedOpen(c *OpenSegment) string {
	n := len(c.Replicas)
	switch {
	case c.Nonce.IsZero():
		return "no nonce"
	case n < 1 || n > MaxReplicas:
		return "a replica set has 1 to 16 members"
	case c.ReplicationFactor < 1 || c.ReplicationFactor > MaxReplicas:
		return "a replication factor is 1 to 16"
	case c.Quorum != c.ReplicationFactor/2+1 && c.Quorum != c.ReplicationFactor:
		// Both choices guarantee that any two write quorums share a replica.
		return "the quorum is neither a majority of the replication factor nor all of it"
	case n < c.Quorum || n > c.ReplicationFactor:
		return "the set is smaller than the quorum or larger than the replication factor"
	case c.PrimaryBoot == 0:
		return "no boot of the primary"
	case len(c.Header) > r.maxSegmentHeader:
		return "the segment header is larger than 64 KiB"
	case c.Base > storage.MaxOffset:
		return "the base is beyond the largest offset"
	}
	for i, b := range c.Replicas {
		if b == 0 || slices.Contains(c.Replicas[:i], b) {
			return "a replica is duplicated or has no broker id"
		}
	}
	return ""
}

// SealSegment permanently records the end of an open segment; an empty segment becomes abandoned.
// Only the seal protocol proposes it. Next atomically opens the following segment. If the segment
// is already sealed, the result carries it, with OutcomeConflict unless the nonce matches.
type SealSegment struct {
	TopicName           string
	Topic               storage.TopicUID
	Segment             storage.SegmentID
	Nonce               Nonce
	End                 storage.End
	DataBytes           uint64
	Digest              storage.Digest
	ProducerTableDigest storage.Digest
	ProducerTableBytes  uint32
	Holders             []storage.BrokerID // fenced replicas that have all the data; stored only in the log
	Time                storage.Time
	Reason              SealReason
	Next                *OpenSegment
	// DeclaredLost lists replicas that an operator declared lost (SealOperator only). Each counts
	// as an empty replica, and a possible loss after the end is recorded.
	DeclaredLost []storage.BrokerID
	// Unused is the number of offsets without a record, in a copied range.
	Unused uint64
	// Controls is the number of control batches, or 0 if it is unknown. It requires
	// feature level 10.
	Controls uint8
}

func (c *SealSegment) routingName() (string, bool) { return c.TopicName, true }

func (c *SealSegment) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_SealSegment{SealSegment: c.toProto()}
}

func (c *SealSegment) toProto() *intrav1.SealSegment {
	p := &intrav1.SealSegment{
		TopicName:           c.TopicName,
		TopicUid:            c.Topic[:],
		Segment:             segmentKey(c.Segment),
		Nonce:               c.Nonce[:],
		End:                 uint64(c.End),
		DataBytes:           c.DataBytes,
		Digest:              uint64(c.Digest),
		ProducerTableDigest: uint64(c.ProducerTableDigest),
		ProducerTableBytes:  c.ProducerTableBytes,
		Votes:               brokersToProto(c.Holders),
		Time:                int64(c.Time),
		Reason:              intrav1.SealReason(c.Reason),
		Gone:                brokersToProto(c.DeclaredLost),
		Controls:            uint32(c.Controls),
		Unused:              c.Unused,
	}
	if c.Next != nil {
		p.Next = c.Next.toProto()
	}
	return p
}

func (d *decoder) decodeSealSegment(p *intrav1.SealSegment) *SealSegment {
	c := &SealSegment{
		TopicName:           p.TopicName,
		Topic:               storage.TopicUID(d.id(p.TopicUid)),
		Segment:             d.segmentID(p.Segment),
		Nonce:               Nonce(d.id(p.Nonce)),
		End:                 storage.End(p.End),
		DataBytes:           p.DataBytes,
		Digest:              storage.Digest(p.Digest),
		ProducerTableDigest: storage.Digest(p.ProducerTableDigest),
		ProducerTableBytes:  p.ProducerTableBytes,
		Holders:             brokersFromProto(p.Votes),
		Time:                storage.Time(p.Time),
		Reason:              SealReason(p.Reason),
		Controls:            uint8(min(p.Controls, MaxControls)),
		Unused:              p.Unused,
	}
	if len(p.Gone) > 0 {
		c.DeclaredLost = brokersFromProto(p.Gone)
	}
	if p.Reason < 0 || p.Reason > 255 {
		d.bad = true
	}
	if p.Next != nil {
		c.Next = d.decodeOpenSegment(p.Next)
	}
	return c
}

func (c *SealSegment) apply(s *state) Result {
	t, r, refused := s.findRange(c.TopicName, c.Topic, c.Segment.Range)
	if t == nil {
		return refused
	}
	seg := r.Segment(c.Segment.Seq)
	if seg == nil && c.Segment.Seq < r.NextSegment {
		return Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion,
			Detail: "the segment is sealed, and has been folded or removed",
		}
	}
	if seg == nil {
		return Result{Outcome: OutcomeNotFound, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "no such segment"}
	}
	// The first seal is final, because consumers and the next segment rely on its end. A competing
	// coordinator gets the recorded seal, and must adopt it.
	if seg.State != SegmentOpen {
		return recordedSeal(t, r, seg, c)
	}
	rules := s.rules()
	if c.Reason == SealBalance { // the vnode may not have adopted the level yet
		rules = rulesOf(max(s.level, storage.LevelBalance))
	}
	if detail := rules.malformedSeal(seg, c); detail != "" {
		return Result{Outcome: OutcomeInvalid, UID: t.UID, MetaVersion: t.MetaVersion, Detail: detail}
	}
	sealed := applySeal(r, seg, c)
	next := *r
	next.Open, next.SealedEnd = nil, sealed.End
	next.Sealed = withSealed(next.Sealed, sealed, s.rules().rememberedSeals)
	res := Result{Outcome: OutcomeOK, UID: t.UID, Segment: sealed}
	rng := &next
	if c.Next != nil {
		// The seal applies even if the next segment cannot be opened, for example because the topic
		// is being deleted.
		withNext, why := s.withOpenSegment(t, rng, c.Next)
		if withNext != nil {
			rng, res.Next = withNext, withNext.Open
		} else {
			res.Detail = why.Detail
		}
	}
	t = t.withRange(rng)
	// withRange has returned a copy that is not published yet, so it can still be modified.
	if len(c.DeclaredLost) > 0 {
		// The end has jumped by lostOffsetGap, so a mirror can no longer use its source's offsets.
		t.Partitions.Mirror = t.Partitions.Mirror.Interrupt()
	}
	if rng.State == RangeSealing {
		t.endSealingRange(rng, c.Time)
		t.owners = ownersOf(t.ranges)
	}
	s.put(t)
	res.MetaVersion = t.MetaVersion
	return res
}

// applySeal returns the open segment of r as sealed by c.
func applySeal(r *Range, seg *Segment, c *SealSegment) *Segment {
	sealed, d := *seg, seg.Details()
	sealed.State = SegmentSealed
	sealed.End = c.End
	sealed.SealTime = c.Time
	sealed.SealReason = c.Reason
	sealed.DataBytes = c.DataBytes
	sealed.Digest = c.Digest
	sealed.LocalWanted = MaxReplicas
	sealed.controls = uint8(min(uint64(c.Controls), sealed.countOffsets()))
	// With lost replicas, the operator has accepted the risk.
	sealed.BelowQuorum = len(c.DeclaredLost) == 0 && countVotes(seg, c.Holders, nil) < int(seg.Quorum)
	d.Unused = min(c.Unused, sealed.countOffsets())
	d.SealNonce = c.Nonce
	d.ProducerTableDigest = c.ProducerTableDigest
	d.ProducerTableBytes = c.ProducerTableBytes
	d.Header = nil // every replica file has it, and repair copies whole files
	if c.End == storage.EndBefore(seg.Base) {
		// An empty segment has no file to verify.
		sealed.State = SegmentAbandoned
		sealed.DataBytes = 0
		sealed.Digest = 0
		sealed.BelowQuorum = false
		if seg.Base == r.Start && len(c.DeclaredLost) == 0 {
			// Otherwise an idle range would keep this entry forever, as no earlier segment is left
			// to expire with it.
			d.DeleteTime = max(c.Time, 1)
		}
	}
	if len(c.DeclaredLost) > 0 {
		d.Loss = markTailLost(&sealed, c)
	}
	return sealed.With(d)
}

// recordedSeal returns the stored result for a segment that is already sealed.
func recordedSeal(t *Topic, r *Range, seg *Segment, c *SealSegment) Result {
	res := Result{
		Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: seg, Detail: "the segment is sealed",
	}
	if seg.sealedBy(c.Nonce) {
		res.Outcome = OutcomeOK
		res.Already = true
		res.Detail = ""
		if c.Next != nil {
			if n := r.Segment(seg.ID.Seq + 1); n != nil && n.openedBy(c.Next.Nonce) {
				res.Next = n
			}
		}
	}
	return res
}

// countVotes counts the distinct replicas of seg that are in brokers and not in except.
func countVotes(seg *Segment, brokers, except []storage.BrokerID) (n int) {
	for i, b := range brokers {
		if slices.Contains(seg.Replicas, b) && !slices.Contains(brokers[:i], b) && !slices.Contains(except, b) {
			n++
		}
	}
	return n
}

// lostOffsetGap is the offset gap added after a segment whose replicas were declared lost.
// Consumers may have read lost records, so their offsets must not be reused. It exceeds the
// capacity of any segment.
const lostOffsetGap = 1 << 40

// markTailLost marks a seal as having lost an unknown number of trailing records, and returns the
// loss.
func markTailLost(sealed *Segment, c *SealSegment) *Loss {
	sealed.State = SegmentSealed
	sealed.DataBytes = c.DataBytes
	sealed.Digest = c.Digest
	sealed.End = storage.EndBefore(min(c.End.Next(), storage.MaxOffset-lostOffsetGap) + lostOffsetGap)
	return &Loss{From: c.End.Next(), DataBytes: c.DataBytes, Digest: c.Digest, Time: c.Time, Nonce: c.Nonce}
}

// malformedSeal returns why c cannot seal the open segment seg, or "".
func (r *rules) malformedSeal(seg *Segment, c *SealSegment) string {
	switch {
	case c.Nonce.IsZero():
		return "no nonce"
	case c.End < storage.EndBefore(seg.Base):
		return "the end is before the base"
	case c.End > storage.EndAfter(storage.MaxOffset, 1):
		return "the end is beyond the largest offset"
	case c.End > storage.EndBefore(seg.Base) && c.DataBytes == 0:
		return "records without bytes"
	case c.Reason < SealSize || c.Reason > r.lastSealReason:
		return "no reason"
	}
	if len(c.DeclaredLost) > 0 && c.Reason != SealOperator {
		return "only an operator can declare replicas lost"
	}
	// A vote is a replica's response to the fence. Only a replica that has responded can have
	// reported records.
	votes := countVotes(seg, c.Holders, c.DeclaredLost)
	if votes == 0 && c.End > storage.EndBefore(seg.Base) {
		return "an end without a fence response"
	}
	// With n replicas and a write quorum of q, any n-q+1 replicas intersect every quorum. Some
	// voter therefore has each acknowledged record, and the old primary can commit no more. A lost
	// replica counts as an empty voter, and markTailLost records what that may have cost.
	votes += countVotes(seg, c.DeclaredLost, nil)
	if votes < seg.N()-int(seg.Quorum)+1 {
		return "fewer fence responses than the seal quorum"
	}
	if n := c.Next; n != nil {
		if len(c.DeclaredLost) > 0 {
			return "the segment after one with a loss must be opened separately"
		}
		isSameRange := n.Topic == c.Topic && n.TopicName == c.TopicName && n.Range == c.Segment.Range
		isAdjacent := n.Seq == c.Segment.Seq+1 && storage.EndBefore(n.Base) == c.End
		if !isSameRange || !isAdjacent {
			return "the next segment does not follow the sealed one"
		}
		if detail := r.malformedOpen(n); detail != "" {
			return "next segment: " + detail
		}
	}
	return ""
}
