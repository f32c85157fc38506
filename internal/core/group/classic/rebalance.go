package classic

import (
	"cmp"
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// gatherTime is how long a group that was empty waits for one more member, so that consumers that
// start together need one rebalance.
const gatherTime = 500 * millisecond

// OfferTime is how long a client has to join with its new member ID.
const OfferTime = 10_000 * millisecond

// Join is a request to join. ID is empty for a new member, and for a static one that has restarted.
type Join struct {
	Member
	ProtocolType string
	// NewID is the unique ID that such a member gets.
	NewID string
	// ConfirmsID means that the client understands ErrIDRequired. A lost reply then leaves no
	// member behind for the others to wait for.
	ConfirmsID bool
	// SkipsAssignment means that the client understands Reply.Assigned.
	SkipsAssignment bool
}

// Join adds or updates a member. If that takes a rebalance, w waits for all other members.
func (g *Group) Join(j Join, w Waiter, now storage.Time) {
	m, err := g.checkJoin(j)
	isNew := j.ID == ""
	if err == nil && isNew {
		j.ID = j.NewID
		// The client must join again with this ID before it becomes a member: see ConfirmsID.
		if j.Instance == "" && j.ConfirmsID {
			g.offered[j.ID], err = now+OfferTime, ErrIDRequired
		}
	}
	if err != nil {
		g.outbox = append(g.outbox, delivery{w, Reply{Err: err, MemberID: j.ID}})
		return
	}
	if m == nil {
		m = g.addMember(j, now)
	}
	previous := m.Member
	if isNew {
		// A restarted static member replaces its predecessor, whose waiting request is fenced.
		g.respond(m, Reply{Err: ErrFenced}, now)
	}
	j.Instance, j.Assignment = previous.Instance, previous.Assignment
	j.RebalanceMS = min(j.RebalanceMS, MaxRebalanceMS)
	m.Member, m.lastHeartbeat = j.Member, now
	// The member's session may now end before nextExpiry, so Tick must check all sessions again.
	g.nextExpiry = 0
	if g.protocolType != j.ProtocolType || g.needsRebalance(m, previous) {
		g.protocolType = j.ProtocolType
		g.beginJoining(now)
		g.await(m, w, now)
		g.finishJoining(false, now)
		return
	}
	reply := g.describeGeneration(m)
	if isNew {
		// A static member has restarted without a rebalance. Its new ID must be stored before the
		// reply, or the next coordinator would fence that ID, which is fatal for a client.
		g.unsaved = new(g.Describe())
		// An older client would compute new assignments as the leader. Name its previous ID as the
		// leader instead, so that it acts as a follower.
		if m == g.members[0] && !j.SkipsAssignment {
			reply.Leader, reply.Members, reply.Assigned = previous.ID, nil, false
		}
	}
	g.outbox = append(g.outbox, delivery{w, reply})
}

// checkJoin returns the member that a join updates or replaces, or nil if it adds one.
func (g *Group) checkJoin(j Join) (*session, error) {
	m, err := g.find(j.ID, j.Instance)
	_, isOffered := g.offered[j.ID]
	size, others := j.Size()+len(cmp.Or(j.ID, j.NewID))-len(j.ID), 0
	for _, o := range g.members {
		if o == m {
			size += len(o.Assignment) + len(o.Instance) - len(j.Instance) // Join keeps both
		} else {
			size += o.Size()
			others++
		}
	}
	// An ID that the group does not know is valid only if it was offered, which is never the case
	// for a static member.
	hasInvalidID := err != nil && j.ID != "" && (!isOffered || j.Instance != "")
	isTypeValid := j.ProtocolType != "" && len(j.ProtocolType) <= MaxName
	matchesGroupType := others == 0 || j.ProtocolType == g.protocolType
	hasTooManyOffers := j.ID == "" && len(g.offered) >= 2*MaxMembers
	switch {
	case j.SessionMS < MinSessionMS || j.SessionMS > MaxSessionMS:
		return nil, ErrSession
	case len(j.Instance) > MaxInstance:
		return nil, ErrInstance
	case hasInvalidID:
		return nil, err
	case !isTypeValid, !matchesGroupType, len(j.Protocols) > MaxProtocols, len(g.listShared(j.Protocols, m)) == 0:
		return nil, ErrProtocol
	case size > MaxBytes, others >= MaxMembers, hasTooManyOffers:
		return nil, ErrFull
	}
	return m, nil
}

func (g *Group) addMember(j Join, now storage.Time) *session {
	if g.state == Empty || now < g.gatherUntil {
		g.gatherUntil = now + gatherTime
	}
	delete(g.offered, j.ID)
	g.beginJoining(now)
	m := &session{Member: j.Member}
	g.members = append(g.members, m)
	return m
}

// needsRebalance reports whether the current generation cannot answer a member's join.
func (g *Group) needsRebalance(m *session, previous Member) bool {
	switch {
	case g.state == Joining:
		return true
	case m.ID != previous.ID: // while Syncing, the leader assigns to the old ID
		return g.state == Syncing || g.electProtocol() != g.protocol || g.hasOtherTopics(m.Member, previous)
	}
	// The leader joins when it sees new partitions.
	return !slices.Equal(m.Protocols, previous.Protocols) || (g.state == Stable && m == g.members[0])
}

// hasOtherTopics reports whether two subscriptions name different topics. Their bytes differ after
// any restart, because they include the member's partitions.
func (g *Group) hasOtherTopics(a, b Member) bool {
	r := Record{ProtocolType: g.protocolType, Protocol: g.protocol}
	a.Assignment, b.Assignment = "", ""
	first, _ := r.parseTopics(a)
	second, _ := r.parseTopics(b)
	return !maps.EqualFunc(first, second, slices.Equal)
}

// listShared returns the names of those protocols that all members support, apart from one.
func (g *Group) listShared(protocols []Protocol, except *session) (names []string) {
	for _, p := range protocols {
		if len(p.Name) <= MaxName && !slices.ContainsFunc(g.members, func(m *session) bool {
			_, ok := m.FindMetadata(p.Name)
			return !ok && m != except
		}) {
			names = append(names, p.Name)
		}
	}
	return names
}

// electProtocol returns the shared protocol that most members prefer. checkJoin ensures that there
// is one.
func (g *Group) electProtocol() string {
	shared, votes := g.listShared(g.members[0].Protocols, nil), map[string]int{}
	for _, m := range g.members {
		first := slices.IndexFunc(m.Protocols, func(p Protocol) bool { return slices.Contains(shared, p.Name) })
		votes[m.Protocols[first].Name]++
	}
	return slices.MaxFunc(shared, func(a, b string) int { return cmp.Compare(votes[a], votes[b]) })
}

func (g *Group) beginJoining(now storage.Time) {
	if g.state == Joining {
		return
	}
	g.state, g.began = Joining, now
	for _, m := range g.members {
		m.Assignment = ""
		g.respond(m, Reply{Err: ErrRebalancing}, now)
	}
}

// finishJoining starts the next generation once all members have joined, or if it is overdue.
func (g *Group) finishJoining(overdue bool, now storage.Time) {
	if g.state != Joining {
		return
	}
	if len(g.members) == 0 {
		g.state, g.protocol = Empty, ""
		g.generation = advance(g.generation, 1)
		g.unsaved = new(g.Describe())
		return
	}
	leader := slices.IndexFunc(g.members, func(m *session) bool { return m.waiter != nil })
	missing := slices.ContainsFunc(g.members, func(m *session) bool { return m.waiter == nil })
	if leader < 0 || (!overdue && (missing || now < g.gatherUntil)) {
		return
	}
	g.members[0], g.members[leader] = g.members[leader], g.members[0]
	g.state, g.began = Syncing, now
	g.generation, g.protocol = advance(g.generation, 1), g.electProtocol()
	// Flush stores the generation before any member learns it. Another coordinator could otherwise
	// reuse the number, and accept assignments for the wrong members (INV-W5).
	g.unsaved = new(g.Describe())
	for _, m := range g.members {
		g.respond(m, g.describeGeneration(m), now)
	}
}

func (g *Group) describeGeneration(m *session) Reply {
	r := Reply{
		MemberID: m.ID, Leader: g.members[0].ID, Generation: g.generation, ProtocolType: g.protocolType,
		Protocol: g.protocol, Assignment: m.Assignment,
	}
	if m == g.members[0] {
		r.Members, r.Assigned = g.Describe().Members, g.state == Stable
	}
	return r
}

// Sync is a request for the caller's assignment.
type Sync struct {
	Caller
	// ProtocolType and Protocol are checked unless they are empty.
	ProtocolType, Protocol string
	// Assignments are the leader's, by member ID.
	Assignments map[string]string
}

// Sync answers w once the leader's assignments are stored.
func (g *Group) Sync(s Sync, w Waiter, now storage.Time) {
	m, err := g.renewSession(s.Caller, now)
	switch {
	case err != nil:
	case g.state == Joining:
		err = ErrRebalancing
	case cmp.Or(s.ProtocolType, g.protocolType) != g.protocolType, cmp.Or(s.Protocol, g.protocol) != g.protocol:
		err = ErrProtocol
	case g.state == Syncing && m == g.members[0]:
		err = g.assign(s.Assignments, now)
	}
	if err != nil {
		g.outbox = append(g.outbox, delivery{w, Reply{Err: err}})
		return
	}
	g.await(m, w, now)
	if g.state == Stable {
		g.respond(m, g.describeGeneration(m), now)
	}
}

func (g *Group) assign(assignments map[string]string, now storage.Time) error {
	size := 0
	for _, m := range g.members {
		m.Assignment = assignments[m.ID]
		size += m.Size()
	}
	if size > MaxBytes {
		g.beginJoining(now)
		return ErrFull
	}
	g.state = Stable
	g.unsaved = new(g.Describe())
	for _, m := range g.members {
		g.respond(m, g.describeGeneration(m), now)
	}
	return nil
}
