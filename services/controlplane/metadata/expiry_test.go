package metadata

import (
	"bytes"
	"testing"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

func expireAt(now storage.Time) *ExpireGroups {
	return &ExpireGroups{TopicName: "bills", Topic: uid(1), Time: now, MaxIdle: 100}
}

func leaveGroup(n byte) *ChangeGroups {
	return inGroup(group.Change{Kind: group.Leave, Member: member(n)})
}

// goldenExpiryCommands end with a group that has been idle since time 5000.
func goldenExpiryCommands() []Command {
	return []Command{initCommand(everything), create("bills", 1), joining(1),
		expireAt(1000), expireAt(2000), // it has a member
		leaveGroup(1), expireAt(3000), expireAt(3099),
		joining(2), leaveGroup(2), expireAt(5000)} // it was used between two checks
}

func TestOnlyIdleGroupsExpire(t *testing.T) {
	m, id := New(storage.CurrentLevel), GroupID{uid(1), "readers"}
	for i, c := range goldenExpiryCommands() {
		must(t, m, c)
		if i >= 2 && m.View().Group(id) == nil {
			t.Fatalf("command %d deleted the group", i)
		}
	}
	if err := m.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	rebound := expireAt(5100)
	rebound.Policy = "other"
	refused(t, m, rebound, OutcomeConflict)
	refused(t, m, expireAt(0), OutcomeInvalid)
	must(t, m, expireAt(5100))
	if m.View().Group(id) != nil {
		t.Error("the idle group was kept")
	}
}
