package metadata

import (
	"bytes"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/google/btree"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
)

// MaxTopics bounds the topics of one vnode, deleting ones included.
const MaxTopics = 200_000

// HashName returns a topic name's position on the ring: its xxhash64 with seed 0.
func HashName(name string) uint64 { return xxhash.Sum64String(name) }

type nameEntry struct {
	name  string
	topic *Topic
}

type uidEntry struct {
	uid   storage.TopicUID
	topic *Topic
}

// nonceEntry maps a create or delete request to its topic, until the tombstone is compacted.
type nonceEntry struct {
	name   string
	nonce  Nonce
	delete bool
	uid    storage.TopicUID
}

// state is everything that a snapshot holds, and the indexes over it. The trees are copy-on-write.
type state struct {
	level       storage.Level // highest feature level of any applied command
	cluster     storage.ClusterID
	vnode       uint32
	ringVersion uint64
	arcs        []Arc // sorted; empty: not initialised

	byName          *btree.BTreeG[nameEntry] // active
	byUID           *btree.BTreeG[uidEntry]  // all
	deleting        *btree.BTreeG[uidEntry]
	importing       *btree.BTreeG[uidEntry] // being imported
	tombs           *btree.BTreeG[tombEntry]
	tombstonesByAge *btree.BTreeG[*Tombstone] // tombstones, oldest first
	compacted       *btree.BTreeG[storage.TopicUID]
	floors          *btree.BTreeG[floorEntry]
	nonces          *btree.BTreeG[nonceEntry]
	groups          *btree.BTreeG[groupEntry]
	kafkaGroups     *btree.BTreeG[kafkaEntry]
	marks           *btree.BTreeG[marksEntry]
	transactions    *transaction.Table // immutable; may be nil
	schemas         *registry.Table    // immutable
	// Derived from groups and kafkaGroups: see shares.go.
	kafkaBytes int
	usages     *btree.BTreeG[usage]

	outgoing *View      // the frozen state of an arc that is moving to another vnode
	incoming []*TakeArc // the chunks that a new vnode has received; append-only

	interner *interner // for the writer only
}

const degree = 16

func newState() state {
	byUID := func(a, b uidEntry) bool { return bytes.Compare(a.uid[:], b.uid[:]) < 0 }
	return state{
		level:           storage.FirstLevel,
		byName:          btree.NewG(degree, func(a, b nameEntry) bool { return a.name < b.name }),
		byUID:           btree.NewG(degree, byUID),
		deleting:        btree.NewG(degree, byUID),
		importing:       btree.NewG(degree, byUID),
		tombs:           btree.NewG(degree, func(a, b tombEntry) bool { return bytes.Compare(a.uid[:], b.uid[:]) < 0 }),
		tombstonesByAge: btree.NewG(degree, deletedBefore),
		compacted:       btree.NewG(degree, func(a, b storage.TopicUID) bool { return bytes.Compare(a[:], b[:]) < 0 }),
		floors:          btree.NewG(degree, func(a, b floorEntry) bool { return a.hash < b.hash }),
		nonces:          btree.NewG(degree, lessNonces),
		groups:          btree.NewG(degree, lessGroups),
		kafkaGroups:     btree.NewG(degree, func(a, b kafkaEntry) bool { return a.name < b.name }),
		usages:          btree.NewG(degree, func(a, b usage) bool { return a.owner < b.owner }),
		interner:        newInterner(),
		schemas:         registry.NewTable(),
		marks: btree.NewG(
			degree,
			func(a, b marksEntry) bool { return bytes.Compare(a.topic[:], b.topic[:]) < 0 },
		),
	}
}

func lessNonces(a, b nonceEntry) bool {
	if c := strings.Compare(a.name, b.name); c != 0 {
		return c < 0
	}
	if c := bytes.Compare(a.nonce[:], b.nonce[:]); c != 0 {
		return c < 0
	}
	return !a.delete && b.delete
}

// clone copies the state in constant time. Only the writer may call it.
func (s *state) clone() state {
	c := *s
	c.byName, c.byUID, c.deleting = s.byName.Clone(), s.byUID.Clone(), s.deleting.Clone()
	c.importing, c.tombs, c.nonces = s.importing.Clone(), s.tombs.Clone(), s.nonces.Clone()
	c.tombstonesByAge, c.compacted, c.groups = s.tombstonesByAge.Clone(), s.compacted.Clone(), s.groups.Clone()
	c.kafkaGroups, c.floors, c.usages = s.kafkaGroups.Clone(), s.floors.Clone(), s.usages.Clone()
	c.marks = s.marks.Clone()
	return c
}

// owns reports whether a topic of this name belongs to the vnode.
func (s *state) owns(name string) bool {
	h := HashName(name)
	for _, a := range s.arcs {
		if a.Holds(h) {
			return true
		}
	}
	return false
}

func (s *state) topic(uid storage.TopicUID) *Topic {
	e, _ := s.byUID.Get(uidEntry{uid: uid})
	return e.topic
}

