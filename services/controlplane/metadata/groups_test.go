package metadata

import (
	"bytes"
	"errors"
	"reflect"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

func member(n byte) group.MemberID { return group.MemberID{15: n} }

// inGroup is a change of the group "readers" of topic bills, uid 1.
func inGroup(c group.Change) *ChangeGroups {
	c.Time = 100
	return &ChangeGroups{Changes: []GroupChange{{TopicName: "bills", Topic: uid(1), Group: "readers", Change: c}}}
}

func at(seq uint32, prefix uint32, depth uint8, o storage.Offset) frontier.Position {
	return frontier.Position{Range: rangeID(1, seq), Slice: storage.Slice{Prefix: prefix, Depth: depth}, Offset: o}
}

func joining(n byte) *ChangeGroups {
	return inGroup(group.Change{
		Kind: group.Join, Member: member(n), Name: "reader", SessionMS: 30_000,
		Start: []frontier.Position{at(0, 0, 0, 0)},
	})
}

func acting(n byte, generation uint64, ps ...frontier.Position) *ChangeGroups {
	c := group.Change{Kind: group.Heartbeat, Member: member(n), Generation: generation}
	for _, p := range ps {
		c.Commits = append(c.Commits, group.Commit{Position: p, Idle: true})
	}
	return inGroup(c)
}

func goldenGroupsCommands() []Command {
	other := joining(2)
	other.Changes[0].Name = "other"
	split := &ReplaceRanges{
		TopicName: "bills", Topic: uid(1), Ranges: []storage.RangeID{rangeID(1, 0)},
		Seals: []*SealSegment{seal("bills", 1, 0, 500, 11)},
	}
	reset := group.Change{Kind: group.Reset, Start: []frontier.Position{at(1, 0, 1, 7), at(2, 1, 1, 8)}}
	forced := reset
	forced.Force = true
	nowhere := joining(5)
	nowhere.Changes[0].TopicName = "other"
	unnamed := joining(5)
	unnamed.Changes[0].Group = "../x"
	both := &ChangeGroups{Changes: slices.Concat(acting(1, 1, at(0, 0, 0, 30)).Changes, acting(2, 9).Changes)}
	return []Command{
		initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), acting(1, 1), joining(1), joining(1),
		other, nowhere, unnamed, both,
		split, acting(1, 2, at(0, 0, 0, 500)), acting(2, 9, at(1, 0, 1, 1)), acting(2, 9, at(2, 1, 1, 1)),
		inGroup(group.Change{Kind: group.Evict, Member: member(2), Heartbeats: 1}),
		inGroup(reset), inGroup(group.Change{Kind: group.Leave, Member: member(1), Generation: 9}), inGroup(forced),
		joining(3), inGroup(group.Change{Kind: group.Delete}),
		inGroup(group.Change{Kind: group.Rebalance}), inGroup(group.Change{Kind: 99, Member: member(3)}),
	}
}

func TestGroupsAreDeletedWithTheirTopic(t *testing.T) {
	m := New(storage.CurrentLevel)
	for _, c := range []Command{
		initCommand(everything), create("bills", 1), joining(1), acting(1, 1, at(0, 0, 0, 30)),
	} {
		if r := apply(t, m, c); r.Outcome != OutcomeOK {
			t.Fatalf("%+v: got %+v, want OutcomeOK", c, r)
		}
	}
	id := GroupID{uid(1), "readers"}
	back := New(storage.CurrentLevel)
	if err := back.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	for _, v := range []*View{m.View(), back.View()} {
		if g := v.Group(id); g == nil || g.Positions[0].Offset != 30 || g.Positions[0].Owner != member(1) ||
			g.Members[0].Heartbeats != 1 {
			t.Fatalf("got %+v, want offset 30, owned by member 1 after one heartbeat", g)
		}
	}
	apply(t, back, &DeleteTopic{Name: "bills", Nonce: nonce(22), Time: 900})
	if g := back.View().Group(id); g != nil {
		t.Fatalf("a group of a deleted topic: %+v", g)
	}
	if r := apply(t, back, acting(1, 1)); r.Groups[0].Outcome != OutcomeNotFound {
		t.Fatalf("got %+v, want OutcomeNotFound", r)
	}
}

