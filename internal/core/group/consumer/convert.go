package consumer

import (
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// plainProtocols are the classic assignors whose members need no user data in their assignments,
// although librdkafka sends some.
var plainProtocols = []string{"range", "roundrobin", "sticky", "cooperative-sticky"}

// Catalog finds a topic by its name. It must not miss one that exists.
type Catalog func(name string) (Topic, bool)

// NewSelector returns the selector of some topics, whose names can repeat. The result is never nil.
func NewSelector(names []string) Selector {
	sorted := append([]string{}, names...)
	slices.Sort(sorted)
	return Selector{Names: slices.Compact(sorted)}
}

// FromClassic takes over a classic group that is empty or stable. Its members keep their generation
// and their partitions. Nothing is stored unless a member then joins. Errors: ErrIncompatible,
// classic.ErrFull.
func FromClassic(record classic.Record, catalog Catalog, now storage.Time) (*Group, error) {
	g := Load(&Table{}, record.Generation, now)
	subscriptions := make([]classic.Subscription, len(record.Members))
	for i, m := range record.Members {
		metadata, _ := m.FindMetadata(record.Protocol)
		subscription, isSubscription := classic.ParseSubscription(metadata)
		assigned, userData, isAssignment := classic.ParseAssignment(m.Assignment)
		needsLeader := userData != "" && !slices.Contains(plainProtocols, record.Protocol)
		if record.ProtocolType != classic.ConsumerType || !isSubscription || !isAssignment || needsLeader {
			return nil, ErrIncompatible
		}
		subscriptions[i] = subscription
		isExclusive, err := g.adopt(assigned, owner{member: ref(i + 1), since: record.Generation}, catalog)
		if err != nil {
			return nil, err
		}
		if !isExclusive {
			return nil, ErrIncompatible
		}
	}
	// The leader was authorized for the assigned topics. A member's own heartbeat adds its other
	// topics, so the grants of the member that causes the conversion decide nothing for it.
	for i, m := range record.Members {
		next := fromClassic(m)
		next.Epoch = record.Generation
		next.subscription = g.putSubscription(g.selectKnown(NewSelector(subscriptions[i].Topics)))
		g.edit().members.set(ref(i+1), &next)
	}
	// In a cooperative rebalance, a partition that moves is assigned to no one, but its previous
	// owner reads it until it joins again.
	for i, s := range subscriptions {
		_, err := g.adopt(s.Owned, owner{member: ref(i + 1), since: record.Generation, isRevoked: true}, catalog)
		if err != nil {
			return nil, err
		}
	}
	converted := Load(g.table, record.Generation, now)
	converted.isConverted = true
	return converted, nil
}

// adopt gives an owner those of some partitions that exist and are free. It reports false if one of
// them has another owner.
func (g *Group) adopt(partitions classic.Partitions, o owner, catalog Catalog) (isExclusive bool, _ error) {
	var found Subscription
	for _, name := range slices.Sorted(maps.Keys(partitions)) {
		if t, exists := catalog(name); exists {
			found.Topics = append(found.Topics, t)
		}
	}
	if len(found.Topics) > MaxTopics || found.Size() > classic.MaxBytes || g.table.Size() > classic.MaxBytes {
		return false, classic.ErrFull
	}
	g.putTopics(found.Topics)
	isExclusive = true
	for _, t := range found.Topics {
		r := g.topics[t.Name]
		for _, number := range partitions[t.Name] {
			if number < 0 || number >= t.Partitions {
				continue
			}
			if current := g.table.topics[r].owners[number].member; current == 0 {
				g.setOwner(partitionRef{r, int(number)}, o)
			} else if current != o.member {
				isExclusive = false
			}
		}
	}
	return isExclusive, nil
}

// selectKnown returns a subscription to the named topics that the table has.
func (g *Group) selectKnown(i Selector) subscription {
	s := subscription{Selector: i}
	for _, name := range i.Names {
		if r, isKnown := g.topics[name]; isKnown {
			s.topics = append(s.topics, r)
		}
	}
	slices.Sort(s.topics)
	return s
}

func fromClassic(m classic.Member) Member {
	out := Member{
		ID: m.ID, Instance: m.Instance, ClientID: m.ClientID, Host: m.Host, SessionMS: m.SessionMS,
		RebalanceMS: min(m.RebalanceMS, classic.MaxRebalanceMS),
	}
	for _, p := range m.Protocols {
		out.Protocols = append(out.Protocols, p.Name)
	}
	return out
}

// toClassic omits the subscription and the assignment.
func (m *Member) toClassic() classic.Member {
	return classic.Member{
		ID: m.ID, Instance: m.Instance, ClientID: m.ClientID, Host: m.Host, SessionMS: m.SessionMS,
		RebalanceMS: m.RebalanceMS,
	}
}

func (t *Table) isAllClassic() bool {
	return !slices.ContainsFunc(t.members, func(m *Member) bool { return m != nil && !m.IsClassic() })
}

// IsReadyForClassic reports whether the members are all classic, and can continue as a classic
// group. That has one generation, so their heartbeats first make them join in the group's epoch.
// None of their commits is then refused, and no assignor takes their partitions for outdated.
func (g *Group) IsReadyForClassic() bool {
	for r, m := range g.table.members.all {
		if !m.IsClassic() || m.Epoch != g.epoch || g.sessions[r].claims != nil {
			return false
		}
	}
	return g.State() == classic.Stable
}

// ToClassic returns a group that IsReadyForClassic as a classic group that must rebalance. Its
// members then elect a leader, which watches the topics and uses their own assignor. Errors:
// classic.ErrFull, because each member has its own copies of its subscription there.
func (g *Group) ToClassic() (classic.Record, error) {
	// A group that only just fits could not store its assignments.
	size := g.table.measureClassic(func(m *Member) []string { return m.Protocols })
	if size > classic.MaxBytes/roomToRejoin {
		return classic.Record{}, classic.ErrFull
	}
	record := classic.Record{Generation: g.epoch, ProtocolType: classic.ConsumerType, Unassigned: true}
	metadata := g.table.encodeSubscriptions()
	for _, m := range g.table.members.all {
		out := m.toClassic()
		for _, name := range m.Protocols {
			out.Protocols = append(out.Protocols, classic.Protocol{Name: name, Metadata: metadata[m.subscription]})
			if record.Protocol == "" && g.sharesProtocol([]classic.Protocol{{Name: name}}, 0) {
				record.Protocol = name
			}
		}
		record.Members = append(record.Members, out)
	}
	return record, nil
}

// roomToRejoin is how many times larger a classic group may become when its members join with their
// real subscriptions, which also list their partitions.
const roomToRejoin = 3

// ShowAsClassic returns the group for the tools that describe only classic groups.
func (t *Table) ShowAsClassic() classic.Record {
	record := classic.Record{ProtocolType: classic.ConsumerType, Protocol: t.electAssignor()}
	metadata, assignments := t.encodeSubscriptions(), t.listAssignments()
	for r, m := range t.members.all {
		out := m.toClassic()
		out.Protocols = []classic.Protocol{{Name: record.Protocol, Metadata: metadata[m.subscription]}}
		out.Assignment = encodePartitions(assignments[r])
		record.Members = append(record.Members, out)
	}
	return record
}

// MeasureAsClassic returns the total size of the members that ShowAsClassic returns.
func (t *Table) MeasureAsClassic() int {
	protocols := []string{t.electAssignor()}
	return t.measureClassic(func(*Member) []string { return protocols })
}

// measureClassic returns the total size of the members as classic ones, with their assignments. It
// encodes nothing, because a name takes far more room than its ref.
func (t *Table) measureClassic(protocolsOf func(*Member) []string) (size int) {
	const emptyBytes, lengthBytes, numberBytes = 10, 2, 4 // in the encodings of package classic
	metadataBytes := make([]int, len(t.subscriptions))
	for r, s := range t.subscriptions.all {
		metadataBytes[r] = emptyBytes
		for _, name := range s.Names {
			metadataBytes[r] += lengthBytes + len(name)
		}
		for _, topic := range s.topics {
			name := t.topics[topic].Name
			_, isNamed := slices.BinarySearch(s.Names, name)
			if !isNamed {
				metadataBytes[r] += lengthBytes + len(name)
			}
		}
	}
	assignments := t.listAssignments()
	for r, m := range t.members.all {
		bare := m.toClassic()
		for _, name := range protocolsOf(m) {
			bare.Protocols = append(bare.Protocols, classic.Protocol{Name: name})
		}
		size += bare.Size() + len(bare.Protocols)*metadataBytes[m.subscription] + emptyBytes
		for _, assigned := range assignments[r] {
			size += lengthBytes + len(assigned.Topic.Name) + numberBytes*(1+len(assigned.Partitions))
		}
	}
	return size
}

// encodeSubscriptions lists the topics of a pattern as if they were named.
func (t *Table) encodeSubscriptions() map[ref]string {
	metadata := map[ref]string{}
	for r, s := range t.subscriptions.all {
		names := slices.Clone(s.Names)
		for _, topic := range s.topics {
			names = append(names, t.topics[topic].Name)
		}
		metadata[r] = classic.EncodeSubscription(NewSelector(names).Names)
	}
	return metadata
}
