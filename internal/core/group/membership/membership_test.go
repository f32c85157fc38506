package membership_test

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// add starts clients that read all topics, and waits until they have settled.
func (w *world) add(kinds ...kind) {
	w.t.Helper()
	for _, k := range kinds {
		w.clients = append(w.clients, w.newClient(k, "", slices.Sorted(maps.Keys(w.topics))))
	}
	w.run(10 * second)
	w.wantSettled()
}

// countMoves returns how often a partition has got a new reader since tenures was copied.
func (w *world) countMoves(tenures map[place]int) (moves int) {
	for at, n := range w.tenures {
		moves += n - tenures[at]
	}
	return moves
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func TestJoinCostsOnlyItsMoves(t *testing.T) {
	for _, size := range []struct{ members, partitions int }{{10, 110}, {100, 1010}, {100, 2020}} {
		w := newWorld(t, 1, map[string]int32{"a": int32(size.partitions)})
		w.add(make([]kind, size.members)...)
		tenures, before := maps.Clone(w.tenures), w.raftBytes
		w.add(modern)
		// A partition that pauses starts a new tenure, even with the same reader.
		moves, written := w.countMoves(tenures), w.raftBytes-before
		t.Logf("%+v: %d moves, %d bytes", size, moves, written)
		least := size.partitions / (size.members + 1)
		if moves != least || len(w.clients[size.members].reading) != least {
			t.Errorf("%+v: %d partitions have moved or paused, want %d", size, moves, least)
		}
		if most := 300 + 400*moves; written > most {
			t.Errorf("%+v: %d moves have taken %d bytes of the log, want at most %d", size, moves, written, most)
		}
		before = w.raftBytes
		w.run(10 * second)
		if w.raftBytes != before {
			t.Errorf("%+v: a stable group writes to the log", size)
		}
	}
}

func TestMembersShareTheTopicsOfTheirSubscription(t *testing.T) {
	topics := map[string]int32{}
	for i := range 240 {
		topics[fmt.Sprint(strings.Repeat("a-long-name.", 5), i)] = 12
	}
	w := newWorld(t, 1, topics)
	for range 100 {
		w.clients = append(w.clients, w.newClient(modern, "", slices.Sorted(maps.Keys(topics))))
	}
	w.run(8 * second)
	w.wantSettled()
	table := w.stored().Table
	if size := table.Size(); size > classic.MaxBytes/8 {
		t.Errorf("the table has %d bytes", size)
	}
	before := w.raftBytes
	w.apply(&metadata.PutKafkaGroup{Name: "copy", Record: classic.Record{Stamp: 1}, Table: table.Diff(nil)})
	if encoded := w.raftBytes - before; encoded > table.Size() {
		t.Errorf("the table takes %d bytes, but counts as %d", encoded, table.Size())
	}
}

func TestTableSurvivesASnapshotButNotARecovery(t *testing.T) {
	inv.Covers(t, "INV-W8")
	w := newWorld(t, 1, map[string]int32{"a": 5, "b": 1})
	w.add(cooperative, modern, modern)
	var snapshot bytes.Buffer
	wantError(t, w.machine.View().WriteSnapshot(&snapshot), nil)
	restored := metadata.New(storage.CurrentLevel)
	wantError(t, restored.Restore(&snapshot), nil)
	if got := restored.View().KafkaGroup("g"); !reflect.DeepEqual(got, w.stored()) {
		t.Errorf("got %+v, want %+v", got, w.stored())
	}
	recovered, err := restored.View().Rebuild(storage.CurrentLevel).Finish()
	wantError(t, err, nil)
	if got := recovered.KafkaGroup("g"); got.CountMembers() > 0 || got.Generation < w.stored().Generation+1000 {
		t.Errorf("a recovery leaves %+v", got)
	}
}

func TestRollingChangeOfProtocolNeverStopsTheGroup(t *testing.T) {
	w := newWorld(t, 1, map[string]int32{"a": 12})
	w.add(cooperative, cooperative, cooperative)
	for _, k := range []kind{modern, cooperative} {
		for i := range w.clients {
			w.replace(i, k, false)
			ids := []string{w.clients[(i+1)%3].ID, w.clients[(i+2)%3].ID}
			for range 150 {
				w.run(second / 10)
				first, other := w.clients[(i+1)%3], w.clients[(i+2)%3]
				if len(first.reading)+len(other.reading) == 0 || !slices.Equal(ids, []string{first.ID, other.ID}) {
					t.Fatalf("replacing client %d by kind %d has stopped the others", i, k)
				}
			}
			w.wantSettled()
		}
		if hasTable := w.stored().Table != nil; hasTable != (k == modern) {
			t.Errorf("with members of kind %d, the group has a table: %v", k, hasTable)
		}
	}
}

// join sends a classic member's join and sync past the network, and returns the last reply.
func (w *world) join(c *client, claims classic.Partitions) (reply classic.Reply) {
	keep := func(r classic.Reply) { reply = r }
	w.coordinators[0].Join(classic.Join{
		Member: classic.Member{
			ID: c.ID, SessionMS: sessionMS, RebalanceMS: rebalanceMS,
			Protocols: []classic.Protocol{{Name: "sticky", Metadata: encodeSubscription(c.names, claims)}},
		},
		ProtocolType: classic.ConsumerType, NewID: w.newID(),
	}, new(w.resolve(c, c.names)), keep, w.now)
	w.flush(0)
	if reply.Err == nil {
		who := classic.Caller{ID: reply.MemberID, Generation: reply.Generation}
		w.coordinators[0].Sync(classic.Sync{Caller: who}, keep, w.now)
		w.flush(0)
	}
	return reply
}

func TestClassicMemberThatKeepsItsPartitionsIsRemovedPermanently(t *testing.T) {
	inv.Covers(t, "INV-W11")
	w := newWorld(t, 1, map[string]int32{"a": 4})
	w.add(cooperative)
	stubborn, claims := w.clients[0], w.clients[0].listReading()
	w.clients = []*client{w.newClient(modern, "", stubborn.names)}
	w.run(second)
	for began := w.now; w.join(stubborn, claims).Err == nil; w.run(second) {
		if len(w.clients[0].reading) > 0 {
			t.Fatal("a partition has moved although its owner claims it")
		}
		if w.now-began > 2*rebalanceMS*second/1000 {
			t.Fatal("joining again extends the rebalance timeout")
		}
	}
	w.run(second)
	w.wantSettled()
	wantError(t, w.join(stubborn, claims).Err, classic.ErrUnknownMember)
	stubborn.ID = ""
	reply := w.join(stubborn, claims)
	if assigned, _, _ := classic.ParseAssignment(reply.Assignment); reply.Err != nil || len(assigned) > 0 {
		t.Errorf("as a new member, its claims get it %v, %v", assigned, reply.Err)
	}
}

func TestClassicMemberRegainsATopicWithItsGrant(t *testing.T) {
	w := newWorld(t, 1, map[string]int32{"a": 2, "b": 2})
	w.add(cooperative)
	member := w.clients[0]
	joiner := w.newClient(modern, "", member.names)
	joiner.denied = "b"
	w.clients = append(w.clients, joiner)
	tenure := member.reading[place{"b", 0}]
	w.add()
	if member.reading[place{"b", 0}] != tenure {
		t.Error("the grants of another member have taken a topic away")
	}
	for _, denied := range []string{"b", ""} {
		member.denied = denied
		w.add()
		if reads := len(member.listReading()["b"]) > 0; reads != (denied == "") {
			t.Errorf("denied %q, it reads %v", denied, member.listReading())
		}
	}
}

func TestStaticMemberGetsThePartitionsOfItsPredecessor(t *testing.T) {
	for _, assignor := range []string{consumer.Uniform, consumer.Range} {
		w := newWorld(t, 1, map[string]int32{"a": 7})
		w.assignor = assignor
		w.clients = []*client{w.newClient(modern, "x", []string{"a"}), w.newClient(modern, "y", []string{"a"})}
		w.add()
		twin := &consumer.Heartbeat{Caller: classic.Caller{ID: "twin", Instance: "x"}}
		_, err := w.coordinators[0].ConsumerHeartbeat(twin, nil, w.now)
		wantError(t, err, consumer.ErrUnreleased)

		old, had, tenures := w.clients[0].Caller, w.clients[0].listReading(), maps.Clone(w.tenures)
		w.replace(0, modern, false)
		w.add()
		if got := w.clients[0].listReading(); !reflect.DeepEqual(got, had) || w.countMoves(tenures) != len(had["a"]) {
			t.Errorf("%s: got %v, want %v, after %d moves", assignor, got, had, w.countMoves(tenures))
		}
		_, err = w.coordinators[0].ConsumerHeartbeat(&consumer.Heartbeat{Caller: old}, nil, w.now)
		wantError(t, err, classic.ErrFenced)
	}
}

func TestNewTopicMovesNoOtherPartition(t *testing.T) {
	w := newWorld(t, 1, map[string]int32{"a": 12})
	for range 3 {
		w.clients = append(w.clients, w.newClient(modern, "", []string{"a", "b"}))
	}
	w.add()
	tenures := maps.Clone(w.tenures)
	w.createTopic("b", 9)
	w.add()
	if moves := w.countMoves(tenures); moves != 9 {
		t.Errorf("9 new partitions have caused %d moves", moves)
	}
}

func TestEarlierEpochCommitsOnlyWhatItStillOwns(t *testing.T) {
	inv.Covers(t, "INV-W12")
	w := newWorld(t, 1, map[string]int32{"a": 2})
	w.add(modern)
	first := w.clients[0].Caller
	w.add(modern)
	kept := w.clients[0].listReading()["a"][0]
	commit := func(who classic.Caller, number int32) error {
		partitions := func(yield func(string, int32) bool) { yield("a", number) }
		return w.coordinators[0].CheckCommit(who, partitions, w.now)
	}
	wantError(t, commit(first, kept), nil)
	wantError(t, commit(first, 1-kept), consumer.ErrStaleEpoch)
	wantError(t, commit(classic.Caller{ID: first.ID, Generation: 1000}, kept), consumer.ErrStaleEpoch)
	wantError(t, commit(classic.Caller{Generation: -1}, kept), classic.ErrUnknownMember)

	w.stop(w.clients[1], false)
	w.clients = w.clients[:1]
	w.add()
	wantError(t, commit(first, 1-kept), consumer.ErrStaleEpoch) // another member has had it meanwhile

	w.clients[0].loseAll()
	w.clients[0].Generation, w.clients[0].reported = consumer.JoinEpoch, false
	w.add()
	wantError(t, commit(first, kept), consumer.ErrStaleEpoch) // it has started over from the offsets
}

func TestClassicGroupWithItsOwnAssignmentsIsNotConverted(t *testing.T) {
	one := classic.EncodeAssignment(classic.Partitions{"a": {0}})
	withData := one[:len(one)-4] + "\x00\x00\x00\x01x"
	for _, c := range []struct {
		protocolType, protocol string
		assignments            []string
		want                   error
	}{
		{"connect", "range", []string{one}, consumer.ErrIncompatible},
		{"consumer", "stream", []string{withData}, consumer.ErrIncompatible},
		{"consumer", "range", []string{one, one}, consumer.ErrIncompatible},
		{"consumer", "range", []string{one[:9]}, consumer.ErrIncompatible},
		{"consumer", "cooperative-sticky", []string{withData, ""}, nil},
	} {
		w := newWorld(t, 1, map[string]int32{"a": 1})
		record := classic.Record{Generation: 1, ProtocolType: c.protocolType, Protocol: c.protocol}
		for i, assignment := range c.assignments {
			record.Members = append(record.Members, classic.Member{
				ID: fmt.Sprint(i), Assignment: assignment,
				Protocols: []classic.Protocol{{Name: c.protocol, Metadata: classic.EncodeSubscription([]string{"a"})}},
			})
		}
		_, _ = w.store(0, record, nil)
		w.restart(0)
		join := &consumer.Heartbeat{Caller: classic.Caller{ID: "m"}}
		_, err := w.coordinators[0].ConsumerHeartbeat(join, w.findTopic, 0)
		w.flush(0)
		if !errors.Is(err, c.want) || (w.stored().Table != nil) != (c.want == nil) {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

func TestFullGroupRefusesGrowthAndKeepsWorking(t *testing.T) {
	w := newWorld(t, 1, map[string]int32{"a": 4})
	w.add(modern)
	stamp := w.stored().Stamp
	h := &consumer.Heartbeat{Caller: classic.Caller{ID: "large"}}
	for i := range 41 {
		h.Resolved.Topics = append(h.Resolved.Topics, consumer.Topic{Name: fmt.Sprint(i), Partitions: 2048})
	}
	_, err := w.coordinators[0].ConsumerHeartbeat(h, nil, w.now)
	wantError(t, err, classic.ErrFull)
	w.add()
	if w.stored().Stamp != stamp {
		t.Error("a refused join has changed the group")
	}
}