// They exist before any member can join, report lost records, and are never rewound later.
func TestGroupsAreImportedWithTheirTopic(t *testing.T) {
	inv.Covers(t, "INV-G10")
	restoring := func(o storage.Offset) *ChangeGroups {
		c := inGroup(group.Change{Kind: group.Restore, Generation: 7, Start: []frontier.Position{at(0, 0, 0, o)}})
		c.Changes[0].TopicName = "orders"
		return c
	}
	m := newMachine(t)
	must(t, m, importTopic(9))
	must(t, m, restoring(3))
	must(t, m, importTopic(10)) // restarts the import
	id := GroupID{uid(1), "readers"}
	if g := m.View().Group(id); g != nil {
		t.Fatalf("a group of another import: %+v", g)
	}
	for _, o := range []storage.Offset{12, 100} {
		if r := must(t, m, restoring(o)); r.Groups[0].Outcome != OutcomeOK {
			t.Fatalf("got %+v, want OutcomeOK", r)
		}
	}
	back := New(storage.CurrentLevel) // in the middle of the import
	if err := back.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	must(t, back, importSegments(0, importedSegment(1, 0, 10), lostSegment(2, 10, 30)))
	must(t, back, finishImport(10, false))
	if r := must(t, back, restoring(3)); r.Groups[0].Outcome != OutcomeOK {
		t.Errorf("the same import again: %+v", r)
	}
	if g := back.View().Group(id); g == nil || g.Positions[0].Position != at(0, 0, 0, 31) || g.Generation != 7 ||
		g.Committed != 100 || len(g.Members) > 0 {
		t.Errorf("got %+v, want offset 31, generation 7, commit time 100 and no members", g)
	}
	late := restoring(3)
	late.Changes[0].Group = "late"
	if r := must(t, back, late); r.Groups[0].Outcome != OutcomeConflict {
		t.Errorf("a group of a topic that lives was restored: %+v", r)
	}
}

// goldenCrashCommands replaces a member before the level is raised, and three times after it.
func goldenCrashCommands() []Command {
	attempt := func(n byte) Command {
		worked := []group.Commit{{Position: at(0, 0, 0, 5), Attempt: true}}
		return inGroup(group.Change{Kind: group.Heartbeat, Member: member(n), Generation: 9, Commits: worked})
	}
	return []Command{
		initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), joining(1), joining(2),
		&AdoptLevel{Level: storage.LevelCrashCounts},
		joining(3), attempt(3), attempt(3), joining(4), attempt(4), joining(5),
		attempt(5),
	}
}

func TestCrashesAreCountedFromTheirLevelAndSurviveASnapshot(t *testing.T) {
	m := New(storage.LevelCrashCounts - 1)
	suspicion := func(m *Machine) group.CrashState {
		return m.View().Group(GroupID{uid(1), "readers"}).Positions[0].CrashState
	}
	for _, c := range goldenCrashCommands() {
		if _, raises := c.(*AdoptLevel); raises {
			if suspicion(m) != (group.CrashState{}) {
				t.Errorf("below the level: %+v", suspicion(m))
			}
			m.understood = storage.LevelCrashCounts
		}
		apply(t, m, c)
	}
	restored := New(storage.CurrentLevel)
	if err := restored.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	if got, want := suspicion(
		restored,
	), (group.CrashState{Interrupted: true, Attempting: true, Crashes: 2}); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
}

func TestRepeatedCrashesSurviveASnapshot(t *testing.T) {
	commands := append(goldenCrashCommands()[:4], &AdoptLevel{Level: storage.LevelRepeatedCrashes})
	for i, want := range []group.CrashState{{Interrupted: true, FirstCrash: true}, {Interrupted: true, RepeatedAt: 7}} {
		restart := goldenCrashCommands()[4].(*ChangeGroups)
		restart.Changes[0].Member, restart.Changes[0].Time = group.MemberID{9, byte(i)}, 7
		commands = append(commands, restart)
		m, restored := New(storage.CurrentLevel), New(storage.CurrentLevel)
		for _, c := range commands {
			entry, err := Encode(c)
			if err == nil {
				_, err = m.Apply(entry)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		if err := restored.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
			t.Fatal(err)
		}
		if got := restored.View().Group(GroupID{uid(1), "readers"}).Positions[0].CrashState; got != want {
			t.Errorf("%+v, want %+v", got, want)
		}
	}
}

// A replica rejects a whole command for one malformed change, so none may get into a batch.
func TestDecodeGroupChangeAcceptsOnlyOneWellFormedChange(t *testing.T) {
	valid := acting(1, 1, at(0, 0, 0, 30))
	for name, tc := range map[string]struct {
		cmd   Command
		level storage.Level
		want  error
	}{
		"valid":           {valid, storage.CurrentLevel, nil},
		"malformed":       {acting(1, 1, at(0, 0, 99, 30)), storage.CurrentLevel, storage.ErrInvalid},
		"newer":           {valid, storage.FirstLevel, storage.ErrInvalid},
		"no change":       {&ChangeGroups{}, storage.CurrentLevel, storage.ErrInvalid},
		"another command": {create("bills", 1), storage.CurrentLevel, storage.ErrInvalid},
	} {
		entry, err := Encode(tc.cmd)
		if err != nil {
			t.Fatal(err)
		}
		got, err := DecodeGroupChange(entry, tc.level)
		if !errors.Is(err, tc.want) || (err == nil && !reflect.DeepEqual(got, valid.Changes[0])) {
			t.Errorf("%s: got %+v and %v, want error %v", name, got, err, tc.want)
		}
	}
}
