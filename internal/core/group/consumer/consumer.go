// Package consumer is the coordinator's side of Kafka's consumer group protocol (KIP-848), as a
// pure state machine. The coordinator plans who should own each partition, and each member
// approaches that plan on its own, with its heartbeats.
//
// A partition moves in three steps: the coordinator revokes it, its owner reports having released
// it, and another member gets it. Each step is stored by compare-and-swap before a member learns of
// it, so a partition never has two owners, even if two brokers act as the coordinator (INV-W11).
// Sessions and the plan exist only in memory.
//
// Unlike in Kafka, a member's epoch rises exactly when its partitions change. The members that a
// rebalance does not affect thus cost no write, and a request's epoch proves which revocations its
// sender has seen.
//
//   - table.go is the stored state, and change.go its encoding as differences.
//   - assign.go has the assignors, and subscribe.go maintains their input.
//   - reconcile.go moves partitions, for the requests in heartbeat.go and, from classic members, in
//     mixed.go.
//   - convert.go turns a classic group into such a group, and back.
package consumer

import (
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// Refusals, besides those of package classic. Each has a Kafka error code.
var (
	ErrFencedEpoch = errors.New("the member's epoch is not current: release all partitions, and join again")
	ErrStaleEpoch  = errors.New("the member has not owned these partitions since the epoch of its commit")
	ErrUnreleased  = errors.New("a running member has this group.instance.id: stop it, or wait for its session to end")
	ErrAssignor    = errors.New("group.remote.assignor must be uniform or range")
	// ErrIncompatible means that the coordinator cannot take over a classic group's assignments.
	ErrIncompatible = errors.New("the group has classic members that are not consumers, or whose assignor sends " +
		"its own data or shares partitions: stop them first, or set group.protocol=classic")
	// ErrBusy means that the member must repeat its request.
	ErrBusy = errors.New("the group is changing: retry")
)

// Reconciling is the state of a group that is neither classic.Empty nor classic.Stable.
const Reconciling classic.State = "Reconciling"

const millisecond storage.Time = 1e6

type session struct {
	lastHeartbeat storage.Time
	// asked is when the member was asked to release partitions or to join again, if isAsked.
	asked   storage.Time
	isAsked bool
	// claims are the partitions that a classic member has kept through its join, until it syncs.
	claims classic.Partitions
}

// ask starts the member's rebalance timeout unless that is running, or stops it.
func (s *session) ask(isAsked bool, now storage.Time) {
	if !s.isAsked {
		s.asked = now
	}
	s.isAsked = isAsked
}

// Group is a group at its coordinator. It is for one goroutine. Call Flush after each other method,
// before acting on its result. Times are from a monotonic clock.
type Group struct {
	// table is a copy of stored while it has unsaved changes.
	table, stored      *Table
	epoch, storedEpoch int32
	isConverted        bool // from a classic group, and not stored yet

	hasLeavers bool // since the last plan

	plan     plan
	sessions map[ref]*session
	topics   map[string]ref
	held     map[ref]storage.Time    // new topics, and when the plan includes them
	offered  map[string]storage.Time // unused IDs of classic members, and when they expire
}

// Load continues from a stored table. All sessions restart.
func Load(t *Table, epoch int32, now storage.Time) *Group {
	g := &Group{
		stored: t, storedEpoch: epoch, sessions: map[ref]*session{}, offered: map[string]storage.Time{},
	}
	g.revert(now)
	return g
}

// revert discards the unsaved changes. Sessions continue, or refused requests could keep a dead
// member in the group.
func (g *Group) revert(now storage.Time) {
	g.table, g.epoch, g.plan = g.stored, g.storedEpoch, nil
	g.topics, g.held = map[string]ref{}, map[ref]storage.Time{}
	for r, t := range g.table.topics.all {
		g.topics[t.Name] = r
	}
	sessions := map[ref]*session{}
	for r := range g.table.members.all {
		sessions[r] = g.sessions[r]
		if sessions[r] == nil {
			sessions[r] = &session{lastHeartbeat: now}
		}
	}
	g.sessions = sessions
	g.reassign()
}

// Store applies a change to the stored table, and sets the group's epoch.
type Store func(c *Change, epoch int32) error

// Flush stores what has changed. After classic.ErrFull, which must mean that nothing was stored,
// the group continues without those changes. After any other error, it must not be used.
func (g *Group) Flush(store Store, now storage.Time) error {
	if g.hasLeavers {
		g.reassign()
	}
	if !g.NeedsStore() {
		return nil
	}
	base := g.stored
	if g.isConverted {
		base = nil
	}
	err := store(g.table.Diff(base), g.epoch)
	if errors.Is(err, classic.ErrFull) {
		g.revert(now)
	}
	if err != nil {
		return err
	}
	g.stored, g.storedEpoch, g.isConverted = g.table, g.epoch, false
	return nil
}

// NeedsStore reports whether Flush will store a change.
func (g *Group) NeedsStore() bool { return g.table != g.stored }

// Table returns the table as it was last stored.
func (g *Group) Table() *Table { return g.stored }

// Epoch returns the highest epoch that a member has had.
func (g *Group) Epoch() int32 { return g.epoch }

// IsEmpty reports whether the group has no members.
func (g *Group) IsEmpty() bool { return len(g.table.members) == 0 }

// IsFenced reports whether the caller's instance belongs to another member.
func (g *Group) IsFenced(c classic.Caller) bool {
	_, err := g.table.find(c.ID, c.Instance)
	return c.ID != "" && errors.Is(err, classic.ErrFenced)
}

// edit returns the table for a change of its lists. Their entries are still shared.
func (g *Group) edit() *Table {
	if g.table == g.stored {
		g.table = g.stored.clone()
	}
	return g.table
}

// editMember returns a member for a change.
func (g *Group) editMember(r ref) *Member {
	t := g.edit()
	if t.members[r] == g.stored.members.at(r) {
		t.members[r] = new(*t.members[r])
	}
	return t.members[r]
}

// editTopic returns a topic for a change.
func (g *Group) editTopic(r ref) *topic {
	t := g.edit()
	if old := t.topics[r]; old == g.stored.topics.at(r) {
		t.topics[r] = &topic{old.Topic, slices.Clone(old.owners)}
	}
	return t.topics[r]
}

// chooseRef returns the ref for a joining member: the ref of the member that it replaces, or a free
// ref. Errors: classic.ErrFull.
func (g *Group) chooseRef(replaced ref) (ref, error) {
	if replaced != 0 {
		return replaced, nil
	}
	r := g.table.members.findFree(0)
	if r > classic.MaxMembers {
		return 0, classic.ErrFull
	}
	return r, nil
}

// Leave removes a member of either protocol. The instance alone is enough to name a static one.
// Several calls can share a Flush, which plans once for all of them.
func (g *Group) Leave(id, instance string) error {
	r, err := g.table.find(id, instance)
	isNamedByInstance := r != 0 && id == ""
	if err != nil && !isNamedByInstance {
		return err
	}
	g.remove(r)
	g.hasLeavers = true
	return nil
}

// remove frees the member's partitions. Its ID is unknown from then on, so it can neither commit
// nor claim them.
func (g *Group) remove(member ref) {
	for r, t := range g.table.topics.all {
		for number, o := range t.owners {
			if o.member == member {
				g.setOwner(partitionRef{r, number}, owner{})
			}
		}
	}
	g.edit().members.set(member, nil)
	delete(g.sessions, member)
}

// Tick applies the timeouts, and returns the IDs of the members that it has removed.
func (g *Group) Tick(now storage.Time) (expired []string) {
	for id, until := range g.offered {
		if now > until {
			delete(g.offered, id)
		}
	}
	hasNewTopics := false
	for r, until := range g.held {
		if now >= until {
			delete(g.held, r)
			hasNewTopics = true
		}
	}
	for r, m := range g.table.members.all {
		s := g.sessions[r]
		isSilent := now-s.lastHeartbeat > storage.Time(m.SessionMS)*millisecond
		isOverdue := s.isAsked && now-s.asked > storage.Time(m.RebalanceMS)*millisecond
		if isSilent || isOverdue {
			expired = append(expired, m.ID)
			g.remove(r)
		}
	}
	if hasNewTopics || len(expired) > 0 {
		g.reassign()
	}
	return expired
}

// CheckCommit is Table.CheckCommit. A caller without an epoch may commit while the group is empty.
func (g *Group) CheckCommit(c classic.Caller, partitions Committed) error {
	if c.Generation < 0 && g.IsEmpty() {
		return nil
	}
	return g.table.CheckCommit(c, partitions)
}

// State returns Reconciling until every partition is where it should be.
func (g *Group) State() classic.State {
	if g.IsEmpty() {
		return classic.Empty
	}
	for r, t := range g.table.topics.all {
		for number, o := range t.owners {
			if o.isRevoked || o.member != g.plan.at(r, number) {
				return Reconciling
			}
		}
	}
	if len(g.held) > 0 {
		return Reconciling
	}
	return classic.Stable
}

// Description is a group as tools show it.
type Description struct {
	State    classic.State
	Epoch    int32
	Assignor string
	Members  []MemberDescription
}

// MemberDescription is a member with the partitions that it has, and those that it should have.
type MemberDescription struct {
	Member
	Selector
	Assigned, Planned []TopicPartitions
}

// Describe returns the current membership.
func (g *Group) Describe() Description {
	d := Description{State: g.State(), Epoch: g.epoch, Assignor: g.table.electAssignor()}
	assigned, planned := g.table.listAssignments(), make([][]TopicPartitions, len(g.table.members))
	for r, t := range g.table.topics.all {
		for number := range t.owners {
			if member := g.plan.at(r, number); member != 0 {
				planned[member] = addPartition(planned[member], t, number)
			}
		}
	}
	for r, m := range g.table.members.all {
		selector := g.table.subscriptionOf(r).Selector
		d.Members = append(d.Members, MemberDescription{*m, selector, assigned[r], planned[r]})
	}
	return d
}
