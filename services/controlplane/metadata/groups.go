package metadata

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/storage"
)

// Consumer groups are versioned separately from their topic, so a commit does not wake the topic's
// watchers.

// ChangeGroups applies consumer group changes in order. Each succeeds or fails independently; see
// Result.Groups.
type ChangeGroups struct{ Changes []GroupChange }

// GroupChange is a change of one group.
type GroupChange struct {
	TopicName string
	Topic     storage.TopicUID
	Group     string
	Owner     Owner // if the group is new or grows
	// FollowsPromotion allows Change.Copies in a promoted mirror.
	FollowsPromotion bool
	group.Change
}

// GroupResult is the result of a GroupChange.
type GroupResult struct {
	Outcome Outcome
	Detail  string
	Changed GroupID // only where the change was applied; not in Raft results
}

// GroupID names a group.
type GroupID struct {
	Topic storage.TopicUID
	Name  string
}

// Key returns the key for watching the group.
func (id GroupID) Key() storage.TopicUID {
	key := id.Topic
	binary.LittleEndian.PutUint64(key[:], binary.LittleEndian.Uint64(key[:])^xxhash.Sum64String(id.Name))
	return key
}

// ChangedGroups returns the groups that a command has changed or deleted. It needs the result of
// Machine.Apply, not a decoded one.
func (r Result) ChangedGroups() []GroupID {
	changed := slices.Clone(r.Expired)
	for _, g := range r.Groups {
		if g.Outcome == OutcomeOK {
			changed = append(changed, g.Changed)
		}
	}
	return changed
}

func (c *ChangeGroups) needsPartitionLevel() bool {
	return slices.ContainsFunc(c.Changes, func(g GroupChange) bool { return strings.HasPrefix(g.Group, "_") })
}

func (c *ChangeGroups) hasFreeGroupName() bool {
	return slices.ContainsFunc(c.Changes, func(g GroupChange) bool {
		return len(g.Offsets) > 0 && group.NeedsLevelNames(g.Group)
	})
}

// routingName reports none, because each change has its own topic, which planGroupChange checks.
func (*ChangeGroups) routingName() (string, bool) { return "", false }

func (c *ChangeGroups) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.ChangeGroups{}
	for i := range c.Changes {
		g := &c.Changes[i]
		out := &intrav1.GroupChange{
			TopicName:  g.TopicName,
			TopicUid:   optionalUID(g.Topic),
			Group:      g.Group,
			Kind:       intrav1.GroupChangeKind(g.Kind),
			Time:       int64(g.Time),
			Name:       g.Name,
			SessionMs:  g.SessionMS,
			Generation: g.Generation,
			Beats:      g.Heartbeats,
			Force:      g.Force,
			Copies:     g.Copies,
			Offsets:    g.Offsets.ToProto(),
			Replaced:   g.Replaced.ToProto(),
			Owner:      uint64(g.Owner),

			FollowsPromotion: g.FollowsPromotion,
		}
		if !g.Member.IsZero() {
			out.Member = g.Member[:]
		}
		for _, at := range g.Start {
			out.Start = append(out.Start, frontier.PositionToProto(at))
		}
		for _, w := range g.Commits {
			out.Worked = append(out.Worked, &intrav1.WorkedPosition{
				At: frontier.PositionToProto(w.Position), Idle: w.Idle, Attempt: w.Attempt,
			})
		}
		body.Changes = append(body.Changes, out)
	}
	p.Body = &intrav1.MetadataCommand_ChangeGroups{ChangeGroups: body}
}

func (d *decoder) decodeChangeGroups(p *intrav1.ChangeGroups) *ChangeGroups {
	c := &ChangeGroups{}
	for _, g := range p.Changes {
		topic := d.optionalUID(g.GetTopicUid())
		out := GroupChange{
			TopicName: g.GetTopicName(),
			Topic:     topic,
			Group:     g.GetGroup(),
			Owner:     Owner(g.GetOwner()),
			Change: group.Change{Kind: group.Kind(min(max(g.GetKind(), 0), 255)),
				Time: storage.Time(g.GetTime()), Name: g.GetName(), SessionMS: g.GetSessionMs(),
				Generation: g.GetGeneration(), Heartbeats: g.GetBeats(), Force: g.GetForce(), Copies: g.GetCopies(),
				Offsets: group.OffsetsFromProto(g.GetOffsets()), Replaced: group.OffsetsFromProto(g.GetReplaced())},
		}
		out.FollowsPromotion = g.GetFollowsPromotion()
		if len(g.GetMember()) > 0 {
			out.Member = group.MemberID(d.id(g.GetMember()))
		}
		for _, at := range g.GetStart() {
			out.Start = append(out.Start, d.decodePosition(at, topic))
		}
		for _, w := range g.GetWorked() {
			out.Commits = append(out.Commits, group.Commit{
				Position: d.decodePosition(w.GetAt(), topic), Idle: w.GetIdle(), Attempt: w.GetAttempt(),
			})
		}
		c.Changes = append(c.Changes, out)
	}
	return c
}

