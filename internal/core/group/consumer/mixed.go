package consumer

import (
	"cmp"
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// A classic member takes each step towards the plan in a rebalance of its own, which no other
// member waits for. Its heartbeat asks it to join, the join revokes or adds partitions, and the
// sync returns its assignment. Its generation is its epoch, and it is never the leader.

// JoinClassic serves a JoinGroup request, whose subscription the caller has resolved.
func (g *Group) JoinClassic(j classic.Join, resolved Subscription, now storage.Time) classic.Reply {
	replaced, claims, err := g.checkJoin(j)
	isNew := j.ID == "" || replaced == 0
	if err == nil && j.ID == "" {
		j.ID = j.NewID
		if j.Instance == "" && j.ConfirmsID {
			g.offered[j.ID] = now + classic.OfferTime
			err = classic.ErrIDRequired
		}
	}
	var r ref
	if err == nil {
		r, err = g.chooseRef(replaced)
	}
	if err == nil {
		err = g.update(r, g.describeJoiner(j, r, isNew), resolved, now)
	}
	if err != nil {
		return classic.Reply{Err: err, MemberID: j.ID}
	}
	delete(g.offered, j.ID)
	if isNew {
		g.sessions[r] = &session{}
	}
	// Claims only delay the release of partitions that the table gives to this member. They never
	// add any, so a member that was removed starts with nothing.
	g.sessions[r].lastHeartbeat, g.sessions[r].claims = now, claims
	g.sessions[r].ask(true, now) // the member must sync within its rebalance timeout
	hasAdvanced := g.advance(r, now)
	if isNew || hasAdvanced || len(g.compareWithPlan(r).revoked) > 0 {
		g.raiseEpoch(r)
	} else {
		// The member catches up with the group's epoch, as IsReadyForClassic requires. This is
		// stored even if nothing changes. The compare-and-swap then fails on a former coordinator,
		// which could otherwise return the member to an old assignment.
		g.editMember(r).Epoch = g.epoch
	}
	return classic.Reply{
		MemberID: j.ID, Generation: g.table.members[r].Epoch, ProtocolType: classic.ConsumerType,
		Protocol: j.Protocols[0].Name,
	}
}

// checkJoin returns the member that a join updates or replaces, if any, and what the client reads.
func (g *Group) checkJoin(j classic.Join) (replaced ref, claims classic.Partitions, _ error) {
	replaced, err := g.table.find(j.ID, j.Instance)
	_, isOffered := g.offered[j.ID]
	holder := g.table.members.at(replaced)
	isOtherKind := holder != nil && !holder.IsClassic()
	// An ID that the group does not know is valid only if it was offered, which is never the case
	// for a static member.
	hasInvalidID := j.ID != "" && err != nil && (!isOffered || j.Instance != "")
	switch {
	case j.SessionMS < classic.MinSessionMS || j.SessionMS > classic.MaxSessionMS:
		return 0, nil, classic.ErrSession
	case len(j.Instance) > classic.MaxInstance:
		return 0, nil, classic.ErrInstance
	case hasInvalidID:
		return 0, nil, err
	case isOtherKind && !errors.Is(err, classic.ErrFenced):
		// The ID belongs to a member of the consumer protocol.
		return 0, nil, classic.ErrUnknownMember
	case isOtherKind && !holder.IsAway:
		// A running member of the consumer protocol has this instance. Classic clients do not know
		// ErrUnreleased, so the join is retried instead.
		return 0, nil, ErrBusy
	case j.ID == "" && len(g.offered) >= 2*classic.MaxMembers:
		return 0, nil, classic.ErrFull
	case j.ProtocolType != classic.ConsumerType, !g.sharesProtocol(j.Protocols, replaced):
		return 0, nil, classic.ErrProtocol
	}
	subscription, ok := classic.ParseSubscription(j.Protocols[0].Metadata)
	if !ok {
		return 0, nil, classic.ErrProtocol
	}
	// Nil claims mean that the member has synced, so a join must never return nil.
	if subscription.Owned == nil {
		subscription.Owned = classic.Partitions{}
	}
	return replaced, subscription.Owned, nil
}

// sharesProtocol reports whether all other classic members support one of some valid protocols,
// which they need once they are a classic group again.
func (g *Group) sharesProtocol(protocols []classic.Protocol, except ref) bool {
	isTooLong := func(p classic.Protocol) bool { return len(p.Name) > classic.MaxName }
	if len(protocols) > classic.MaxProtocols || slices.ContainsFunc(protocols, isTooLong) {
		return false
	}
	return slices.ContainsFunc(protocols, func(p classic.Protocol) bool {
		for r, m := range g.table.members.all {
			if r != except && m.IsClassic() && !slices.Contains(m.Protocols, p.Name) {
				return false
			}
		}
		return true
	})
}

func (g *Group) describeJoiner(j classic.Join, r ref, isNew bool) Member {
	m := fromClassic(j.Member)
	if !isNew {
		old := g.table.members[r]
		m.Instance, m.Epoch, m.PreviousEpoch = old.Instance, old.Epoch, old.PreviousEpoch
	}
	return m
}

// renewSession returns the caller if it is a classic member in its current epoch.
func (g *Group) renewSession(c classic.Caller, now storage.Time) (ref, error) {
	r, err := g.table.find(c.ID, c.Instance)
	switch {
	case err != nil:
		return 0, err
	case !g.table.members[r].IsClassic():
		return 0, classic.ErrUnknownMember
	case c.Generation != g.table.members[r].Epoch:
		return 0, classic.ErrGeneration
	}
	g.sessions[r].lastHeartbeat = now
	return r, nil
}

// SyncClassic serves a SyncGroup request. Only now do the claims of the join release partitions:
// the epoch proves that the client has waited for that join, and not given up on it long ago.
func (g *Group) SyncClassic(in classic.Sync, now storage.Time) classic.Reply {
	r, err := g.renewSession(in.Caller, now)
	if err != nil {
		return classic.Reply{Err: err}
	}
	m, session := g.table.members[r], g.sessions[r]
	protocol := cmp.Or(in.Protocol, m.Protocols[0])
	isConsumer := in.ProtocolType == "" || in.ProtocolType == classic.ConsumerType
	if !isConsumer || !slices.Contains(m.Protocols, protocol) {
		return classic.Reply{Err: classic.ErrProtocol}
	}
	if claims := session.claims; claims != nil { // a new coordinator has none, and asks for a join
		g.release(r, func(t Topic, number int32) bool { return slices.Contains(claims[t.Name], number) })
	}
	session.claims = nil
	s := g.compareWithPlan(r)
	// Joining again does not extend the time that a member has for a revocation.
	session.ask(len(s.revoked) > 0, now)
	return classic.Reply{
		MemberID: m.ID, Generation: m.Epoch, ProtocolType: classic.ConsumerType, Protocol: protocol,
		Assignment: encodePartitions(s.assigned),
	}
}

// HeartbeatClassic serves a Heartbeat request. resolved, unless it is nil, is the member's
// subscription as the topics and its grants are now. classic.ErrRebalancing asks for a join.
func (g *Group) HeartbeatClassic(c classic.Caller, resolved *Subscription, now storage.Time) error {
	r, err := g.renewSession(c, now)
	if err != nil {
		return err
	}
	if resolved != nil && resolved.Equal(g.table.subscriptionOf(r).Selector) {
		err = g.update(r, *g.table.members[r], *resolved, now)
		if err != nil {
			return err
		}
	}
	s, session := g.compareWithPlan(r), g.sessions[r]
	isUnsynced := session.claims != nil
	isBehind := g.table.members[r].Epoch != g.epoch && g.table.isAllClassic() && g.State() == classic.Stable
	session.ask(s.needsStep() || isUnsynced || isBehind, now)
	if session.isAsked {
		return classic.ErrRebalancing
	}
	return nil
}

func encodePartitions(assignment []TopicPartitions) string {
	partitions := classic.Partitions{}
	for _, s := range assignment {
		partitions[s.Topic.Name] = s.Partitions
	}
	return classic.EncodeAssignment(partitions)
}
