package consumer

import (
	"fmt"
	"reflect"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/malachilog/malachi/internal/core/group/classic"
)

// joinWith adds a member without taking any step towards the plan.
func joinWith(t interface{ Fatal(...any) }, g *Group, id, assignor string, topics ...Topic) {
	r, _ := g.chooseRef(0)
	err := g.update(r, Member{ID: id, Assignor: assignor}, Subscription{Topics: topics}, 0)
	if err != nil {
		t.Fatal(err)
	}
	g.sessions[r] = &session{}
}

func discard(*Change, int32) error { return nil }

func countLoads(g *Group) map[ref]int {
	loads := map[ref]int{}
	for _, row := range g.plan {
		for _, member := range row {
			loads[member]++
		}
	}
	return loads
}

func countDifferences(a, b plan) (n int) {
	for topic, row := range b {
		for number, member := range row {
			if a.at(ref(topic), number) != member {
				n++
			}
		}
	}
	return n
}

func drawTopics(t *rapid.T) (topics []Topic) {
	for i, n := range rapid.SliceOfN(rapid.Int32Range(1, 20), 1, 6).Draw(t, "partitions") {
		topics = append(topics, Topic{Name: fmt.Sprint(i), Partitions: n})
	}
	return topics
}

func TestUniformLeavesNoMoveThatWouldNarrowAGap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		g, topics := Load(&Table{}, 0, 0), drawTopics(t)
		for i := range rapid.IntRange(1, 12).Draw(t, "members") {
			skips := func(Topic) bool { return rapid.Bool().Draw(t, "skips") }
			joinWith(t, g, fmt.Sprint(i), "", slices.DeleteFunc(slices.Clone(topics), skips)...)
		}
		loads := countLoads(g)
		for topic, row := range g.plan {
			for _, member := range row {
				if member == 0 || !g.table.subscriptionOf(member).includes(ref(topic)) {
					t.Fatalf("topic %d goes to %d, which does not subscribe to it", topic, member)
				}
				for other := range g.table.members.all {
					if g.table.subscriptionOf(other).includes(ref(topic)) && loads[other] < loads[member]-1 {
						t.Fatalf("%d could take topic %d from %d: %v", other, topic, member, loads)
					}
				}
			}
		}
	})
}

func TestUniformMovesOnlyThePartitionsOfWhoJoinsOrLeaves(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		g, topics := Load(&Table{}, 0, 0), drawTopics(t)
		for i := range 30 {
			before, loads, r := g.plan, countLoads(g), ref(rapid.IntRange(1, 20).Draw(t, "member"))
			if m := g.table.members.at(r); m != nil && g.table.CountMembers() > 1 {
				_ = g.Leave(m.ID, "")
				_ = g.Flush(discard, 0)
			} else {
				r, _ = g.chooseRef(0)
				joinWith(t, g, fmt.Sprint(i), "", topics...)
				loads = countLoads(g)
			}
			if moved := countDifferences(before, g.plan); moved != loads[r] {
				t.Fatalf("%d partitions have moved for a member with %d", moved, loads[r])
			}
		}
	})
}

func TestUniformSpreadsEachTopic(t *testing.T) {
	g, topics := Load(&Table{}, 0, 0), []Topic{{Name: "a", Partitions: 4}, {Name: "b", Partitions: 4}}
	joinWith(t, g, "x", "", topics...)
	joinWith(t, g, "y", "", topics...)
	if want := (plan{nil, {1, 1, 2, 2}, {1, 1, 2, 2}}); !reflect.DeepEqual(g.plan, want) {
		t.Errorf("got %v, want %v", g.plan, want)
	}
}

func TestRangeAlignsTopicsOfEqualSize(t *testing.T) {
	g := Load(&Table{}, 0, 0)
	topics := []Topic{{Name: "a", Partitions: 5}, {Name: "b", Partitions: 5}, {Name: "c", Partitions: 2}}
	joinWith(t, g, "z", Range, topics...)
	joinWith(t, g, "x", "", topics...)
	joinWith(t, g, "y", "", topics...)
	if want := (plan{nil, {2, 2, 3, 3, 1}, {2, 2, 3, 3, 1}, {2, 3}}); !reflect.DeepEqual(g.plan, want) {
		t.Errorf("got %v, want %v", g.plan, want)
	}
}

func TestTopicsOfTheSameSubscriptionsShareTheirSubscribers(t *testing.T) {
	g := Load(&Table{}, 0, 0)
	topics := []Topic{{Name: "a", Partitions: 1}, {Name: "b", Partitions: 1}, {Name: "c", Partitions: 1}}
	joinWith(t, g, "y", "", topics...)
	joinWith(t, g, "x", "", topics[:2]...)
	got := g.table.listSubscribers(g.table.listMembers(true), func(ref) bool { return false })
	if want := [][]ref{nil, {2, 1}, {2, 1}, {1}}; !reflect.DeepEqual(got, want) || &got[1][0] != &got[2][0] {
		t.Errorf("got %v, want %v with one list for the first two topics", got, want)
	}
}

func TestLeavesOfOneRequestShareAPlan(t *testing.T) {
	g := Load(&Table{}, 0, 0)
	for _, id := range []string{"x", "y", "z"} {
		joinWith(t, g, id, "", Topic{Name: "a", Partitions: 3})
	}
	before := g.plan
	_, _ = g.Leave("x", ""), g.Leave("y", "")
	if countDifferences(before, g.plan) > 0 {
		t.Error("a leave has its own plan")
	}
	err := g.Flush(discard, 0)
	if err != nil || countLoads(g)[3] != 3 {
		t.Errorf("got %v, %v", g.plan, err)
	}
}

// FuzzApply checks that whatever a change leaves is safe to load, and has an exact snapshot.
func FuzzApply(f *testing.F) {
	g := Load(&Table{}, 0, 0)
	joinWith(f, g, "x", "", Topic{Name: "a", Partitions: 3})
	g.advance(1, 0)
	base := g.table.clone()
	for _, c := range []*Change{
		base.Diff(nil), (&Table{}).Diff(base), {RemovedMembers: []int32{1}}, {RemovedTopics: []int32{1}},
		{RemovedSubscriptions: []int32{1}}, {RemovedMembers: []int32{-1}},
	} {
		encoded, _ := proto.Marshal(c)
		f.Add(encoded)
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		var c Change
		if proto.Unmarshal(encoded, &c) != nil {
			return
		}
		next, err := base.Apply(&c)
		if err != nil {
			return
		}
		Load(next, 1, 0).Describe()
		restored, err := (*Table)(nil).Apply(next.Diff(nil))
		if err != nil || restored.Size() != next.Size() || next.Size() > classic.MaxBytes ||
			!proto.Equal(restored.Diff(nil), next.Diff(nil)) {
			t.Fatalf("the snapshot of %v differs: %v", next.Diff(nil), err)
		}
	})
}