// put adds or replaces a topic.
func (s *state) put(t *Topic) {
	s.byUID.ReplaceOrInsert(uidEntry{t.UID, t})
	switch t.State {
	case TopicActive:
		s.byName.ReplaceOrInsert(nameEntry{t.Name, t})
	case TopicDeleting:
		s.deleting.ReplaceOrInsert(uidEntry{t.UID, t})
	case TopicImporting:
		s.importing.ReplaceOrInsert(uidEntry{t.UID, t})
	}
}

// Machine is the state machine of one vnode. It is not safe for concurrent use, but its Views are.
type Machine struct {
	understood storage.Level
	st         state
	stopped    error
}

// New returns an empty machine that supports feature levels up to the given one.
func New(understood storage.Level) *Machine { return &Machine{understood: understood, st: newState()} }

// Apply applies one log entry. Rejections are reported in the Result. An error
// (storage.ErrNewerFormat or storage.ErrCorrupt) means that the machine has stopped before this
// entry and must not be snapshotted.
func (m *Machine) Apply(entry []byte) (Result, error) {
	if m.stopped != nil {
		return Result{}, m.stopped
	}
	understood := m.understood
	cmd, level, err := decode(entry, understood, &m.st)
	if err != nil {
		m.stopped = err
		return Result{}, err
	}
	if cmd == nil {
		return Result{Outcome: OutcomeInvalid, Detail: "malformed command", RingVersion: m.st.ringVersion}, nil
	}
	before := m.st.level
	// The vnode may not have adopted the level whose rules allow the command's names. An entry with
	// a lower level predates those rules, and must keep its result.
	if c, ok := cmd.(partitionCommand); ok && level >= storage.LevelPartitions && c.needsPartitionLevel() {
		m.st.level = max(m.st.level, storage.LevelPartitions)
	}
	if c, ok := cmd.(kafkaGroupCommand); ok && level >= storage.LevelKafkaGroupNames && c.hasFreeGroupName() {
		m.st.level = max(m.st.level, storage.LevelKafkaGroupNames)
	}
	r := m.st.apply(cmd)
	if r.Outcome == OutcomeOK && !r.Already {
		m.st.level = max(m.st.level, level)
	} else {
		m.st.level = before
	}
	r.RingVersion = m.st.ringVersion
	return r, nil
}

// Stopped returns why the machine has stopped, or nil.
func (m *Machine) Stopped() error { return m.stopped }

func (s *state) apply(cmd Command) Result {
	if name, isRouted := cmd.routingName(); isRouted && !s.owns(name) {
		return Result{Outcome: OutcomeStaleRoute, Detail: "the topic name belongs to another metadata shard"}
	}
	return cmd.apply(s)
}

// View is an immutable state, safe for concurrent use. Single-topic lookups do not allocate.
type View struct{ st state }

// View returns the current state.
func (m *Machine) View() *View { return &View{st: m.st.clone()} }

// Initialized reports whether the shard has been assigned its part of the hash ring.
func (v *View) Initialized() bool { return len(v.st.arcs) > 0 }

// RingVersion returns the ring version of the vnode's arcs, or 0 before initialization.
func (v *View) RingVersion() uint64 { return v.st.ringVersion }

// Level returns the highest feature level of any applied command.
func (v *View) Level() storage.Level { return v.st.level }

// Arcs returns the parts of the ring that the vnode owns. The slice must not be modified.
func (v *View) Arcs() []Arc { return v.st.arcs }

// Topic looks up an active topic by name. It returns OutcomeOK, OutcomeNotFound, or
// OutcomeStaleRoute if another vnode owns the name.
func (v *View) Topic(name string) (*Topic, Outcome) {
	if e, ok := v.st.byName.Get(nameEntry{name: name}); ok {
		return e.topic, OutcomeOK
	}
	if !v.st.owns(name) {
		return nil, OutcomeStaleRoute
	}
	return nil, OutcomeNotFound
}

// TopicByUID finds a topic in any state, or nil.
func (v *View) TopicByUID(uid storage.TopicUID) *Topic { return v.st.topic(uid) }

// Tombstone returns a deleted topic's tombstone, or nil if there is none or it was compacted.
func (v *View) Tombstone(uid storage.TopicUID) *Tombstone {
	e, _ := v.st.tombs.Get(tombEntry{uid: uid})
	return e.tomb
}

// Len returns the numbers of active and deleting topics.
func (v *View) Len() (active, deleting int) { return v.st.byName.Len(), v.st.deleting.Len() }

// Topics calls yield for each active topic by name until it returns false.
func (v *View) Topics(yield func(*Topic) bool) {
	v.st.byName.Ascend(func(e nameEntry) bool { return yield(e.topic) })
}

// Deleting calls yield for each deleting topic by uid until it returns false.
func (v *View) Deleting(yield func(*Topic) bool) {
	v.st.deleting.Ascend(func(e uidEntry) bool { return yield(e.topic) })
}

// TopicsWithDrains calls yield for each active and then each draining topic until it returns false.
func (v *View) TopicsWithDrains(yield func(*Topic) bool) {
	for t := range v.Topics {
		if !yield(t) {
			return
		}
	}
	v.Deleting(func(t *Topic) bool { return !t.IsDraining() || yield(t) })
}
