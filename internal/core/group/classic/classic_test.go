package classic_test

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	. "github.com/malachilog/malachi/internal/core/group/classic"
)

func newMember(id, instance string) Member {
	return Member{
		ID:          id,
		Instance:    instance,
		SessionMS:   10_000,
		RebalanceMS: 5000,
		Protocols:   []Protocol{{Name: "range"}},
	}
}

func loadStable(members ...Member) *Group {
	return Load(Record{Stamp: 1, Generation: 1, ProtocolType: ConsumerType, Protocol: "range", Members: members}, 0)
}

func flush(g *Group) { g.Flush(func(uint64, Record) (uint64, error) { return 1, nil }) }

// join returns the reply, which is filled in when it is sent.
func join(g *Group, m Member) *Reply {
	out := &Reply{}
	g.Join(Join{Member: m, ProtocolType: ConsumerType, NewID: "new"}, func(r Reply) { *out = r }, 0)
	flush(g)
	return out
}

func want(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestRefusedJoinCausesNoRebalance(t *testing.T) {
	g := loadStable(newMember("a", "static"))
	for refusal, spoil := range map[error]func(*Member){
		ErrSession:       func(m *Member) { m.SessionMS = 1 },
		ErrInstance:      func(m *Member) { m.Instance = strings.Repeat("x", MaxInstance+1) },
		ErrProtocol:      func(m *Member) { m.Protocols[0].Name = "other" },
		ErrFull:          func(m *Member) { m.Protocols[0].Metadata = strings.Repeat("x", MaxBytes) },
		ErrUnknownMember: func(m *Member) { m.ID = "b" },
		ErrFenced:        func(m *Member) { m.ID, m.Instance = "b", "static" },
	} {
		m := newMember("", "")
		spoil(&m)
		want(t, join(g, m).Err, refusal)
		want(t, g.Heartbeat(Caller{ID: "a", Generation: 1}, 0), nil)
	}
}

func TestOnlyCurrentMembersCommit(t *testing.T) {
	inv.Covers(t, "INV-W7")
	g, outsider := loadStable(newMember("a", "static")), Caller{Generation: -1}
	want(t, g.CheckCommit(outsider, 0), ErrUnknownMember)
	join(g, newMember("", "static"))
	want(t, g.CheckCommit(Caller{"a", "static", 1}, 0), ErrFenced)
	want(t, g.Leave("a", "static", 0), ErrFenced)
	want(t, g.CheckCommit(Caller{"new", "static", 1}, 0), nil)
	r := join(g, newMember("new", "static"))
	want(t, g.CheckCommit(Caller{"new", "static", 1}, 0), ErrGeneration)
	want(t, g.CheckCommit(Caller{"new", "static", r.Generation}, 0), ErrRebalancing)
	want(t, g.Delete(), ErrNotEmpty)
	want(t, g.Leave("", "static", 0), nil)
	want(t, g.CheckCommit(outsider, 0), nil)
}

func TestRebalanceRemovesMembersThatOnlyHeartbeat(t *testing.T) {
	g := loadStable(newMember("a", ""))
	r := join(g, newMember("", ""))
	want(t, g.Heartbeat(Caller{ID: "a", Generation: 1}, 4*second), ErrRebalancing)
	want(t, g.CheckCommit(Caller{ID: "a", Generation: 1}, 4*second), nil)
	g.Tick(5 * second)
	flush(g)
	if r.Leader != "new" || len(r.Members) != 1 {
		t.Fatalf("got %+v, want Leader new and 1 member", r)
	}
	want(t, g.Heartbeat(Caller{ID: "new", Generation: r.Generation}, 9*second), nil)
	g.Tick(10 * second)
	if g.State() != Empty {
		t.Error("a leader that does not sync stays")
	}
}

func TestRecordStaysWithinItsLimit(t *testing.T) {
	var members []Member
	for i := range MaxMembers {
		members = append(members, newMember(fmt.Sprint(i), ""))
	}
	want(t, join(loadStable(members...), newMember("", "")).Err, ErrFull)
	if n := proto.Size(Record{Stamp: 1, Members: members}.ToProto()); n > MaxMembers*members[0].Size() {
		t.Errorf("the record has %d bytes", n)
	}
	g := loadStable(members[0])
	r := join(g, members[0])
	huge := map[string]string{"0": strings.Repeat("x", MaxBytes)}
	g.Sync(Sync{Caller: Caller{ID: "0", Generation: r.Generation}, Assignments: huge}, func(got Reply) { *r = got }, 0)
	flush(g)
	want(t, r.Err, ErrFull)
}

func TestRejoinCountsTheStoredIdentity(t *testing.T) {
	stored := newMember("a long ID", "static")
	for excess, refusal := range []error{nil, ErrFull} {
		m := newMember(stored.ID, "")
		m.Protocols[0].Metadata = strings.Repeat("x", MaxBytes-stored.Size()+excess)
		want(t, join(loadStable(stored), m).Err, refusal)
	}
}

func TestRejoinChangesTheTimeouts(t *testing.T) {
	m := newMember("b", "")
	g := loadStable(newMember("a", ""), m)
	g.Tick(0)
	m.SessionMS, m.RebalanceMS = 1000, math.MaxInt32
	join(g, m)
	if got := g.Describe().Members[1].RebalanceMS; got != MaxRebalanceMS {
		t.Errorf("the rebalance timeout is %d ms", got)
	}
	if got := g.Tick(2 * second); !slices.Equal(got, []string{"b"}) {
		t.Errorf("the expired members are %v", got)
	}
}

func TestConsumersAreFoundByTopic(t *testing.T) {
	const subscription = "\x00\x01\x00\x00\x00\x01\x00\x01t"
	const assignment = subscription + "\x00\x00\x00\x01\x00\x00\x01\x02"
	list := func(n int, topic string) []Consumer {
		m := Member{Protocols: []Protocol{{Metadata: assignment[:n]}}, Assignment: assignment[:n]}
		return Record{ProtocolType: ConsumerType, Members: []Member{m}}.ListConsumers(topic)
	}
	for n := range len(assignment) + 1 {
		if slices.Equal(list(n, "t")[0].Partitions, []int32{258}) != (n == len(assignment)) ||
			(list(n, "other") != nil) != (n < len(subscription)) {
			t.Errorf("wrong result for the first %d bytes", n)
		}
	}
}

func TestConsumersOfSeveralTopicsAreKeptApart(t *testing.T) {
	member := func(topic, partition string) Member {
		subscription := "\x00\x01\x00\x00\x00\x01\x00\x01" + topic
		return Member{
			Protocols:  []Protocol{{Metadata: subscription}},
			Assignment: subscription + "\x00\x00\x00\x01\x00\x00\x00" + partition,
		}
	}
	members := []Member{member("a", "\x01"), member("b", "\x02"), member("a", "\x03"), member("c", "\x04")}
	got := Record{ProtocolType: ConsumerType, Members: members}.MapConsumers("a", "b", "d")
	for topic, want := range map[string][]int32{"a": {1, 3}, "b": {2}, "c": nil, "d": nil} {
		if !slices.EqualFunc(got[topic], want, func(c Consumer, p int32) bool { return c.Partitions[0] == p }) {
			t.Errorf("topic %s has %v, want the partitions %v", topic, got[topic], want)
		}
	}
}

func TestStaticMemberRebalancesOnlyIfItsTopicsChange(t *testing.T) {
	const ab, ba, a = "\x02\x00\x01a\x00\x01b", "\x02\x00\x01b\x00\x01a", "\x01\x00\x01a"
	subscribe := func(id, topics string) Member {
		m := newMember(id, "static")
		m.Protocols[0].Metadata = "\x00\x01\x00\x00\x00" + topics
		return m
	}
	for topics, state := range map[string]State{ab + "user data": Stable, ba: Stable, a: Joining} {
		g := loadStable(newMember("leader", ""), subscribe("old", ab))
		join(g, subscribe("", topics))
		if g.State() != state {
			t.Errorf("with the topics %q, the group is %s", topics, g.State())
		}
	}
}

func TestWaitersLearnThatTheRecordHadNoRoom(t *testing.T) {
	for failure, told := range map[error]error{ErrFull: ErrFull, errors.New("no quorum"): ErrClosed} {
		g := Load(Record{}, 0)
		r := join(g, newMember("", ""))
		g.Tick(second)
		want(t, g.Flush(func(uint64, Record) (uint64, error) { return 0, failure }), failure)
		g.Close()
		want(t, r.Err, told)
	}
}
