package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// CorrectTimes adjusts the timestamps of sealed segments after a clock jump. After a backward jump,
// times later than Beyond become Now. After a forward jump, By is added to times up to Until, once
// per Until. ExpectVersion keeps a delayed duplicate from affecting newer segments.
type CorrectTimes struct {
	TopicName     string
	Topic         storage.TopicUID
	Beyond, Now   storage.Time
	ExpectVersion uint64
	Until         storage.Time
	By            storage.Time
}

func (c *CorrectTimes) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *CorrectTimes) Of() (string, storage.RangeID) {
	return c.TopicName, storage.RangeID{Topic: c.Topic}
}

func (c *CorrectTimes) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_CorrectTimes{CorrectTimes: &intrav1.CorrectTimes{
		TopicName:     c.TopicName,
		TopicUid:      c.Topic[:],
		Beyond:        int64(c.Beyond),
		Now:           int64(c.Now),
		ExpectVersion: c.ExpectVersion,
		Until:         int64(c.Until),
		By:            int64(c.By),
	}}
}

func (d *decoder) decodeCorrectTimes(p *intrav1.CorrectTimes) *CorrectTimes {
	return &CorrectTimes{
		TopicName:     p.TopicName,
		Topic:         storage.TopicUID(d.id(p.TopicUid)),
		Beyond:        storage.Time(p.Beyond),
		Now:           storage.Time(p.Now),
		ExpectVersion: p.ExpectVersion,
		Until:         storage.Time(p.Until),
		By:            storage.Time(p.By),
	}
}

func (c *CorrectTimes) apply(s *state) Result {
	t := s.topic(c.Topic)
	switch {
	case t == nil:
		return reject(OutcomeNotFound, "no topic has this uid")
	case t.Name != c.TopicName:
		return reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
	}
	res := Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: t.MetaVersion}
	isForward := c.By != 0
	next, changed := t.withTimes(c.correctTime, s.interner)
	if !isForward {
		// If CorrectedUntil stayed in the future, later forward jumps would look like duplicates.
		next.CorrectedUntil = c.correctTime(t.CorrectedUntil)
		changed = changed || next.CorrectedUntil != t.CorrectedUntil
	}
	switch {
	case !c.hasValidTimes() || c.ExpectVersion > t.MetaVersion:
		res.Outcome, res.Detail = OutcomeInvalid, "malformed correction of times"
	case isForward && c.Until <= t.CorrectedUntil, !isForward && !changed:
		// Adding By is not idempotent, so CorrectedUntil records the last forward jump. A repeated
		// backward correction simply finds no time to change.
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

func (c *CorrectTimes) hasValidTimes() bool {
	if c.By != 0 {
		return c.By > 0 && c.Until > 0
	}
	return c.Now > 0 && c.Now <= c.Beyond
}

// correctTime returns the corrected value of a timestamp. A forward jump leaves 0 unchanged,
// because it means that the time is not set.
func (c *CorrectTimes) correctTime(at storage.Time) storage.Time {
	isForward := c.By != 0
	switch {
	case isForward && at > 0 && at <= c.Until:
		return at + c.By
	case !isForward && at > c.Beyond:
		return c.Now
	}
	return at
}

// withTimes returns the topic with adjusted restore and segment timestamps.
func (t *Topic) withTimes(correct func(storage.Time) storage.Time, c *interner) (_ *Topic, changed bool) {
	next := *t
	next.MetaVersion++
	next.RestoreTime = correct(t.RestoreTime)
	changed = next.RestoreTime != t.RestoreTime
	next.Compaction.Markers = slices.Clone(t.Compaction.Markers)
	for i, was := range t.Compaction.Markers {
		s := &next.Compaction.Markers[i]
		s.RequestTime, s.Time = correct(s.RequestTime), correct(s.Time)
		changed = changed || s.Time != was.Time
	}
	next.ranges = slices.Clone(t.ranges)
	for i, r := range t.ranges {
		other := *r
		other.Sealed = slices.Clone(r.Sealed)
		for k, seg := range r.Sealed {
			now, d := *seg, seg.Details()
			d.DeleteTime = correct(d.DeleteTime)
			if d.Folded != nil {
				d.Folded = correctFoldedTimes(&now, *d.Folded, correct)
			} else {
				now.CreateTime, now.SealTime = correct(now.CreateTime), correct(now.SealTime)
			}
			if now.CreateTime != seg.CreateTime || now.SealTime != seg.SealTime || d.DeleteTime != seg.DeleteTime() {
				other.Sealed[k], changed = c.withDetails(now, d), true
			}
		}
		other.correctCompactionTimes(correct)
		if other.ExpiredUntil != 0 {
			other.ExpiredUntil = correct(other.ExpiredUntil)
		}
		next.ranges[i] = &other
	}
	next.owners = ownersOf(next.ranges)
	return &next, changed
}
