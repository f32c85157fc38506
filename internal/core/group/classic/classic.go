// Package classic is the coordinator's side of Kafka's classic group protocol, as a pure state
// machine. In a rebalance all members join, their leader computes the assignments, and each member
// syncs to get its own.
//
// Sessions exist only in memory. A rebalance stores a Record twice, by compare-and-swap: before any
// member learns the new generation, and before any learns its assignment. A generation thus has
// one set of members and assignments even if two brokers act as the coordinator (INV-W5), and a new
// coordinator continues a stable group without a rebalance.
package classic

import (
	"errors"
	"maps"
	"math"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Refusals. Each has a Kafka error code.
var (
	ErrUnknownMember = errors.New("not a member of the group")
	ErrIDRequired    = errors.New("join again with this member ID")
	ErrFenced        = errors.New("another member has taken this group.instance.id")
	ErrGeneration    = errors.New("the group is in another generation")
	ErrRebalancing   = errors.New("the group is rebalancing")
	ErrProtocol      = errors.New("the member has no valid protocol in common with the group")
	ErrSession       = errors.New("the session timeout must be from 1 second to 30 minutes")
	ErrInstance      = errors.New("group.instance.id is limited to 249 bytes")
	ErrFull          = errors.New("a group is limited to 1,000 members, and 1 MB of subscriptions and assignments")
	ErrNotEmpty      = errors.New("the group has members")
	// ErrClosed means that the member must look for the coordinator again.
	ErrClosed = errors.New("this broker does not coordinate the group")
)

// State is the phase of a group, as Kafka names it.
type State string

// The states of a group.
const (
	Empty   State = "Empty"
	Joining State = "PreparingRebalance"
	Syncing State = "CompletingRebalance"
	Stable  State = "Stable"
)

const millisecond storage.Time = 1e6

// Caller is who a request claims to be from.
type Caller struct {
	ID, Instance string
	Generation   int32
}

// Reply answers a join or a sync.
type Reply struct {
	Err                    error
	MemberID, Leader       string
	Generation             int32
	ProtocolType, Protocol string
	// Members is set when the leader joins. It computes their assignments, unless Assigned.
	Members    []Member
	Assigned   bool
	Assignment string
}

// Waiter receives exactly one reply, during a Flush or Close. It must not block.
type Waiter func(Reply)

type delivery struct {
	to    Waiter
	reply Reply
}

type session struct {
	Member
	lastHeartbeat storage.Time
	waiter        Waiter // of a join while Joining, and of a sync while Syncing
}

// Group is a group at its coordinator. It is for one goroutine. Call Flush after each other method,
// before acting on its result. Times are from a monotonic clock.
type Group struct {
	stamp   uint64 // of the stored record
	unsaved *Record
	outbox  []delivery
	failure error // of the last Flush

	state                  State
	generation             int32
	protocolType, protocol string
	members                []*session              // the first one is the leader
	offered                map[string]storage.Time // unused member IDs, and when they expire
	began                  storage.Time            // of Joining or Syncing
	gatherUntil            storage.Time
	nextExpiry             storage.Time // while Stable, no session ends earlier
}

// Load continues from a stored record. All sessions restart.
func Load(r Record, now storage.Time) *Group {
	g := &Group{
		stamp: r.Stamp, state: Empty, generation: r.Generation, protocolType: r.ProtocolType, protocol: r.Protocol,
		offered: map[string]storage.Time{},
	}
	for _, m := range r.Members {
		g.state = Stable
		g.members = append(g.members, &session{Member: m, lastHeartbeat: now})
	}
	if r.Unassigned {
		g.beginJoining(now)
	}
	return g
}

// Store replaces the record that has the expected stamp, and returns the new stamp. A record of
// generation 0 is deleted instead, and its stamp is 0.
type Store func(expect uint64, r Record) (stamp uint64, _ error)

// Flush stores the record if it has changed, and then sends the replies. After an error, the only
// method to call is Close.
func (g *Group) Flush(store Store) (err error) {
	defer func() { g.failure = err }()
	if g.unsaved != nil {
		stamp, err := store(g.stamp, *g.unsaved)
		if err != nil {
			return err
		}
		g.stamp, g.unsaved = stamp, nil
	}
	for _, d := range g.outbox {
		d.to(d.reply)
	}
	g.outbox = nil
	return nil
}

// NeedsStore reports whether Flush will store a record.
func (g *Group) NeedsStore() bool { return g.unsaved != nil }

// Close answers all waiters with ErrClosed, or with ErrFull if that has failed a Flush. The group
// must not be used afterwards.
func (g *Group) Close() {
	for _, m := range g.members {
		g.respond(m, Reply{}, 0)
	}
	cause := ErrClosed
	if errors.Is(g.failure, ErrFull) {
		cause = ErrFull
	}
	for _, d := range g.outbox {
		d.to(Reply{Err: cause})
	}
}

// Stamp identifies the record that the group has loaded or stored last.
func (g *Group) Stamp() uint64 { return g.stamp }

// State returns the current phase.
func (g *Group) State() State { return g.state }

// IsIdle reports whether the group has nothing in memory that is worth keeping.
func (g *Group) IsIdle() bool { return g.state == Empty && len(g.offered) == 0 }

// Describe returns the current membership. Only a stable group has assignments.
func (g *Group) Describe() Record {
	r := Record{Generation: g.generation, ProtocolType: g.protocolType, Protocol: g.protocol}
	r.Unassigned = g.state == Joining || g.state == Syncing
	for _, m := range g.members {
		r.Members = append(r.Members, m.Member)
	}
	return r
}

// respond replies to the member's waiting request, if any, and restarts its session.
func (g *Group) respond(m *session, r Reply, now storage.Time) {
	if m.waiter != nil {
		g.outbox = append(g.outbox, delivery{m.waiter, r})
		m.waiter, m.lastHeartbeat = nil, now
	}
}

// await makes w the member's waiting request. The client has given up on an earlier one.
func (g *Group) await(m *session, w Waiter, now storage.Time) {
	g.respond(m, Reply{Err: ErrRebalancing, MemberID: m.ID}, now)
	m.waiter = w
}

// find looks up a member by its instance if that is given. With ErrFenced, it returns the holder.
func (g *Group) find(id, instance string) (*session, error) {
	for _, m := range g.members {
		switch {
		case m.ID == id && (instance == "" || m.Instance == instance):
			return m, nil
		case instance != "" && m.Instance == instance:
			return m, ErrFenced
		}
	}
	return nil, ErrUnknownMember
}

// IsFenced reports whether the caller's instance belongs to another member.
func (g *Group) IsFenced(c Caller) bool {
	_, err := g.find(c.ID, c.Instance)
	return c.ID != "" && errors.Is(err, ErrFenced)
}

// renewSession returns the caller if it is a member of the current generation.
func (g *Group) renewSession(c Caller, now storage.Time) (*session, error) {
	m, err := g.find(c.ID, c.Instance)
	if err != nil {
		return nil, err
	}
	if c.Generation != g.generation {
		return nil, ErrGeneration
	}
	m.lastHeartbeat = now
	return m, nil
}

// Heartbeat renews a session. ErrRebalancing asks the member to join again.
func (g *Group) Heartbeat(c Caller, now storage.Time) error {
	if _, err := g.renewSession(c, now); err != nil || g.state != Joining {
		return err
	}
	return ErrRebalancing
}

// CheckCommit returns nil if the caller may commit offsets. Members do so before they join again. A
// caller without a generation may commit while the group is empty.
func (g *Group) CheckCommit(c Caller, now storage.Time) error {
	if c.Generation < 0 && g.state == Empty {
		return nil
	}
	if _, err := g.renewSession(c, now); err != nil || g.state != Syncing {
		return err
	}
	return ErrRebalancing
}

// Leave removes a member. The instance alone is enough to name a static one.
func (g *Group) Leave(id, instance string, now storage.Time) error {
	if _, ok := g.offered[id]; ok {
		delete(g.offered, id)
		return nil
	}
	leaving, err := g.find(id, instance)
	if leaving == nil || (err != nil && id != "") {
		return err
	}
	g.remove(func(m *session) bool { return m == leaving }, now)
	g.finishJoining(false, now)
	return nil
}

// Delete removes the record of an empty group. Errors: ErrNotEmpty.
func (g *Group) Delete() error {
	if g.state != Empty {
		return ErrNotEmpty
	}
	if g.stamp != 0 {
		g.unsaved = &Record{}
	}
	return nil
}

// Tick applies the timeouts, and returns the IDs of the members that it has removed.
func (g *Group) Tick(now storage.Time) (expired []string) {
	maps.DeleteFunc(g.offered, func(_ string, until storage.Time) bool { return now > until })
	if g.state == Stable && now < g.nextExpiry {
		return nil
	}
	g.nextExpiry = math.MaxInt64
	// A rebalance may take as long as the longest rebalance timeout of any member.
	isRebalanceOverdue := g.state != Stable && !slices.ContainsFunc(g.members, func(m *session) bool {
		return now-g.began < storage.Time(m.RebalanceMS)*millisecond
	})
	isJoining := g.state == Joining
	expired = g.remove(func(m *session) bool {
		expiry := m.lastHeartbeat + storage.Time(m.SessionMS)*millisecond
		g.nextExpiry = min(g.nextExpiry, expiry)
		// A static member that is restarting keeps its place for its whole session.
		missedRebalance := isRebalanceOverdue && (m.Instance == "" || !isJoining)
		// A member with a waiting request is alive, although it cannot send heartbeats meanwhile.
		return m.waiter == nil && (now > expiry || missedRebalance)
	}, now)
	g.finishJoining(isRebalanceOverdue && isJoining, now)
	return expired
}

func (g *Group) remove(isGone func(*session) bool, now storage.Time) (ids []string) {
	g.members = slices.DeleteFunc(g.members, func(m *session) bool {
		if !isGone(m) {
			return false
		}
		ids = append(ids, m.ID)
		g.respond(m, Reply{Err: ErrUnknownMember}, now)
		return true
	})
	if len(ids) > 0 {
		g.beginJoining(now)
	}
	return ids
}
