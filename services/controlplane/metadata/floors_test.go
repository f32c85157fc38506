package metadata

import (
	"bytes"
	"math"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

func createPartitioned(name string, n byte, partitions int) *CreateTopic {
	c := create(name, n)
	c.Partitions = partitions
	return c
}

func removeTopic(t *testing.T, m *Machine, name string, n byte) {
	t.Helper()
	must(t, m, &DeleteTopic{Name: name, Nonce: nonce(100 + n), Time: 300})
	must(t, m, &ForgetTopic{Name: name, UID: uid(n)})
}

// withDeletedOrders returns a machine in which "orders" was deleted with 42 sealed offsets and an
// open segment.
func withDeletedOrders(t *testing.T, level storage.Level) *Machine {
	m := newMachineAt(t, level)
	must(t, m, createPartitioned("orders", 9, 1))
	must(t, m, open("orders", 9, 0, 0, 10))
	must(t, m, seal("orders", 9, 0, 42, 11))
	must(t, m, open("orders", 9, 1, 42, 12))
	removeTopic(t, m, "orders", 9)
	return m
}

const lastDeletedOffset = 42 + lostOffsetGap - 1

func reload(t *testing.T, v *View) *Machine {
	t.Helper()
	var b bytes.Buffer
	m := New(storage.CurrentLevel)
	if err := v.WriteSnapshot(&b); err != nil {
		t.Fatal(err)
	}
	if err := m.Restore(&b); err != nil {
		t.Fatal(err)
	}
	return m
}

func TestSuccessorStartsAboveTheDeletedTopic(t *testing.T) {
	inv.Covers(t, "INV-W1")
	step := func(partitions, seq uint32) *ReplaceRanges {
		return &ReplaceRanges{
			TopicName: "orders", Topic: uid(1), Partitions: &partitions, Ranges: []storage.RangeID{rangeID(1, seq)},
		}
	}
	three := []Command{createPartitioned("orders", 1, 3)}
	cut := func(t *testing.T, m *Machine) (rest, part *Machine) {
		must(t, m, &GiveArc{Target: 4, Arc: Arc{0, HashName("orders")}, RingVersion: 8})
		part = New(storage.CurrentLevel)
		must(t, part, &AdoptLevel{Level: storage.LevelOffsetFloors})
		for _, c := range chunksOf(t, m.View().Outgoing()) {
			must(t, part, c)
		}
		return m, part
	}
	for name, c := range map[string]struct {
		before   func(*testing.T, *Machine) *Machine
		commands []Command
	}{
		"more partitions":  {commands: three},
		"partitions added": {commands: []Command{createPartitioned("orders", 1, 1), step(2, 0)}},
		"converted later":  {commands: []Command{create("orders", 1), step(1, 0), step(2, 1)}},
		"an elastic topic in between": {func(t *testing.T, m *Machine) *Machine {
			must(t, m, create("orders", 2))
			removeTopic(t, m, "orders", 2)
			return m
		}, three},
		"compacted tombstone": {func(t *testing.T, m *Machine) *Machine {
			for i := range m.st.rules().wholeTombstones {
				m.st.addTombstone(&Tombstone{UID: storage.TopicUID{1, byte(i), byte(i >> 8)}, DeleteTime: 400})
			}
			m.st.compactTombstones(math.MaxInt64)
			if !m.st.compacted.Has(uid(9)) {
				t.Fatal("the tombstone was not compacted")
			}
			return m
		}, three},
		"shard split": {func(t *testing.T, m *Machine) *Machine {
			_, part := cut(t, m)
			return part
		}, three},
		"shard split undone by a recovery": {func(t *testing.T, m *Machine) *Machine {
			rest, _ := cut(t, m)
			return reload(t, rest.View().WithArc(storage.ClusterID{9}, 3, 9, everything[0]))
		}, three},
	} {
		t.Run(name, func(t *testing.T) {
			m := withDeletedOrders(t, storage.LevelOffsetFloors)
			if c.before != nil {
				m = c.before(t, m)
			}
			for _, cmd := range c.commands {
				m = reload(t, m.View())
				must(t, m, cmd)
			}
			topic, _ := m.View().Topic("orders")
			if topic.Partitions.Count < 2 {
				t.Fatalf("it has %d partitions", topic.Partitions.Count)
			}
			for number := range int32(topic.Partitions.Count) {
				if p := topic.Partition(number); !p.Predates(lastDeletedOffset) {
					t.Errorf("partition %d starts at %d", number, p.Start())
				}
			}
		})
	}
}

func TestRestoredSuccessorKeepsItsGroupsAtTheirRecords(t *testing.T) {
	inv.Covers(t, "INV-W1")
	m, c := withDeletedOrders(t, storage.LevelOffsetFloors), importTopic(10)
	c.Topic.Partitions = partition.Topic{Count: 1, Epoch: 1, Floor: partition.Jump}
	c.Ranges[0].Partition = partition.Range{Pinned: true}
	c.Ranges[1].Partition = partition.Range{Pinned: true, Base: partition.Jump}
	must(t, m, c)
	must(t, m, importSegments(0, importedSegment(1, 0, 30)))
	must(t, m, &ChangeGroups{Changes: []GroupChange{{
		TopicName: "orders", Topic: uid(1), Group: "g",
		Change: group.Change{Kind: group.Restore, Offsets: group.Offsets{{Next: 7}}},
	}}})
	must(t, m, finishImport(10, false))
	must(t, m, finishImport(10, false)) // a duplicate moves nothing
	v := reload(t, m.View()).View()
	topic, _ := v.Topic("orders")
	p := topic.Partition(0)
	if !p.Predates(lastDeletedOffset) || p.Head().Partition.Base != p.Start()+partition.Jump {
		t.Errorf("it starts at %d, and continues at %d", p.Start(), p.Head().Partition.Base)
	}
	if r, at := p.Locate(v.Group(GroupID{uid(1), "g"}).Offsets.Find(0).Next); r != p[0] || at != 7 {
		t.Errorf("the group is at offset %d of range %s", at, r.ID)
	}
}

func TestShiftedRestoreReusesNoOffsetOfItsSource(t *testing.T) {
	inv.Covers(t, "INV-W1")
	const nameFloor = 2
	for name, c := range map[string]struct {
		level      storage.Level
		base, want int64
	}{
		"below the floor of the name": {storage.LevelDisjointShifts, nameFloor - 1, partition.Jump},
		"at the floor of the name":    {storage.LevelDisjointShifts, nameFloor, nameFloor},
		"an earlier level":            {storage.LevelDisjointShifts - 1, nameFloor - 1, nameFloor},
	} {
		m := newMachineAt(t, c.level)
		must(t, m, createPartitioned("orders", 9, 1))
		must(t, m, open("orders", 9, 0, 0, 10))
		must(t, m, seal("orders", 9, 0, nameFloor, 11))
		removeTopic(t, m, "orders", 9)

		restored := importTopic(10)
		restored.Topic.Partitions = partition.Topic{Count: 1, Epoch: 1, Floor: partition.Jump}
		restored.Ranges[0].Partition = partition.Range{Pinned: true, Base: c.base}
		restored.Ranges[1].Partition = partition.Range{Pinned: true, Base: partition.Jump}
		must(t, m, restored)
		must(t, m, importSegments(0, importedSegment(1, 0, 30)))
		must(t, m, finishImport(10, false))
		if topic, _ := m.View().Topic("orders"); topic.Partition(0).Start() != c.want {
			t.Errorf("%s: the restored topic starts at %d, want %d", name, topic.Partition(0).Start(), c.want)
		}
	}
}

func TestDeletionThatARecoveryFindsLeavesAFloor(t *testing.T) {
	inv.Covers(t, "INV-W1")
	m := newMachine(t)
	must(t, m, createPartitioned("orders", 1, 1))
	topic, _ := m.View().Topic("orders")
	deleted, b := *topic, m.View().Rebuild(storage.LevelOffsetFloors)
	deleted.State, deleted.DeleteNonce = TopicDeleting, nonce(2)
	b.Put(&deleted)
	if b.st.floorOf("orders") < partition.Jump {
		t.Errorf("the floor %d is not above the offsets that the lost brokers used", b.st.floorOf("orders"))
	}
}

func TestOtherTopicsStartAtZero(t *testing.T) {
	inv.Covers(t, "INV-M1")
	neverWritten := newMachine(t)
	must(t, neverWritten, &AdoptLevel{Level: storage.LevelOffsetFloors})
	must(t, neverWritten, createPartitioned("orders", 9, 1))
	removeTopic(t, neverWritten, "orders", 9)
	for what, c := range map[string]struct {
		m    *Machine
		name string
	}{
		"another name":        {withDeletedOrders(t, storage.LevelOffsetFloors), "bills"},
		"an earlier level":    {withDeletedOrders(t, storage.LevelOffsetFloors-1), "orders"},
		"no offset was taken": {neverWritten, "orders"},
	} {
		must(t, c.m, createPartitioned(c.name, 1, 1))
		if topic, _ := c.m.View().Topic(c.name); topic.Partition(0).Start() != 0 {
			t.Errorf("%s: it starts at %d", what, topic.Partition(0).Start())
		}
	}
}
