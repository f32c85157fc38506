package consumer

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// holdHeartbeats is for how many heartbeat intervals a new topic stays out of the plan. Each member
// finds it with its own grants, in its next heartbeat. Until all have, the assignor would give the
// whole topic to the first member, and move other partitions away from that one.
const holdHeartbeats = 2

// update replaces or adds a member, gives it a subscription, and plans again if either has changed.
// m.subscription is ignored. Errors: classic.ErrFull, after which nothing has changed.
func (g *Group) update(r ref, m Member, s Subscription, now storage.Time) error {
	if len(s.Topics) > MaxTopics || s.Size() > classic.MaxBytes { // before its partitions take memory
		return classic.ErrFull
	}
	old := g.table.members.at(r)
	// If the member's selector is unchanged, any added topic is one that it has just discovered.
	// The other members need time to discover it too: see holdHeartbeats.
	isDiscovery := old != nil && g.table.subscriptionOf(r).Equal(s.Selector) && g.table.CountMembers() > 1
	topics, added := g.putTopics(s.Topics)
	m.subscription = g.putSubscription(subscription{s.Selector, topics})
	if old == nil || !old.equal(&m) {
		g.edit().members.set(r, &m)
	}
	if !g.NeedsStore() {
		return nil
	}
	g.dropUnused()
	if len(g.topics) > MaxTopics || g.table.Size() > classic.MaxBytes {
		g.revert(now)
		return classic.ErrFull
	}
	if isDiscovery {
		for _, topic := range added {
			g.held[topic] = now + holdHeartbeats*storage.Time(intervalOf(&m))*millisecond
		}
	}
	g.reassign()
	return nil
}

func (m *Member) equal(o *Member) bool {
	hasSameIdentity := m.ID == o.ID && m.Instance == o.Instance
	hasSameClient := m.Rack == o.Rack && m.ClientID == o.ClientID && m.Host == o.Host
	hasSameTimeouts := m.SessionMS == o.SessionMS && m.RebalanceMS == o.RebalanceMS
	hasSameSettings := hasSameTimeouts && m.Assignor == o.Assignor && slices.Equal(m.Protocols, o.Protocols) &&
		m.subscription == o.subscription
	hasSameEpochs := m.Epoch == o.Epoch && m.PreviousEpoch == o.PreviousEpoch && m.JoinEpoch == o.JoinEpoch
	hasSameState := hasSameEpochs && m.IsAway == o.IsAway
	return hasSameIdentity && hasSameClient && hasSameSettings && hasSameState
}

// putTopics brings the table's topics up to date. It returns the sorted refs of those that have
// partitions, and those that it has added.
func (g *Group) putTopics(topics []Topic) (refs, added []ref) {
	free := ref(0)
	for _, next := range topics {
		r, isKnown := g.topics[next.Name]
		if !isKnown && next.Partitions > 0 {
			free = g.table.topics.findFree(free)
			r = free
			g.edit().topics.set(r, &topic{Topic: Topic{Name: next.Name}})
			g.topics[next.Name] = r
			added = append(added, r)
		}
		if r != 0 && g.table.topics[r].Topic != next {
			g.editTopic(r).replace(next)
		}
		if next.Partitions > 0 {
			refs = append(refs, r)
		}
	}
	slices.Sort(refs)
	return refs, added
}

// replace revokes all partitions if another topic has taken the name. Clients read by name, so the
// owners would otherwise continue in the new topic without its committed offsets.
func (t *topic) replace(next Topic) {
	for number, o := range t.owners {
		if o.member != 0 && next.UID != t.UID {
			t.owners[number].isRevoked = true
		}
	}
	t.Topic = next
	t.fitOwners()
}

// putSubscription returns the ref of an equal subscription, which it adds if necessary.
func (g *Group) putSubscription(s subscription) ref {
	for r, stored := range g.table.subscriptions.all {
		if slices.Equal(stored.topics, s.topics) && stored.Equal(s.Selector) {
			return r
		}
	}
	r := g.table.subscriptions.findFree(0)
	g.edit().subscriptions.set(r, &s)
	return r
}

// dropUnused removes the subscriptions without members, and the topics without subscribers and
// owners.
func (g *Group) dropUnused() {
	isUsed, isRead := make([]bool, len(g.table.subscriptions)), make([]bool, len(g.table.topics))
	for _, m := range g.table.members.all {
		isUsed[m.subscription] = true
	}
	for r, s := range g.table.subscriptions.all {
		if !isUsed[r] {
			g.edit().subscriptions.set(r, nil)
			continue
		}
		for _, topic := range s.topics {
			isRead[topic] = true
		}
	}
	for r, t := range g.table.topics.all {
		if !isRead[r] && !slices.ContainsFunc(t.owners, func(o owner) bool { return o.member != 0 }) {
			g.edit().topics.set(r, nil)
			delete(g.topics, t.Name)
			delete(g.held, r)
		}
	}
}