// DecodeGroupChange parses an encoded ChangeGroups with one change. It returns storage.ErrInvalid
// for anything that would make a replica reject the whole command, or stop.
func DecodeGroupChange(entry []byte, understood storage.Level) (GroupChange, error) {
	var p intrav1.MetadataCommand
	err := proto.Unmarshal(entry, &p)
	if err != nil || storage.Level(p.Level) > understood || len(p.GetChangeGroups().GetChanges()) != 1 {
		return GroupChange{}, fmt.Errorf("the command is not one known change of a group: %w", storage.ErrInvalid)
	}
	var d decoder
	change := d.decodeChangeGroups(p.GetChangeGroups()).Changes[0]
	if d.bad {
		return GroupChange{}, fmt.Errorf("malformed command: %w", storage.ErrInvalid)
	}
	return change, nil
}

func (c *ChangeGroups) apply(s *state) Result {
	r := Result{Outcome: OutcomeOK, Groups: make([]GroupResult, len(c.Changes))}
	for i := range c.Changes {
		change := &c.Changes[i]
		r.Groups[i] = s.changeGroup(change)
		if change.IsCommit() {
			r.Committers = append(r.Committers, change.Member)
		}
	}
	return r
}

type groupEntry struct {
	GroupID
	group *group.Group
	// idleSince is set by ExpireGroups, and cleared by every change of the group.
	idleSince storage.Time
	owner     Owner
}

func lessGroups(a, b groupEntry) bool {
	if c := bytes.Compare(a.Topic[:], b.Topic[:]); c != 0 {
		return c < 0
	}
	return a.Name < b.Name
}

func (s *state) changeGroup(c *GroupChange) GroupResult {
	return s.planGroupChange(c, func(old, next groupEntry) {
		if next.group == nil {
			s.dropGroup(old)
		} else {
			s.storeGroup(next)
		}
	})
}

// CheckGroupChange returns the result that a change would have.
func (v *View) CheckGroupChange(c *GroupChange) GroupResult {
	return v.st.planGroupChange(c, func(_, _ groupEntry) {})
}

