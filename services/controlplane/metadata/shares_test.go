package metadata

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

// storingAs commits offset 1 with some bytes of metadata.
func storingAs(user, name string, bytes int) *ChangeGroups {
	c := storing(0, 1, strings.Repeat("x", bytes))
	c.Changes[0].Group, c.Changes[0].Owner = name, OwnerOf(user)
	return c
}

func replacing(expected, next int64) *ChangeGroups {
	c := storing(0, next, "")
	c.Changes[0].Replaced = group.Offsets{{Next: expected}}
	return c
}

func goldenShareCommands() []Command {
	members, declaring := putMembers(0, 1), create("declared", 2)
	members.Name, members.Owner = "team/größe", OwnerOf("b")
	declaring.Overrides.Declared = "segment.ms=5\n"
	return []Command{
		initCommand(everything), create("bills", 1), storingAs("", "team/größe", 0), members, storingAs("a", "x", 3),
		replacing(-1, 5), replacing(-1, 5), replacing(-1, 4), replacing(5, 4), declaring,
	}
}

func TestOvertakenCommitChangesNothing(t *testing.T) {
	inv.Covers(t, "INV-W7")
	m := New(storage.CurrentLevel)
	must(t, m, initCommand(everything))
	must(t, m, create("bills", 1))
	for i, c := range []struct {
		expected, next, stored int64
		want                   Outcome
	}{{-1, 10, 10, OutcomeOK}, {10, 1000, 1000, OutcomeOK}, {10, 1000, 1000, OutcomeOK}, {10, 20, 1000, OutcomeConflict}} {
		got := must(t, m, replacing(c.expected, c.next)).Groups[0].Outcome
		if stored := m.View().Group(GroupID{uid(1), "readers"}).Offsets[0].Next; got != c.want || stored != c.stored {
			t.Errorf("commit %d: %v, and the offset is %d", i, got, stored)
		}
	}
}

func TestOnlyAKafkaGroupHasAFreeName(t *testing.T) {
	m := New(storage.CurrentLevel)
	must(t, m, initCommand(everything))
	must(t, m, create("bills", 1))
	for name, valid := range map[string]bool{
		"a b": true, "-": true, "\x00*": true, strings.Repeat("x", group.MaxKafkaName): true,
		"": false, strings.Repeat("x", group.MaxKafkaName+1): false,
	} {
		kafka, native, deleting := storingAs("", name, 0), joining(1), inGroup(group.Change{Kind: group.Delete})
		native.Changes[0].Group, deleting.Changes[0].Group = name, name
		for i, c := range []*ChangeGroups{kafka, deleting, native} {
			if got := must(t, m, c).Groups[0]; (got.Outcome == OutcomeOK) != (valid && c != native) {
				t.Errorf("%.20q, change %d: %+v", name, i, got)
			}
		}
	}
}

func TestAUserLeavesRoomForTheGroupsOfOthers(t *testing.T) {
	inv.Covers(t, "INV-O11")
	released := byLevel
	t.Cleanup(func() { byLevel = released })
	byLevel = slices.Clone(released)
	for i := range byLevel {
		byLevel[i].maxKafkaBytes, byLevel[i].maxGroups = 16*(KafkaEntryBytes+KafkaOffsetBytes), 64
	}
	for kind, c := range map[string]struct {
		room int
		add  func(user, name string) Command
	}{
		"offsets": {16, func(user, name string) Command { return storingAs(user, name, 0) }},
		"members": {16, func(user, name string) Command {
			return &PutKafkaGroup{Name: name, Record: classic.Record{Stamp: 1}, Owner: OwnerOf(user)}
		}},
		"native": {64, func(user, name string) Command {
			c := joining(1)
			c.Changes[0].Group, c.Changes[0].Owner = name, OwnerOf(user)
			return c
		}},
	} {
		m, serial := New(storage.CurrentLevel), 0
		must(t, m, initCommand(everything))
		must(t, m, create("bills", 1))
		fill := func(user string) (added int) {
			for ; ; added++ {
				serial++
				entry, _ := Encode(c.add(user, fmt.Sprint("g", serial)))
				if r, _ := m.Apply(
					entry,
				); r.Outcome != OutcomeOK ||
					(len(r.Groups) > 0 && r.Groups[0].Outcome != OutcomeOK) {
					return added
				}
			}
		}
		first := fill("a")
		if err := m.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
			t.Fatal(err)
		}
		got := []int{first, fill("a"), fill("b"), fill("")}
		if want := []int{c.room * 12 / 16, 0, c.room * 3 / 16, c.room / 16}; !slices.Equal(got, want) {
			t.Errorf("%s: the users could add %v groups, want %v", kind, got, want)
		}
	}
}

func TestDeletedGroupsFreeTheirOwnersShare(t *testing.T) {
	m, members := New(storage.CurrentLevel), putMembers(0, 1)
	members.Owner = OwnerOf("a")
	for _, c := range []Command{
		initCommand(everything), create("bills", 1), members, storingAs("a", "readers", 1), storingAs("b", "readers", 2),
		storingAs("c", "readers", 2), // it adds nothing
	} {
		must(t, m, c)
	}
	if held, _ := m.st.usages.Get(usage{owner: OwnerOf("b")}); held.groups != 1 || m.st.usages.Len() != 2 {
		t.Errorf("the last user to add bytes holds %+v, of %d users", held, m.st.usages.Len())
	}
	must(t, m, &PutKafkaGroup{Name: "readers", Expect: 1})
	must(t, m, inGroup(group.Change{Kind: group.Delete}))
	if m.st.usages.Len() > 0 {
		t.Errorf("%d users still hold something", m.st.usages.Len())
	}
}
