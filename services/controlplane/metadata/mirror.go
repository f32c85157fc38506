package metadata

import (
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// A mirror's records are in copied ranges, which accept only the source's batches. Other ranges
// accept none of those. A promotion replaces each copied range through the seal protocol, so no
// copier can append after the topic's first record of its own (INV-B5).
//
// Some fields for mirrors, such as SealSegment.Unused, do not raise the level of their command.
// They occur only for a mirror, whose creation has required feature level 21.

// MaxCopiedSpan bounds the offsets of one segment of a mirror, as lostOffsetGap requires.
const MaxCopiedSpan = lostOffsetGap - 1

// IsMirror reports whether the topic is a mirror that has not been promoted. Only true can be
// outdated.
func (t *Topic) IsMirror() bool { return t.Partitions.Mirror.IsReadOnly() }

// HasCopiedHead reports whether a partition's writes would still go to a copied range.
func (t *Topic) HasCopiedHead() bool {
	return slices.ContainsFunc(t.owners, func(r *Range) bool { return r.Partition.Copied })
}

// IsBeingPromoted reports whether r is sealing because of a promotion that loses no record.
func (r *Range) IsBeingPromoted() bool {
	return r.State == RangeSealing && r.Partition.Copied && r.NextTimeline == r.ID.Timeline
}

// ExplainReadOnly says why a mirror refuses a change, and how to end that.
func (t *Topic) ExplainReadOnly() string {
	option := "--from FILE"
	if t.Partitions.Mirror.State == partition.Interrupted {
		option = "--source-lost"
	}
	return fmt.Sprintf("topic %s is a read-only mirror: to make it writable, run `malachi mirror promote %[1]s %s`",
		t.Name, option)
}

// CheckNotMirror returns storage.ErrConflict for a mirror. That is final only if t is current.
func (t *Topic) CheckNotMirror() error {
	if t.IsMirror() {
		return fmt.Errorf("%s: %w", t.ExplainReadOnly(), storage.ErrConflict)
	}
	return nil
}

// ExplainNotCopying says why a topic accepts no copies, or returns "" if it does.
func (t *Topic) ExplainNotCopying() string {
	switch t.Partitions.Mirror.State {
	case partition.Copying:
		return ""
	case partition.Interrupted:
		return fmt.Sprintf("a restore, a recovery or a loss has moved the offsets of mirror %s: delete it and copy it "+
			"again, or run `malachi mirror promote %[1]s --source-lost`", t.Name)
	case partition.Promoted:
		return fmt.Sprintf("mirror %s has been promoted", t.Name)
	}
	return fmt.Sprintf("topic %s is not a mirror", t.Name)
}

// checkMirrorGroup applies the rules of mirrors to a change of one of the topic's groups.
func (t *Topic) checkMirrorGroup(c *GroupChange, stored *group.Group) GroupResult {
	// A promotion fences running copiers, so only the command that has made it can follow (INV-B6).
	followsPromotion := c.FollowsPromotion && t.Partitions.Mirror.State == partition.Promoted
	switch {
	case c.Copies && !followsPromotion && t.ExplainNotCopying() != "":
		return GroupResult{Outcome: OutcomeConflict, Detail: t.ExplainNotCopying()}
	case !c.Copies && c.Group == mirror.ReportGroup && t.IsMirror():
		// Only the stored reports tell the next copier that the source has lost records (INV-B5).
		return GroupResult{
			Outcome: OutcomeInvalid,
			Detail:  fmt.Sprintf("group %s holds the reports of mirror %s: use another group", c.Group, t.Name),
		}
	case !c.Copies && mirror.HoldsLate(c.Group, stored):
		// Without the group, the same late records would be appended again (INV-B32).
		return GroupResult{
			Outcome: OutcomeInvalid,
			Detail:  fmt.Sprintf("group %s counts the late records of topic %s: use another group", c.Group, t.Name),
		}
	}
	return GroupResult{Outcome: OutcomeOK}
}

// usedOffsetsText refuses a mirror under a name with a floor.
const usedOffsetsText = "a deleted topic with this name has used Kafka offsets, so a consumer that has kept one " +
	"could skip records: if there is no such consumer, run `malachi mirror recopy TOPIC --from FILE`"

// CheckUnusedOffsets returns storage.ErrConflict if a mirror with this name needs
// CreateTopic.ReuseOffsets.
func (v *View) CheckUnusedOffsets(name string) error {
	if v.st.floorOf(name) > 0 {
		return fmt.Errorf("%s: %w", usedOffsetsText, storage.ErrConflict)
	}
	return nil
}

// checkNewMirror returns why a command's mirror is invalid, or "".
func checkNewMirror(c *CreateTopic) string {
	isOutOfRange := func(base int64) bool { return base < 0 || base >= partition.MaxFloor }
	switch {
	case c.Mirror == partition.Mirror{} && len(c.Bases) == 0 && !c.ReuseOffsets:
		return ""
	case c.Mirror.State != partition.Copying || !c.Mirror.IsValid():
		return "a mirror needs its source's cluster ID, and IDs have at most 255 bytes"
	case c.Partitions == 0 || len(c.Bases) != c.Partitions || c.Floor != 0:
		return "a mirror needs the first offset of each partition"
	case slices.ContainsFunc(c.Bases, isOutOfRange):
		return "a mirror's first offsets must be from 0 to 2^60"
	}
	return ""
}

// startMirror gives the partitions of an unpublished topic their source's offsets.
func (t *Topic) startMirror(c *CreateTopic) {
	t.Partitions.Mirror = c.Mirror
	for _, r := range t.ranges {
		r.Partition.Copied = true
		r.Partition.Base = c.Bases[r.Partition.Number]
	}
}

// PromoteMirror makes a mirror an ordinary topic. Each copied range is replaced now, or when its
// open segment is sealed. It is idempotent.
type PromoteMirror struct {
	Name string
	UID  storage.TopicUID
	// LostTimeline, if not 0, means that the source may have had more records. The ranges then end
	// as in a cluster recovery, and their successors get this timeline.
	LostTimeline storage.Timeline
	Time         storage.Time
}

func (c *PromoteMirror) routingName() (string, bool) { return c.Name, true }

func (c *PromoteMirror) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_PromoteMirror{PromoteMirror: &intrav1.PromoteMirror{
		Name:         c.Name,
		Uid:          c.UID[:],
		LostTimeline: uint64(c.LostTimeline),
		Time:         int64(c.Time),
	}}
}