// planGroupChange only reads s. It calls apply if the change replaces an entry.
func (s *state) planGroupChange(c *GroupChange, apply func(old, next groupEntry)) GroupResult {
	if !s.owns(c.TopicName) {
		return GroupResult{Outcome: OutcomeStaleRoute, Detail: "the topic name belongs to another metadata shard"}
	}
	find := s.findActiveTopic
	if c.Kind == group.Restore { // no member can have joined yet
		find = s.findImport
	}
	t, refused := find(c.TopicName, c.Topic)
	if t == nil {
		return GroupResult{Outcome: refused.Outcome, Detail: refused.Detail}
	}
	rules := rulesOf(max(s.level, storage.LevelConsumerGroups)) // the vnode may not have adopted the level yet
	if err := s.checkGroupName(rules, c.Group, len(c.Offsets) > 0 || c.Kind == group.Delete); err != nil {
		return GroupResult{Outcome: OutcomeInvalid, Detail: err.Error()}
	}
	id := GroupID{t.UID, c.Group}
	old, _ := s.groups.Get(groupEntry{GroupID: id})
	if refusal := t.checkMirrorGroup(c, old.group); refusal.Outcome != OutcomeOK {
		return refusal
	}
	if c.Kind == group.Restore && t.State != TopicImporting {
		if old.group != nil {
			return GroupResult{Outcome: OutcomeOK, Changed: id} // a retry of the import
		}
		return GroupResult{Outcome: OutcomeConflict, Detail: "the import has finished"}
	}
	if old.group == nil && s.groups.Len() >= rules.maxGroups {
		return GroupResult{
			Outcome: OutcomeLimit,
			Detail:  fmt.Sprintf("there are %d consumer groups already: delete some", s.groups.Len()),
		}
	}
	change := c.Change
	change.CountCrashes, change.SetsOrigin = s.level >= storage.LevelCrashCounts, s.level >= storage.LevelTransactions
	change.FindsRepeats = s.level >= storage.LevelRepeatedCrashes
	change.TracksSettled = s.level >= storage.LevelCachedPolls
	// A backup does not record which groups of a mirror have committed here. Most have not, so all
	// are restored as copies of the source's groups.
	change.Copies = c.Copies || (c.Kind == group.Restore && t.IsMirror())
	now, err := s.applyToGroup(t, old.group, &change)
	if err != nil {
		out := GroupResult{Outcome: groupOutcome(err)}
		switch out.Outcome {
		// A result's text is part of the replicated state machine, and can never change. For the
		// other outcomes it stays empty, so that the caller can word the error.
		case OutcomeInvalid, OutcomeLimit, OutcomeNotOwner:
			out.Detail = err.Error()
		}
		if errors.Is(err, group.ErrMoved) || errors.Is(err, group.ErrRewound) {
			out = GroupResult{Outcome: OutcomeConflict, Detail: err.Error()}
		}
		return out
	}
	next, refusal := groupEntry{GroupID: id, group: now, owner: c.Owner}, ""
	if next.owner, refusal = s.checkRoom(old.measure(), next.measure()); refusal != "" && c.Kind != group.Restore {
		return GroupResult{Outcome: OutcomeLimit, Detail: refusal}
	}
	apply(old, next)
	return GroupResult{Outcome: OutcomeOK, Changed: id}
}

func groupOutcome(err error) Outcome {
	for _, o := range []struct {
		err error
		is  Outcome
	}{
		{group.ErrNoGroup, OutcomeNoGroup},
		{group.ErrNoMember, OutcomeNoMember},
		{group.ErrNotOwner, OutcomeNotOwner},
		{group.ErrMembers, OutcomeHasMembers},
		{group.ErrMemberAlive, OutcomeConflict},
		{group.ErrOvertaken, OutcomeConflict},
		{storage.ErrTooLarge, OutcomeLimit},
	} {
		if errors.Is(err, o.err) {
			return o.is
		}
	}
	return OutcomeInvalid
}

// forgetGroups removes the groups of a deleted topic.
func (s *state) forgetGroups(topic storage.TopicUID) {
	var entries []groupEntry
	s.eachGroup(topic, "", func(e groupEntry) bool {
		entries = append(entries, e)
		return true
	})
	for _, e := range entries {
		s.dropGroup(e)
	}
	s.marks.Delete(marksEntry{topic: topic})
}

func (s *state) eachGroup(topic storage.TopicUID, from string, yield func(groupEntry) bool) {
	s.groups.AscendGreaterOrEqual(groupEntry{GroupID: GroupID{topic, from}}, func(e groupEntry) bool {
		return e.Topic == topic && yield(e)
	})
}

// Group finds a group of a topic, or nil.
func (v *View) Group(id GroupID) *group.Group {
	e, _ := v.st.groups.Get(groupEntry{GroupID: id})
	return e.group
}

// Groups calls yield for each group of all topics until it returns false.
func (v *View) Groups(yield func(GroupID, *group.Group) bool) {
	v.st.groups.Ascend(func(e groupEntry) bool { return yield(e.GroupID, e.group) })
}

// TopicsWithGroups calls yield for each topic that has a group until it returns false. It omits
// draining topics, whose groups are kept only for their backup.
func (v *View) TopicsWithGroups(yield func(*Topic) bool) {
	var last storage.TopicUID
	v.Groups(func(id GroupID, _ *group.Group) bool {
		if id.Topic == last {
			return true
		}
		last = id.Topic
		t := v.st.topic(last)
		return t == nil || t.IsDraining() || yield(t)
	})
}

