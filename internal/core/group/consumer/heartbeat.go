package consumer

import (
	"cmp"
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// Epochs with a meaning of their own.
const (
	JoinEpoch  = 0
	LeaveEpoch = -1
	// AwayEpoch means that a static member stops, and expects a successor.
	AwayEpoch = -2
)

const (
	// maxIntervalMS bounds how long a member takes to learn of a rebalance.
	maxIntervalMS = 3000
	// heartbeatsPerSession lets a session outlast many lost heartbeats.
	heartbeatsPerSession = 10
)

// intervalOf is no shorter for a member that waits for a partition, because librdkafka uses the
// interval as the timeout of its heartbeats.
func intervalOf(m *Member) int32 { return min(m.SessionMS/heartbeatsPerSession, maxIntervalMS) }

// Heartbeat is a ConsumerGroupHeartbeat request. Nil and zero fields are unchanged, except in a
// join.
type Heartbeat struct {
	// Generation is the member's epoch.
	classic.Caller
	Rack, Assignor, ClientID, Host string
	SessionMS, RebalanceMS         int32
	Names                          []string // sorted, without repeats
	Pattern                        *string
	// Owned are the partitions that the member reads.
	Owned map[storage.TopicUID][]int32
	// Resolved is the member's subscription after this request. A member that leaves needs none.
	Resolved Subscription
	// IsFree means that the request was not charged, so it must not change the member's selector or
	// settings. See Table.IsChangedBy.
	IsFree bool
}

// Amend returns a member's selector after the request.
func (h *Heartbeat) Amend(i Selector) Selector {
	if h.Generation == JoinEpoch {
		i = Selector{}
	}
	if h.Names != nil {
		i.Names = h.Names
	}
	if h.Pattern != nil {
		i.Pattern = *h.Pattern
	}
	return i
}

func (h *Heartbeat) amendSettings(m Member) Member {
	m.Rack, m.Assignor = cmp.Or(h.Rack, m.Rack), cmp.Or(h.Assignor, m.Assignor)
	m.RebalanceMS = min(cmp.Or(h.RebalanceMS, m.RebalanceMS), classic.MaxRebalanceMS)
	return m
}

// IsChangedBy reports whether a heartbeat gives a member another selector or other settings.
func (t *Table) IsChangedBy(h *Heartbeat) bool {
	r, err := t.find(h.ID, h.Instance)
	if err != nil {
		return false
	}
	amended, selector := h.amendSettings(*t.members[r]), t.subscriptionOf(r).Selector
	return !amended.equal(t.members[r]) || !h.Amend(selector).Equal(selector)
}

// Renew continues the session of a running member of either protocol whose request must wait. Its
// rebalance timeout restarts too, because that request may be the one that the group has asked for.
func (g *Group) Renew(c classic.Caller, now storage.Time) {
	r, err := g.table.find(c.ID, c.Instance)
	if err == nil && !g.table.members[r].IsAway {
		g.sessions[r].lastHeartbeat, g.sessions[r].asked = now, now
	}
}

// Reply answers a Heartbeat.
type Reply struct {
	Epoch, IntervalMS int32
	// Assignment is all that the member may read. It is omitted unless HasAssignment.
	Assignment    []TopicPartitions
	HasAssignment bool
}

// Heartbeat lets a member join, leave, or take its next step towards the plan. Errors:
// classic.ErrUnknownMember, classic.ErrFenced, classic.ErrFull, ErrFencedEpoch, ErrUnreleased,
// ErrAssignor, ErrBusy.
func (g *Group) Heartbeat(h *Heartbeat, now storage.Time) (Reply, error) {
	if h.Assignor != "" && h.Assignor != Uniform && h.Assignor != Range {
		return Reply{}, ErrAssignor
	}
	if h.Generation == JoinEpoch {
		return g.join(h, now)
	}
	r, err := g.table.find(h.ID, h.Instance)
	if err != nil {
		return Reply{}, err
	}
	m := *g.table.members[r]
	isCurrent := h.Generation == m.Epoch
	switch {
	case m.IsClassic():
		return Reply{}, classic.ErrUnknownMember
	case h.Generation < 0:
		// LeaveEpoch or AwayEpoch. A member that leaves does not send its own epoch.
		g.leave(r, h.Generation, now)
		return Reply{Epoch: h.Generation}, nil
	case m.IsAway, !isCurrent && h.Generation != m.PreviousEpoch:
		// Only the previous epoch can be explained by a lost response.
		return Reply{}, ErrFencedEpoch
	}
	g.sessions[r].lastHeartbeat = now
	// The caller resolved the subscription, and decided whether to charge the request, from a table
	// that may have changed since. In that case the member must retry.
	isResolved := h.Amend(g.table.subscriptionOf(r).Selector).Equal(h.Resolved.Selector)
	if !isResolved || (h.IsFree && g.table.IsChangedBy(h)) {
		return Reply{}, ErrBusy
	}
	err = g.update(r, h.amendSettings(m), h.Resolved, now)
	if err != nil {
		return Reply{}, err
	}
	// Only the current epoch proves that the member has seen all revocations (INV-W11). A member in
	// its previous epoch has missed a response, and its report may omit a partition that it is
	// about to read. It therefore only gets that response again.
	if isCurrent {
		hasReleased := h.Owned != nil && g.release(r, g.parseReport(h.Owned))
		hasAdvanced := g.advance(r, now)
		if hasReleased || hasAdvanced {
			g.raiseEpoch(r)
		}
	}
	return g.reply(r, h, now), nil
}

// parseReport returns whether a member reads a partition. A report with an unknown UID releases
// nothing, because the member may be reading the successor of that topic under its name.
func (g *Group) parseReport(owned map[storage.TopicUID][]int32) func(Topic, int32) bool {
	known := 0
	for _, t := range g.table.topics.all {
		if len(owned[t.UID]) > 0 {
			known++
		}
	}
	reported := 0
	for _, numbers := range owned {
		if len(numbers) > 0 {
			reported++
		}
	}
	return func(t Topic, number int32) bool { return known < reported || slices.Contains(owned[t.UID], number) }
}

func (g *Group) reply(r ref, h *Heartbeat, now storage.Time) Reply {
	m, s := g.table.members[r], g.compareWithPlan(r)
	g.sessions[r].ask(len(s.revoked) > 0, now)
	out := Reply{Epoch: m.Epoch, IntervalMS: intervalOf(m)}
	// Clients report their partitions after an error, which can have been a lost assignment.
	if h.Generation != m.Epoch || h.Owned != nil || len(s.revoked) > 0 {
		out.Assignment, out.HasAssignment = s.assigned, true
	}
	return out
}

// join adds a member. One that is known by its ID or its instance has released all partitions, and
// gets back those that the plan leaves to it.
func (g *Group) join(h *Heartbeat, now storage.Time) (Reply, error) {
	replaced, err := g.table.find(h.ID, h.Instance)
	sameID, _ := g.table.find(h.ID, "")
	if sameID != 0 && (sameID != replaced || g.table.members[sameID].IsClassic()) {
		return Reply{}, classic.ErrUnknownMember // the client must choose another ID
	}
	if errors.Is(err, classic.ErrFenced) {
		// A classic member does not announce that it stops.
		holder := g.table.members[replaced]
		if !holder.IsAway && !holder.IsClassic() {
			return Reply{}, ErrUnreleased
		}
	}
	r, err := g.chooseRef(replaced)
	if err != nil {
		return Reply{}, err
	}
	err = g.update(r, Member{
		ID: h.ID, Instance: h.Instance, Rack: h.Rack, ClientID: h.ClientID, Host: h.Host, Assignor: h.Assignor,
		SessionMS: h.SessionMS, RebalanceMS: min(h.RebalanceMS, classic.MaxRebalanceMS), JoinEpoch: g.nextEpoch(),
	}, h.Resolved, now)
	if err != nil {
		return Reply{}, err
	}
	g.sessions[r] = &session{lastHeartbeat: now}
	s := g.compareWithPlan(r)
	for _, at := range slices.Concat(s.revoked, s.surplus) {
		g.setOwner(at, owner{})
	}
	g.dropUnused()
	g.advance(r, now)
	g.raiseEpoch(r)
	return g.reply(r, h, now), nil
}

// leave keeps the place of a static member for one more session, if it expects a successor.
func (g *Group) leave(r ref, epoch int32, now storage.Time) {
	if epoch == AwayEpoch && g.table.members[r].IsAway {
		return // leaving is free of charge, so a repetition must not write
	}
	if epoch == AwayEpoch && g.table.members[r].Instance != "" {
		g.editMember(r).IsAway = true
		g.sessions[r] = &session{lastHeartbeat: now}
	} else {
		g.remove(r)
	}
	g.reassign()
}
