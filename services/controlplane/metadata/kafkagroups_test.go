package metadata

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/storage"
)

func putMembers(expect, stamp uint64) *PutKafkaGroup {
	return &PutKafkaGroup{Name: "readers", Expect: expect, Record: classic.Record{
		Stamp: stamp, Time: 5, Generation: 3, ProtocolType: "consumer", Protocol: "range",
		Members: []classic.Member{{
			ID: "m", Instance: "i", ClientID: "\xff", Host: "h", SessionMS: 1, RebalanceMS: 2,
			Protocols: []classic.Protocol{{Name: "range", Metadata: "s"}}, Assignment: "a",
		}},
	}}
}

func storing(number int32, next int64, text string) *ChangeGroups {
	return inGroup(
		group.Change{Kind: group.Store, Offsets: group.Offsets{{Partition: number, Next: next, Metadata: text}}},
	)
}

func goldenKafkaGroupCommands() []Command {
	abandon := expireAt(3000)
	abandon.Abandoned = []string{"readers"}
	return []Command{
		initCommand(everything), create("bills", 1), putMembers(0, 1), &PutKafkaGroup{Name: "readers", Expect: 1},
		putMembers(0, 2), putMembers(0, 2), storing(2, 1, ""), expireAt(1000), abandon,
		storing(1, 9, ""), storing(0, 7, "\xff"), storing(1, 4, ""), joining(1), expireAt(4000), expireAt(5000),
	}
}

func TestKafkaGroupSurvivesSnapshotSplitAndRecovery(t *testing.T) {
	inv.Covers(t, "INV-W5", "INV-W8")
	m, large := New(storage.CurrentLevel), putMembers(2, 3)
	large.Record.Members[0].Assignment = strings.Repeat("x", classic.MaxBytes)
	for _, c := range append(goldenKafkaGroupCommands(), large) {
		must(t, m, c)
	}
	refused(t, m, putMembers(2, 4), OutcomeConflict)
	if err := m.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	rest, part := m.View().Cut(&GiveArc{Target: 9, Arc: Arc{HashName("readers"), HashName("readers")}})
	if rest.KafkaGroup("readers").Stamp != 0 || !reflect.DeepEqual(part.KafkaGroup("readers").Record, large.Record) {
		t.Error("the membership did not move with its name")
	}
	v, err := m.View().Rebuild(storage.CurrentLevel).Finish()
	if err != nil {
		t.Fatal(err)
	}
	if r := v.KafkaGroup(
		"readers",
	); len(r.Members) > 0 || r.Generation < 1000 ||
		v.ListIdleKafkaGroups(expireAt(9000)) != nil {
		t.Errorf("after a recovery: generation %d with %d members", r.Generation, len(r.Members))
	}
	want := group.Offsets{{Next: 7, Metadata: "\xff"}, {Partition: 1, Next: 4}}
	if g := v.Group(GroupID{uid(1), "readers"}); g == nil || !slices.Equal(g.Offsets, want) || len(g.Members) > 0 {
		t.Errorf("got %+v, want %v and no members", g, want)
	}
}

func TestKafkaOffsetsReplaceNoNativeGroupAndAreLimited(t *testing.T) {
	m, text := New(storage.CurrentLevel), strings.Repeat("x", group.MaxMetadata)
	expect := func(c *ChangeGroups, want Outcome) {
		t.Helper()
		if got := must(t, m, c).Groups[0]; got.Outcome != want {
			t.Fatalf("got %+v, want the outcome %v", got, want)
		}
	}
	must(t, m, initCommand(everything))
	must(t, m, create("bills", 1))
	expect(joining(1), OutcomeOK)
	expect(storing(0, 1, ""), OutcomeInvalid)
	expect(inGroup(group.Change{Kind: group.Delete, Force: true}), OutcomeOK)
	expect(storing(-1, 1, ""), OutcomeInvalid)
	for i := range int32(group.MaxTotalMetadata / group.MaxMetadata) {
		expect(storing(i, 1, text), OutcomeOK)
	}
	expect(storing(99, 1, "x"), OutcomeLimit)
}

func TestKafkaGroupsShareASizeLimit(t *testing.T) {
	const full = 2*KafkaEntryBytes + KafkaOffsetBytes + 71 // one offset, and the member of putMembers
	released := byLevel
	t.Cleanup(func() { byLevel = released })
	byLevel = slices.Clone(released)
	rulesOf(storage.FloorLevel).maxKafkaBytes = full

	m, larger := New(storage.CurrentLevel), putMembers(1, 2)
	for _, c := range []Command{initCommand(everything), create("bills", 1), putMembers(0, 1), storing(0, 1, "")} {
		must(t, m, c)
	}
	if err := m.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	rest, part := m.View().Cut(&GiveArc{Target: 9, Arc: Arc{HashName("readers"), HashName("readers")}})
	if got := rest.st.kafkaBytes + part.st.kafkaBytes; got != full {
		t.Errorf("a split leaves %d bytes, want %d", got, full)
	}
	larger.Record.Members[0].Assignment += "x"
	refused(t, m, larger, OutcomeLimit)
	for text, want := range map[string]Outcome{"": OutcomeOK, "x": OutcomeLimit} {
		if got := must(t, m, storing(0, 2, text)).Groups[0]; got.Outcome != want {
			t.Errorf("a commit with the metadata %q: %+v", text, got)
		}
	}
	must(t, m, inGroup(group.Change{Kind: group.Delete, Force: true}))
	must(t, m, larger)
	must(t, m, &PutKafkaGroup{Name: "readers", Expect: 2})
	if got := m.View().st.kafkaBytes; got != 0 {
		t.Errorf("%d bytes remain", got)
	}
}
