package metadata

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// goldenPartitionCommands converts a topic in both directions, with a refusal before each step.
func goldenPartitionCommands() []Command {
	step := func(partitions uint32, seqs ...uint32) *ReplaceRanges {
		c := &ReplaceRanges{TopicName: "bills", Topic: uid(1), Partitions: &partitions}
		for _, seq := range seqs {
			c.Ranges = append(c.Ranges, rangeID(1, seq))
		}
		return c
	}
	created := create("_schemas", 2)
	created.Partitions = 5
	return []Command{
		initCommand(everything), created, create("bills", 1), open("bills", 1, 0, 0, 10), seal("bills", 1, 0, 42, 11),
		step(2, 0), step(1, 0), step(1, 1), step(2, 1), step(3, 3), step(3, 2), step(0, 4), step(0, 4, 5),
		step(1, 6), step(0, 6, 3), step(0, 7), step(1, 7),
	}
}

// An earlier version refused the name, so a replay of its log must too.
func TestLeadingUnderscoreDependsOnTheLevelOfTheEntry(t *testing.T) {
	inv.Covers(t, "INV-M1")
	for level, want := range map[storage.Level]Outcome{
		storage.FirstLevel: OutcomeInvalid, storage.LevelPartitions: OutcomeOK,
	} {
		m := New(storage.CurrentLevel)
		_, _ = m.Apply(encodeAt(t, storage.FirstLevel, initCommand(everything)))
		if got, err := m.Apply(encodeAt(t, level, create("_schemas", 1))); err != nil || got.Outcome != want {
			t.Errorf("level %d: %+v, %v", level, got, err)
		}
	}
}

func TestPartitionSkipsOffsetsWithoutRecords(t *testing.T) {
	p := Partition{
		{Start: 10, SealedEnd: 10}, // expired, and followed by a restore
		{SealedEnd: 5, Partition: partition.Range{Base: 100}},
		{Start: 3, SealedEnd: 5, Partition: partition.Range{Base: 105}},
		{Partition: partition.Range{Base: 200}},
	}
	if p.Start() != 10 || p.SealedEnd() != 200 {
		t.Errorf("it is from %d to %d", p.Start(), p.SealedEnd())
	}
	for from, want := range map[int64]int64{10: 100, 104: 104, 105: 108, 110: 200, 201: 201} {
		if r, at := p.Locate(from); r.Partition.OffsetOf(at) != want {
			t.Errorf("%d leads to %d, want %d", from, r.Partition.OffsetOf(at), want)
		}
	}
}
