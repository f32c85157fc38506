package metadata

import (
	"errors"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/storage"
)

// The members of a Kafka group are stored in the shard that owns the group's name. Its offsets are
// stored with each topic, as a group.Group.

// PutKafkaGroup replaces the membership of a Kafka group if that has the stamp Expect, which is 0
// for none. A zero Record deletes it. It is idempotent.
type PutKafkaGroup struct {
	Name   string
	Expect uint64
	Record classic.Record
	Owner  Owner // if the membership grows
	// Table, unless it is nil, changes the group's table, or an empty one if the group has none.
	// Record then has no members.
	Table *consumer.Change
}

func (c *PutKafkaGroup) hasFreeGroupName() bool { return group.NeedsLevelNames(c.Name) }

func (c *PutKafkaGroup) routingName() (string, bool) { return c.Name, true }

// maxBytes is the size of a frame, because the command becomes one frame of a snapshot.
func (*PutKafkaGroup) maxBytes() int { return maxFrame }

func (c *PutKafkaGroup) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_PutKafkaGroup{PutKafkaGroup: &intrav1.PutKafkaGroup{
		Name:   c.Name,
		Expect: c.Expect,
		Record: c.Record.ToProto(),
		Owner:  uint64(c.Owner),
		Table:  c.Table,
	}}
}

func (d *decoder) decodePutKafkaGroup(p *intrav1.PutKafkaGroup) *PutKafkaGroup {
	return &PutKafkaGroup{
		Name:   p.GetName(),
		Expect: p.GetExpect(),
		Record: classic.RecordFromProto(p.GetRecord()),
		Owner:  Owner(p.GetOwner()),
		Table:  p.GetTable(),
	}
}

func (c *PutKafkaGroup) apply(s *state) Result {
	rules := rulesOf(max(s.level, storage.LevelKafkaGroups))
	old, exists := s.kafkaGroups.Get(kafkaEntry{name: c.Name})
	record, invalid := c.nextRecord(old.record)
	next := kafkaEntry{c.Name, record, c.Owner}
	owner, refusal := s.checkRoom(old.measure(), next.measure())
	switch {
	case s.checkGroupName(rules, c.Name, true) != nil:
		return reject(OutcomeInvalid, "malformed group name")
	case old.record.Stamp == c.Record.Stamp:
		return Result{Outcome: OutcomeOK, Already: true}
	case old.record.Stamp != c.Expect:
		return reject(OutcomeConflict, "another coordinator has changed the group")
	case !exists && s.kafkaGroups.Len() >= rules.maxGroups:
		return reject(OutcomeLimit, "there are too many Kafka groups: delete some")
	case c.Record.Stamp == 0:
		s.kafkaGroups.Delete(old)
		s.account(old.measure(), usage{})
	case errors.Is(invalid, classic.ErrFull):
		return reject(OutcomeLimit, "the group has too many members, topics or partitions")
	case invalid != nil:
		return reject(OutcomeInvalid, "malformed change of a group")
	case refusal != "":
		return Result{Outcome: OutcomeLimit, Detail: refusal}
	default:
		next.owner = owner
		s.storeMembers(next)
	}
	return Result{Outcome: OutcomeOK}
}

// nextRecord returns the membership that replaces old. Errors: those of consumer.Table.Apply.
func (c *PutKafkaGroup) nextRecord(old membership.Record) (next membership.Record, err error) {
	next.Record = c.Record
	if c.Table == nil || c.Record.Stamp == 0 {
		return next, nil
	}
	if len(c.Record.Members) > 0 {
		return next, storage.ErrInvalid
	}
	next.Table, err = old.Table.Apply(c.Table)
	return next, err
}

type kafkaEntry struct {
	name   string
	record membership.Record
	owner  Owner
}

// checkGroupName returns storage.ErrInvalid for a name that a group of this kind cannot have.
func (s *state) checkGroupName(r *rules, name string, kafka bool) error {
	if kafka && s.level >= storage.LevelKafkaGroupNames {
		return group.CheckKafkaName(name)
	}
	return r.validName("group", name)
}

// KafkaGroup returns the membership of a Kafka group, which is zero if none is stored.
func (v *View) KafkaGroup(name string) membership.Record {
	e, _ := v.st.kafkaGroups.Get(kafkaEntry{name: name})
	return e.record
}

// KafkaGroups yields the stored memberships by name.
func (v *View) KafkaGroups(yield func(string, membership.Record) bool) {
	v.st.kafkaGroups.Ascend(func(e kafkaEntry) bool { return yield(e.name, e.record) })
}

// KafkaGroups yields the stored memberships of all shards.
func (c *Catalog) KafkaGroups(yield func(string, membership.Record) bool) {
	for i, v := range c.views {
		for name, r := range v.KafkaGroups {
			if c.owns(i, name) && !yield(name, r) {
				return
			}
		}
	}
}

