package metadata

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// goldenOverrideCommands makes a topic with a size limit elastic, and clears another's overrides.
func goldenOverrideCommands() []Command {
	sized, compacted := create("sized", 1), create("compacted", 2)
	sized.Partitions, sized.Overrides.Bytes = 2, override.Limit{IsSet: true, Value: 100}
	compacted.Overrides = override.Set{Cleanup: override.Compact, Millis: override.Limit{IsSet: true, Value: -1}}
	return []Command{
		initCommand(everything), sized, compacted, compacted, create("compacted", 2),
		&UpdateTopic{Name: "compacted", UID: uid(2), Nonce: Nonce{9}, ExpectVersion: 1, Overrides: &override.Set{}},
		&ReplaceRanges{
			TopicName:  "sized",
			Topic:      uid(1),
			Partitions: new(uint32),
			Ranges:     []storage.RangeID{rangeID(1, 0), rangeID(1, 1)},
		},
	}
}

func TestConversionKeepsTheSizeLimit(t *testing.T) {
	inv.Covers(t, "INV-T5")
	m := New(storage.CurrentLevel)
	for _, cmd := range goldenOverrideCommands() {
		entry, _ := Encode(cmd)
		if _, err := m.Apply(entry); err != nil {
			t.Fatal(err)
		}
	}
	topic, _ := m.View().ActiveTopic(uid(1))
	if got := topic.Overrides.Apply(
		tiering.Policy{},
		0,
		0,
	); topic.Partitions.Count != 0 ||
		got.RetentionBytes.Value != 200 {
		t.Errorf("%d partitions keep %+v", topic.Partitions.Count, got.RetentionBytes)
	}
}

func TestRebuiltVnodeIsAtLeastAtTheFloor(t *testing.T) {
	b := newMachineAt(t, storage.FirstLevel).View().Rebuild(storage.FirstLevel)
	if b.st.level != storage.FloorLevel {
		t.Errorf("level %d, want %d", b.st.level, storage.FloorLevel)
	}
}
