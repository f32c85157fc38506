package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// AdvanceStart moves a range's start offset to the end of a sealed segment. It never moves it back.
type AdvanceStart struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	Start     storage.Offset
	Time      storage.Time
}

func (c *AdvanceStart) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *AdvanceStart) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *AdvanceStart) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_AdvanceStart{AdvanceStart: &intrav1.AdvanceStart{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Range:     rangeKey(c.Range),
		Start:     uint64(c.Start),
		Time:      int64(c.Time),
	}}
}

func (d *decoder) decodeAdvanceStart(p *intrav1.AdvanceStart) *AdvanceStart {
	return &AdvanceStart{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Range:     d.rangeID(p.Range),
		Start:     storage.Offset(p.Start),
		Time:      storage.Time(p.Time),
	}
}

func (c *AdvanceStart) apply(s *state) Result {
	t, r, refused := s.findRange(c.TopicName, c.Topic, c.Range)
	if t == nil {
		return refused
	}
	res := Result{UID: t.UID, MetaVersion: t.MetaVersion}
	if c.Start <= r.Start {
		res.Outcome, res.Already = OutcomeOK, true
		return res
	}
	// This shard also stores the transactions, so no commit can come between this check and the
	// trim.
	if t.IsStaging() && c.Start > s.transactions.FindFirstHeld(r.ID) {
		res.Outcome, res.Detail = OutcomeConflict, "an unfinished transaction has batches before that offset"
		return res
	}
	next := *r
	next.Sealed = slices.Clone(r.Sealed)
	// The expired entries stay until ForgetSegments, so that the sweep can count their grace period
	// from DeleteTime. That time must not be 0, which means that a segment has not expired.
	reached := false
	for i, seg := range r.Sealed {
		if seg.End.Next() > c.Start {
			break
		}
		reached = seg.End.Next() == c.Start
		if r.Partition.Pinned && s.level >= storage.LevelPartitionerChoice && seg.End.Holds(seg.Base) {
			next.ExpiredUntil = seg.SealTime
		}
		if d := seg.Details(); d.DeleteTime == 0 {
			d.DeleteTime = max(c.Time, 1)
			next.Sealed[i] = s.interner.withDetails(*seg, d)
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

// ForgetSegments removes the segments below BeforeSeq, which must all precede the range's start
// offset. It is idempotent.
type ForgetSegments struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	BeforeSeq uint32
}

func (c *ForgetSegments) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *ForgetSegments) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *ForgetSegments) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_ForgetSegments{ForgetSegments: &intrav1.ForgetSegments{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Range:     rangeKey(c.Range),
		BeforeSeq: c.BeforeSeq,
	}}
}

func (d *decoder) decodeForgetSegments(p *intrav1.ForgetSegments) *ForgetSegments {
	return &ForgetSegments{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Range:     d.rangeID(p.Range),
		BeforeSeq: p.BeforeSeq,
	}
}

func (c *ForgetSegments) apply(s *state) Result {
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
	for n < len(r.Sealed) && r.Sealed[n].ID.Seq < c.BeforeSeq {
		if r.Sealed[n].DeleteTime() == 0 {
			return Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Segment: r.Sealed[n],
				Detail: "a segment does not precede the start"}
		}
		n++
	}
	if n == 0 {
		return Result{Outcome: OutcomeOK, Already: true, UID: t.UID, MetaVersion: t.MetaVersion}
	}
	next := *r
	next.Sealed = slices.Clone(r.Sealed[n:])
	t = t.withRange(&next)
	s.put(t)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion}
}