// KafkaGroupTopics yields each Kafka group's name once for each topic in which it has offsets.
func (c *Catalog) KafkaGroupTopics(yield func(name, topic string) bool) {
	for t, v := range c.TopicsWithGroups() {
		more := true
		v.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
			more = !g.IsKafka() || yield(name, t.Name)
			return more
		})
		if !more {
			return
		}
	}
}

// TopicsOfKafkaGroup returns the topics in which one Kafka group has committed offsets.
func (c *Catalog) TopicsOfKafkaGroup(name string) (topics []string) {
	for t, v := range c.TopicsWithGroups() {
		if v.Group(GroupID{t.UID, name}).IsKafka() {
			topics = append(topics, t.Name)
		}
	}
	return topics
}

// FindUncommitted returns the first offset of a range that a Kafka group has not committed. It
// returns 0 and false if the group has no offset in that partition.
func (t *Topic) FindUncommitted(r *Range, committed group.Offsets) (storage.Offset, bool) {
	if t.Partitions.Count == 0 { // the offsets will never be valid again
		return storage.MaxOffset + 1, false
	}
	next := committed.Find(r.Partition.Number).Next
	return storage.Offset(max(next, r.Partition.Base) - r.Partition.Base), next >= 0
}

// ShowToKafka returns g, which may be nil, as Kafka clients see it. The position of a group that
// was only ever reset becomes their offsets.
func (t *Topic) ShowToKafka(g *group.Group) *group.Group {
	if t.Partitions.Count == 0 || !g.IsUnjoined() {
		return g
	}
	f := frontier.Frontier{Topic: t.UID}
	for _, p := range g.Positions {
		f.Positions = append(f.Positions, p.Position)
	}
	return &group.Group{Version: g.Version, Committed: g.Committed, Offsets: t.OffsetsAt(f)}
}

// applyToGroup is group.Apply, in which the first Kafka commit takes over an unjoined group.
func (s *state) applyToGroup(t *Topic, g *group.Group, c *group.Change) (*group.Group, error) {
	if c.Kind == group.Store && s.level >= storage.LevelUnjoinedGroups {
		g = t.ShowToKafka(g)
	}
	return group.Apply(g, c, Lineage{t})
}

// OffsetsAt returns the highest offset of each partition that skips no record after f.
func (t *Topic) OffsetsAt(f frontier.Frontier) (out group.Offsets) {
	f.Recover(Lineage{t})
	for number := range int32(t.Partitions.Count) {
		p := t.Partition(number)
		next := p.Head().Partition.Base
		for _, r := range p {
			at := f.Bound(frontier.Position{Range: r.ID, Slice: r.Slice}, Lineage{t})
			from, to := f.FindOverlap(r.Slice)
			for _, part := range f.Positions[from:to] { // the slowest slice decides
				if part.Range == r.ID {
					at = min(at, part.Offset)
				}
			}
			if r.SealedEnd.Holds(at) || (r == p.Head() && at <= storage.MaxOffset) {
				next = r.Partition.OffsetOf(at)
				break
			}
		}
		out = append(out, group.Offset{Partition: number, Next: max(next, p.Start())})
	}
	return out
}

// recoverKafkaGroups removes the members of v's Kafka groups, which may be outdated. They get the
// whole of group_max_idle to return.
func (s *state) recoverKafkaGroups(v *View) {
	v.st.kafkaGroups.Ascend(func(e kafkaEntry) bool {
		e.record = e.record.AfterRecovery()
		s.storeMembers(e)
		return true
	})
	v.st.groups.Ascend(func(e groupEntry) bool {
		e.idleSince = 0
		if e.group.IsKafka() {
			s.storeGroup(e)
		}
		return true
	})
}

func (w *frameWriter) writeKafkaGroups(st *state) {
	st.kafkaGroups.Ascend(func(e kafkaEntry) bool {
		frame := &intrav1.PutKafkaGroup{Name: e.name, Record: e.record.ToProto(), Owner: uint64(e.owner)}
		if e.record.Table != nil {
			frame.Table = e.record.Table.Diff(nil)
		}
		w.writeFrame(frameKafkaGroup, frame)
		return w.err == nil
	})
}

func (r *frameReader) readKafkaGroups(st *state, n uint64) error {
	for range n {
		var p intrav1.PutKafkaGroup
		if err := r.readFrame(frameKafkaGroup, &p); err != nil {
			return err
		}
		d := decoder{}
		record, err := d.decodePutKafkaGroup(&p).nextRecord(membership.Record{})
		isRepeated := st.storeMembers(kafkaEntry{p.Name, record, Owner(p.Owner)})
		if err != nil || isRepeated || record.Stamp == 0 {
			return corrupt("Kafka group %.40q", p.Name)
		}
	}
	return nil
}