func (d *decoder) decodePromoteMirror(p *intrav1.PromoteMirror) *PromoteMirror {
	return &PromoteMirror{
		Name: p.GetName(), UID: storage.TopicUID(d.id(p.GetUid())),
		LostTimeline: storage.Timeline(p.GetLostTimeline()), Time: storage.Time(p.GetTime()),
	}
}

func (c *PromoteMirror) apply(s *state) Result {
	if c.UID.IsZero() {
		return reject(OutcomeInvalid, "no uid")
	}
	t, refused := s.findActiveTopic(c.Name, c.UID)
	if t == nil {
		return refused
	}
	isSourceLost := c.LostTimeline != 0
	hasTimeline := func(r *Range) bool { return r.ID.Timeline == c.LostTimeline }
	switch state := t.Partitions.Mirror.State; {
	case state == partition.Promoted:
		return topicResult(t, true)
	case !t.IsMirror(), state == partition.Interrupted && !isSourceLost:
		return reject(OutcomeConflict, t.ExplainNotCopying())
	case isSourceLost && slices.ContainsFunc(t.ranges, hasTimeline):
		return reject(OutcomeConflict, "the topic has used that timeline: retry")
	}
	next := *t
	next.MetaVersion++
	if isSourceLost {
		// The floor also keeps partitions that are added later above the source's offsets.
		next.Partitions = t.Partitions.AfterRestore(t.measureExtent())
	}
	next.Partitions.Mirror.State = partition.Promoted
	next.ranges = slices.Clone(t.ranges)
	for _, head := range t.owners {
		if !head.Partition.Copied || head.State != RangeActive { // a restore or a recovery has ended it
			continue
		}
		r := next.editRange(head.ID)
		r.State = RangeSealing
		r.NextTimeline = r.ID.Timeline
		if isSourceLost {
			r.NextTimeline = c.LostTimeline
		}
		if r.Open == nil {
			next.endSealingRange(r, c.Time)
		}
	}
	next.owners = ownersOf(next.ranges)
	s.put(&next)
	return topicResult(&next, false)
}
