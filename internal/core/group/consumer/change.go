package consumer

import (
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// Change is the difference between two tables. Its size depends only on what differs.
type Change = intrav1.KafkaTableChange

// maxSubscriptions allows for one that replaces another in the same change.
const maxSubscriptions = classic.MaxMembers + 1

// maxTopicRefs allows for topics that replace others in the same change.
const maxTopicRefs = 2 * MaxTopics

// Diff returns the change that turns old, which may be nil, into t.
func (t *Table) Diff(old *Table) *Change {
	if old == nil {
		old = &Table{}
	}
	c := &Change{
		RemovedMembers:       listRemoved(old.members, t.members),
		RemovedSubscriptions: listRemoved(old.subscriptions, t.subscriptions),
		RemovedTopics:        listRemoved(old.topics, t.topics),
	}
	for r, m := range t.members.all {
		if m != old.members.at(r) {
			c.Members = append(c.Members, m.toProto(r))
		}
	}
	for r, s := range t.subscriptions.all {
		if s != old.subscriptions.at(r) {
			c.Subscriptions = append(c.Subscriptions, &intrav1.KafkaTableSubscription{
				Ref: int32(r), Names: toBytes(s.Names), Pattern: []byte(s.Pattern),
				Topics: convertNumbers[int32](s.topics),
			})
		}
	}
	for r, next := range t.topics.all {
		diffTopic(c, r, old.topics.at(r), next)
	}
	return c
}

func listRemoved[E any](old, next list[E]) (refs []int32) {
	for r := range old.all {
		if next.at(r) == nil {
			refs = append(refs, int32(r))
		}
	}
	return refs
}

func diffTopic(c *Change, r ref, old, next *topic) {
	if old == next {
		return
	}
	if old == nil {
		old = &topic{}
	}
	if old.Topic != next.Topic {
		c.Topics = append(c.Topics,
			&intrav1.KafkaTableTopic{Ref: int32(r), Name: next.Name, Uid: next.UID[:], Partitions: next.Partitions})
	}
	moved := &intrav1.KafkaTableOwners{Topic: int32(r)}
	for number := range max(len(old.owners), len(next.owners)) {
		o := next.ownerOf(number)
		if o != old.ownerOf(number) {
			moved.Partitions = append(moved.Partitions, int32(number))
			moved.Members = append(moved.Members, int32(o.member))
			moved.Since = append(moved.Since, o.since)
			moved.Revoked = append(moved.Revoked, o.isRevoked)
		}
	}
	if len(moved.Partitions) > 0 {
		c.Owners = append(c.Owners, moved)
	}
}

func (t *topic) ownerOf(number int) owner {
	if number >= len(t.owners) {
		return owner{}
	}
	return t.owners[number]
}

// Apply returns t, which may be nil, with a change. Errors: storage.ErrInvalid if the result would
// be inconsistent, and classic.ErrFull.
func (t *Table) Apply(c *Change) (*Table, error) {
	next := &Table{}
	if t != nil {
		next = t.clone()
	}
	// Each step edits next, and relies on the previous steps. A failure discards the partly edited
	// copy.
	isWellFormed := next.removeEntries(c) && next.putEntries(c) && next.putOwners(c) && next.isConsistent()
	if !isWellFormed {
		return nil, fmt.Errorf("the table of a Kafka group is malformed: %w", storage.ErrInvalid)
	}
	if next.Size() > classic.MaxBytes {
		return nil, classic.ErrFull
	}
	return next, nil
}

func (t *Table) removeEntries(c *Change) (ok bool) {
	return remove(&t.members, c.GetRemovedMembers()) &&
		remove(&t.subscriptions, c.GetRemovedSubscriptions()) &&
		remove(&t.topics, c.GetRemovedTopics())
}

func remove[E any](l *list[E], refs []int32) (ok bool) {
	for _, r := range refs {
		if l.at(ref(r)) == nil {
			return false
		}
		l.set(ref(r), nil)
	}
	return true
}

// putEntries adds or replaces the members, subscriptions and topics of a change. It checks each ref
// and count before using it, because both decide how much memory is allocated.
func (t *Table) putEntries(c *Change) (ok bool) {
	for _, m := range c.GetMembers() {
		if m.GetRef() < 1 || m.GetRef() > classic.MaxMembers {
			return false
		}
		t.members.set(ref(m.GetRef()), memberFromProto(m))
	}
	for _, s := range c.GetSubscriptions() {
		if s.GetRef() < 1 || s.GetRef() > maxSubscriptions || !slices.IsSorted(s.GetTopics()) {
			return false
		}
		selector := Selector{Names: toStrings(s.GetNames()), Pattern: string(s.GetPattern())}
		t.subscriptions.set(ref(s.GetRef()), &subscription{selector, convertNumbers[ref](s.GetTopics())})
	}
	partitions := 0
	for _, in := range c.GetTopics() {
		partitions += int(in.GetPartitions())
		hasValidCount := in.GetPartitions() >= 0 && in.GetPartitions() <= partition.Max &&
			partitions*partitionBytes <= classic.MaxBytes
		hasValidRef := in.GetRef() >= 1 && in.GetRef() <= maxTopicRefs
		if !hasValidRef || len(in.GetUid()) != len(storage.TopicUID{}) || !hasValidCount {
			return false
		}
		next := &topic{Topic: Topic{in.GetName(), storage.TopicUID(in.GetUid()), in.GetPartitions()}}
		if old := t.topics.at(ref(in.GetRef())); old != nil {
			next.owners = slices.Clone(old.owners)
		}
		next.fitOwners()
		t.topics.set(ref(in.GetRef()), next)
	}
	return true
}

func (t *Table) putOwners(c *Change) (ok bool) {
	for _, in := range c.GetOwners() {
		old, n := t.topics.at(ref(in.GetTopic())), len(in.GetPartitions())
		if old == nil || len(in.GetMembers()) != n || len(in.GetSince()) != n || len(in.GetRevoked()) != n {
			return false
		}
		next := &topic{old.Topic, slices.Clone(old.owners)}
		for i, number := range in.GetPartitions() {
			if number < 0 || number >= partition.Max {
				return false
			}
			for len(next.owners) <= int(number) {
				next.owners = append(next.owners, owner{})
			}
			next.owners[number] = owner{ref(in.GetMembers()[i]), in.GetSince()[i], in.GetRevoked()[i]}
		}
		next.fitOwners()
		t.topics.set(ref(in.GetTopic()), next)
	}
	return true
}

// isConsistent reports whether every ref has its entry.
func (t *Table) isConsistent() bool {
	for _, m := range t.members.all {
		if t.subscriptions.at(m.subscription) == nil {
			return false
		}
	}
	for _, s := range t.subscriptions.all {
		if slices.ContainsFunc(s.topics, func(r ref) bool { return t.topics.at(r) == nil }) {
			return false
		}
	}
	isOrphan := func(o owner) bool { return o != owner{} && t.members.at(o.member) == nil }
	for _, topic := range t.topics.all {
		if slices.ContainsFunc(topic.owners, isOrphan) {
			return false
		}
	}
	return true
}

func (m *Member) toProto(r ref) *intrav1.KafkaTableMember {
	return &intrav1.KafkaTableMember{
		Ref: int32(r), Id: []byte(m.ID), Instance: []byte(m.Instance), Rack: []byte(m.Rack),
		ClientId: []byte(m.ClientID), Host: []byte(m.Host), Assignor: []byte(m.Assignor), SessionMs: m.SessionMS,
		RebalanceMs: m.RebalanceMS, Protocols: toBytes(m.Protocols), Subscription: int32(m.subscription),
		Epoch: m.Epoch, PreviousEpoch: m.PreviousEpoch, JoinEpoch: m.JoinEpoch, Away: m.IsAway,
	}
}

func memberFromProto(in *intrav1.KafkaTableMember) *Member {
	return &Member{
		ID: string(in.GetId()), Instance: string(in.GetInstance()), Rack: string(in.GetRack()),
		ClientID: string(in.GetClientId()), Host: string(in.GetHost()), Assignor: string(in.GetAssignor()),
		SessionMS: in.GetSessionMs(), RebalanceMS: in.GetRebalanceMs(), Protocols: toStrings(in.GetProtocols()),
		Epoch: in.GetEpoch(), PreviousEpoch: in.GetPreviousEpoch(), JoinEpoch: in.GetJoinEpoch(),
		IsAway: in.GetAway(), subscription: ref(in.GetSubscription()),
	}
}

func toBytes(texts []string) (out [][]byte) {
	for _, text := range texts {
		out = append(out, []byte(text))
	}
	return out
}

func toStrings(texts [][]byte) (out []string) {
	for _, text := range texts {
		out = append(out, string(text))
	}
	return out
}

func convertNumbers[To, From ~int32](numbers []From) (out []To) {
	for _, n := range numbers {
		out = append(out, To(n))
	}
	return out
}
