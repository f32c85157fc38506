package consumer

import (
	"iter"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// MaxTopics limits the topics of a group. The limits of classic groups apply too.
const MaxTopics = 16 << 10

// Upper bounds of the encoded bytes of a table's parts. They decide the outcomes of commands, so a
// change needs a new feature level.
const (
	slotBytes         = 8 // for each ref up to the highest
	memberBytes       = 80
	subscriptionBytes = 16
	topicBytes        = 56
	partitionBytes    = 12
	entryBytes        = 4 // for a name or a ref in a list
)

// ref is the index of an entry in its list. 0 stands for none.
type ref int32

// Member is one client in a group.
type Member struct {
	ID string
	// Instance is the identity of a static member, or "".
	Instance             string
	Rack, ClientID, Host string
	// Assignor is the one that the member asks for, or "".
	Assignor               string
	SessionMS, RebalanceMS int32
	// Protocols are the names of a classic member's assignors. Other members have none.
	Protocols []string
	// Epoch is the group's epoch at the last change of the member's partitions. The member still
	// uses PreviousEpoch if it has missed a response.
	Epoch, PreviousEpoch int32
	// JoinEpoch is the member's first epoch since it last joined. A classic member has none.
	JoinEpoch int32
	// IsAway means that a static member has stopped, and that its successor gets its partitions.
	IsAway bool

	subscription ref
}

// IsClassic reports whether the member uses the classic protocol.
func (m *Member) IsClassic() bool { return len(m.Protocols) > 0 }

// Size is an upper bound of the member's encoded bytes.
func (m *Member) Size() int {
	return memberBytes + len(m.ID) + len(m.Instance) + len(m.Rack) + len(m.ClientID) + len(m.Host) + len(m.Assignor) +
		measureNames(m.Protocols)
}

// Selector is what a member asks to read.
type Selector struct {
	Names   []string // sorted, without repeats
	Pattern string   // a regular expression for whole names, or ""
}

// Equal reports whether two selectors are the same.
func (i Selector) Equal(other Selector) bool {
	return i.Pattern == other.Pattern && slices.Equal(i.Names, other.Names)
}

// Size is an upper bound of the selector's encoded bytes.
func (i Selector) Size() int { return subscriptionBytes + measureNames(i.Names) + len(i.Pattern) }

// Topic is a topic as Kafka clients see it.
type Topic struct {
	Name       string
	UID        storage.TopicUID
	Partitions int32
}

// Subscription is a selector with the topics that it selects and that its member may read.
type Subscription struct {
	Selector
	// Topics have distinct names. A topic without partitions is one that no member can read any
	// longer, so it is withdrawn from all of them in one step.
	Topics []Topic
}

// subscription is stored once for all members that have the same selector and topics.
type subscription struct {
	Selector
	topics []ref // sorted
}

func (s *subscription) includes(topic ref) bool {
	_, found := slices.BinarySearch(s.topics, topic)
	return found
}

// owner is the member that may be reading a partition. The zero value means that none is.
type owner struct {
	member ref
	since  int32 // the epoch in which it got the partition
	// isRevoked means that it must release the partition, and has not reported that yet.
	isRevoked bool
}

// topic is identified by its name, as in classic members, so its owners outlast a change of UID.
type topic struct {
	Topic
	owners []owner // by partition; longer than Partitions while removed ones have owners
}

// fitOwners gives owners its length, which must follow from the content alone, because the table's
// size depends on it.
func (t *topic) fitOwners() {
	for len(t.owners) < int(t.Partitions) {
		t.owners = append(t.owners, owner{})
	}
	for len(t.owners) > int(t.Partitions) && t.owners[len(t.owners)-1].member == 0 {
		t.owners = t.owners[:len(t.owners)-1]
	}
}

// list holds entries by their refs. Its last one is not nil.
type list[E any] []*E

func (l list[E]) at(r ref) *E {
	if r <= 0 || int(r) >= len(l) {
		return nil
	}
	return l[r]
}

func (l list[E]) all(yield func(ref, *E) bool) {
	for i, e := range l {
		if e != nil && !yield(ref(i), e) {
			return
		}
	}
}

// set removes the entry if e is nil.
func (l *list[E]) set(r ref, e *E) {
	for len(*l) <= int(r) {
		*l = append(*l, nil)
	}
	(*l)[r] = e
	for len(*l) > 0 && (*l)[len(*l)-1] == nil {
		*l = (*l)[:len(*l)-1]
	}
}

// findFree returns the lowest unused ref above another.
func (l list[E]) findFree(after ref) ref {
	r := after + 1
	for l.at(r) != nil {
		r++
	}
	return r
}

// Table is the stored state of a group: its members, their subscriptions, and the owner of each
// partition. It is immutable, and shares its unchanged entries with the previous version.
type Table struct {
	members       list[Member]
	subscriptions list[subscription]
	topics        list[topic]
}

func (t *Table) clone() *Table {
	return &Table{slices.Clone(t.members), slices.Clone(t.subscriptions), slices.Clone(t.topics)}
}

// Size is an upper bound of the table's encoded bytes. It does not depend on who owns a partition,
// so no limit can refuse a move.
func (t *Table) Size() int {
	n := slotBytes * (len(t.members) + len(t.subscriptions) + len(t.topics))
	for _, m := range t.members.all {
		n += m.Size()
	}
	for _, s := range t.subscriptions.all {
		n += s.Size() + entryBytes*len(s.topics)
	}
	for _, topic := range t.topics.all {
		n += topicBytes + len(topic.Name) + partitionBytes*len(topic.owners)
	}
	return n
}

// Size is about the most that the subscription can add to a table.
func (s Subscription) Size() int {
	n := s.Selector.Size()
	for _, t := range s.Topics {
		n += entryBytes + topicBytes + len(t.Name) + partitionBytes*int(t.Partitions)
	}
	return n
}

// MeasureTopics is about what a new subscription to some topics writes to t, which may be nil,
// without its selector.
func (t *Table) MeasureTopics(topics []Topic) (n int) {
	var stored map[string]Topic
	if t != nil {
		stored = t.MapTopics()
	}
	for _, topic := range topics {
		n += entryBytes
		if stored[topic.Name] != topic {
			n += topicBytes + len(topic.Name) + partitionBytes*int(topic.Partitions)
		}
	}
	return n
}

func measureNames(names []string) (n int) {
	for _, name := range names {
		n += entryBytes + len(name)
	}
	return n
}

// CountMembers returns the number of members, including those that are away.
func (t *Table) CountMembers() (n int) {
	for range t.members.all {
		n++
	}
	return n
}

// find looks up a member by its instance if that is given. With classic.ErrFenced, it returns the
// holder of the instance.
func (t *Table) find(id, instance string) (ref, error) {
	for r, m := range t.members.all {
		switch {
		case m.ID == id && (instance == "" || m.Instance == instance):
			return r, nil
		case instance != "" && m.Instance == instance:
			return r, classic.ErrFenced
		}
	}
	return 0, classic.ErrUnknownMember
}

// HasMember reports whether a member has the ID, or the instance if that is given.
func (t *Table) HasMember(id, instance string) bool {
	r, _ := t.find(id, instance)
	return r != 0
}

// FindSubscription returns the subscription of a member, or of the holder of its instance.
func (t *Table) FindSubscription(id, instance string) (_ Subscription, found bool) {
	r, _ := t.find(id, instance)
	if r == 0 {
		return Subscription{}, false
	}
	stored := t.subscriptionOf(r)
	out := Subscription{Selector: stored.Selector}
	for _, topic := range stored.topics {
		out.Topics = append(out.Topics, t.topics[topic].Topic)
	}
	return out, true
}

func (t *Table) subscriptionOf(member ref) *subscription {
	return t.subscriptions[t.members[member].subscription]
}

// MapTopics returns the group's topics by name.
func (t *Table) MapTopics() map[string]Topic {
	out := make(map[string]Topic, len(t.topics))
	for _, topic := range t.topics.all {
		out[topic.Name] = topic.Topic
	}
	return out
}

// TopicPartitions is a member's partitions of one topic.
type TopicPartitions struct {
	Topic      Topic
	Partitions []int32
}

// addPartition appends a partition. Those of one topic must be added in a row.
func addPartition(assignment []TopicPartitions, t *topic, number int) []TopicPartitions {
	if len(assignment) == 0 || assignment[len(assignment)-1].Topic.Name != t.Name {
		assignment = append(assignment, TopicPartitions{Topic: t.Topic})
	}
	last := &assignment[len(assignment)-1]
	last.Partitions = append(last.Partitions, int32(number))
	return assignment
}

// listAssignments returns, by member, the partitions that it owns and need not release.
func (t *Table) listAssignments() [][]TopicPartitions {
	out := make([][]TopicPartitions, len(t.members))
	for _, topic := range t.topics.all {
		for number, o := range topic.owners {
			if o.member != 0 && !o.isRevoked {
				out[o.member] = addPartition(out[o.member], topic, number)
			}
		}
	}
	return out
}

// ListAssigned returns the topics in which a member is assigned a partition.
func (t *Table) ListAssigned() (names []string) {
	for _, topic := range t.topics.all {
		if slices.ContainsFunc(topic.owners, func(o owner) bool { return o.member != 0 && !o.isRevoked }) {
			names = append(names, topic.Name)
		}
	}
	return names
}

// MapConsumers returns, for each of some topics, the members that may be reading it.
func (t *Table) MapConsumers(names ...string) map[string][]classic.Consumer {
	out := make(map[string][]classic.Consumer, len(names))
	for _, name := range names {
		out[name] = nil
	}
	for r, topic := range t.topics.all {
		if _, isWanted := out[topic.Name]; isWanted {
			out[topic.Name] = t.listConsumers(r)
		}
	}
	return out
}

func (t *Table) listConsumers(topic ref) (out []classic.Consumer) {
	assigned, isOwner := make([][]int32, len(t.members)), make([]bool, len(t.members))
	for number, o := range t.topics[topic].owners {
		if o.member == 0 {
			continue
		}
		isOwner[o.member] = true
		if !o.isRevoked {
			assigned[o.member] = append(assigned[o.member], int32(number))
		}
	}
	for r, m := range t.members.all {
		if isOwner[r] || t.subscriptionOf(r).includes(topic) {
			out = append(out, classic.Consumer{Member: m.toClassic(), Partitions: assigned[r]})
		}
	}
	return out
}

// Committed yields the topic names and partition numbers of a commit.
type Committed = iter.Seq2[string, int32]

// CheckCommit returns nil if the caller is a member that may commit offsets of some partitions. Its
// epoch can rise while a commit is on its way, so an earlier epoch is valid for the partitions that
// it has owned ever since (INV-W12). A classic member starts over at each join, and needs its
// current epoch. Errors: classic.ErrUnknownMember, classic.ErrFenced, ErrStaleEpoch, and
// classic.ErrGeneration for a classic member.
func (t *Table) CheckCommit(c classic.Caller, partitions Committed) error {
	r, err := t.find(c.ID, c.Instance)
	if err != nil {
		return err
	}
	m := t.members[r]
	isEarlier := !m.IsClassic() && c.Generation >= m.JoinEpoch && c.Generation < m.Epoch
	isValid := c.Generation == m.Epoch || (isEarlier && t.hasOwnedSince(r, c.Generation, partitions))
	switch {
	case isValid && !m.IsAway:
		return nil
	case m.IsClassic():
		return classic.ErrGeneration
	}
	return ErrStaleEpoch
}

func (t *Table) hasOwnedSince(member ref, epoch int32, partitions Committed) bool {
	owners := make(map[string][]owner, len(t.topics))
	for _, topic := range t.topics.all {
		owners[topic.Name] = topic.owners
	}
	for name, number := range partitions {
		row := owners[name]
		if number < 0 || int(number) >= len(row) || row[number].member != member || row[number].since > epoch {
			return false
		}
	}
	return true
}