// GroupsOf yields, in name order, the topic's groups that have the prefix and sort after the given
// name. It leaves out a mirror's reports, which must not count as a consumer.
func (v *View) GroupsOf(topic storage.TopicUID, prefix, after string, yield func(string, *group.Group) bool) {
	v.st.eachGroup(topic, max(prefix, after), func(e groupEntry) bool {
		isReports := e.Name == mirror.ReportGroup && e.group.Copied
		if isReports || (after != "" && e.Name == after) {
			return true
		}
		return strings.HasPrefix(e.Name, prefix) && yield(e.Name, e.group)
	})
}

func (d *decoder) decodePosition(p *intrav1.CursorPosition, topic storage.TopicUID) frontier.Position {
	at, ok := frontier.PositionFromProto(p, topic)
	d.bad = d.bad || !ok
	return at
}

func (w *frameWriter) writeGroups(st *state) {
	st.groups.Ascend(func(e groupEntry) bool {
		w.writeFrame(frameGroup, groupToProto(e))
		return w.err == nil
	})
}

func groupToProto(e groupEntry) *intrav1.GroupRecord {
	g := e.group
	p := &intrav1.GroupRecord{
		TopicUid: e.Topic[:], Name: e.Name, Version: g.Version, Generation: g.Generation, Committed: int64(g.Committed),
	}
	p.IdleSince, p.Owner = int64(e.idleSince), uint64(e.owner)
	p.Offsets, p.Origin = g.Offsets.ToProto(), int64(g.Origin)
	p.Copied, p.Settled = g.Copied, g.Settled
	p.Checkpoint = g.Checkpoint.ToProto()
	place := map[group.MemberID]uint32{}
	for i, m := range g.Members {
		place[m.ID] = uint32(i) + 1
		p.Members = append(p.Members, &intrav1.GroupMember{
			Id: m.ID[:], Name: m.Name, Beats: m.Heartbeats, SessionMs: m.SessionMS,
		})
	}
	for _, at := range g.Positions {
		p.Positions = append(p.Positions, &intrav1.GroupPosition{
			At: frontier.PositionToProto(at.Position), Owner: place[at.Owner], Next: place[at.Next], Since: at.Since,
			Interrupted: at.Interrupted, Attempting: at.Attempting, Crashes: at.Crashes,
			FirstCrash: at.FirstCrash, RepeatedAt: int64(at.RepeatedAt),
		})
	}
	return p
}

func (r *frameReader) readGroups(st *state, n uint64) error {
	for range n {
		var p intrav1.GroupRecord
		if err := r.readFrame(frameGroup, &p); err != nil {
			return err
		}
		d := decoder{}
		id := GroupID{storage.TopicUID(d.id(p.TopicUid)), p.Name}
		g := &group.Group{Version: p.Version, Generation: p.Generation, Committed: storage.Time(p.Committed)}
		g.Offsets, g.Origin = group.OffsetsFromProto(p.Offsets), storage.Time(p.Origin)
		g.Copied, g.Settled = p.Copied, p.Settled
		g.Checkpoint = group.OffsetsFromProto(p.Checkpoint)
		for _, m := range p.Members {
			g.Members = append(g.Members, group.Member{
				ID:         group.MemberID(d.id(m.GetId())),
				Name:       m.GetName(),
				Heartbeats: m.GetBeats(),
				SessionMS:  m.GetSessionMs(),
			})
		}
		member := func(place uint32) (m group.MemberID) {
			if place == 0 {
				return m
			}
			if d.bad = d.bad || int(place) > len(g.Members); d.bad {
				return m
			}
			return g.Members[place-1].ID
		}
		for _, at := range p.Positions {
			g.Positions = append(g.Positions, group.Position{
				Position: d.decodePosition(at.GetAt(), id.Topic),
				Owner:    member(at.GetOwner()),
				Next:     member(at.GetNext()),
				Since:    at.GetSince(),
				CrashState: group.CrashState{
					Interrupted: at.GetInterrupted(), Attempting: at.GetAttempting(), Crashes: at.GetCrashes(),
					FirstCrash: at.GetFirstCrash(), RepeatedAt: storage.Time(at.GetRepeatedAt()),
				},
			})
		}
		e := groupEntry{id, g, storage.Time(p.IdleSince), Owner(p.Owner)}
		if isDuplicate := st.storeGroup(e); isDuplicate || d.bad || st.topic(id.Topic) == nil {
			return corrupt("consumer group %.40q", p.Name)
		}
	}
	return nil
}
