package transaction

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
)

// shard is an Env without faults, whose publications have no records.
type shard struct {
	Log
	table *Table
	rng   *rand.Rand
	now   storage.Time
	lost  bool
	// fenceErr is the result of FenceLayout.
	fenceErr error
}

func newShard() (*shard, Coordinator) {
	s := &shard{rng: rand.New(rand.NewPCG(1, 2))}
	return s, Coordinator{Env: s, Self: 1}
}

func (s *shard) CachedTable() *Table                       { return s.table }
func (s *shard) ReadTable(context.Context) (*Table, error) { return s.table, nil }
func (s *shard) Random() uint64                            { return s.rng.Uint64() }
func (s *shard) Now() storage.Time                         { return s.now }
func (s *shard) IsIntact(Span) bool                        { return !s.lost }

func (*shard) Pause(context.Context, int) error                 { return context.DeadlineExceeded }
func (*shard) FindStart(storage.RangeID) (storage.Offset, bool) { return 0, true }
func (*shard) ReadEnd(context.Context, int32) (Span, error)     { return Span{Range: stagingRange}, nil }

func (s *shard) FenceLayout(context.Context, Target) error { return s.fenceErr }

func (*shard) Detach(step func(context.Context)) { step(context.Background()) }

func (s *shard) Put(ctx context.Context, expect uint64, next Record) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	table, err := s.table.Put(expect, next, s)
	if err == nil {
		s.table = table
	}
	return err
}

func (s *shard) Publish(ctx context.Context, r Record) (bool, error) {
	return true, Coordinator{Env: s}.Publish(ctx, NewPublication(r), s)
}

// store replaces the record of an ID.
func (s *shard) store(r Record) error {
	r.Stamp = s.Random() | 1
	return s.Put(context.Background(), s.table.Find(r.ID).Stamp, r)
}

func expect(t *testing.T, what string, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func initID(t *testing.T, c Coordinator, id string, former Identity) Identity {
	t.Helper()
	who, err := c.Init(t.Context(), id, former, 1000, 0)
	expect(t, "init", err, nil)
	return who
}

func begin(t *testing.T, c Coordinator, id string, who Identity) Record {
	t.Helper()
	r, err := c.Add(t.Context(), id, who, Addition{Targets: []Target{{Topic: inputTopic}}, Begins: true})
	expect(t, "begin", err, nil)
	return r
}

func TestInitFencesOnlyThePredecessor(t *testing.T) {
	s, c := newShard()
	first := initID(t, c, "a", Identity{})
	if first.Epoch != 0 || first.Producer <= 0 {
		t.Fatalf("a new ID starts as %+v", first)
	}
	second := initID(t, c, "a", first)
	if retried := initID(t, c, "a", first); retried != second || second.Epoch != 1 {
		t.Fatalf("Init returned %+v, and its retry %+v", second, retried)
	}
	begin(t, c, "a", second)
	third := initID(t, c, "a", Identity{})
	if r := s.table.Find("a"); r.State != Idle {
		t.Fatalf("the predecessor's transaction has state %d", r.State)
	}
	_, err := c.End(t.Context(), "a", second, true, false)
	expect(t, "a commit of the predecessor", err, ErrFenced)
	_, err = c.Init(t.Context(), "a", second, 1000, 0)
	expect(t, "Init of the predecessor", err, ErrFenced)
	begin(t, c, "a", third)
}

func TestLastEpochIsFollowedByANewProducerID(t *testing.T) {
	s, c := newShard()
	last := Identity{Producer: 7, Epoch: maxEpoch}
	expect(t, "store", s.store(Record{ID: "a", Identity: last}), nil)
	begin(t, c, "a", last)
	next, err := c.End(t.Context(), "a", last, true, true)
	if err != nil || next.Epoch != 0 || next.Producer == last.Producer || next.Producer <= 0 {
		t.Fatalf("the commit returned %+v, %v", next, err)
	}
	if again, err := c.End(t.Context(), "a", last, true, true); again != next || err != nil {
		t.Fatalf("its retry returned %+v, %v", again, err)
	}
	begin(t, c, "a", next)
}

func TestCommitFailsAfterATimeoutOrALoss(t *testing.T) {
	s, c := newShard()
	who := initID(t, c, "a", Identity{})
	_, err := c.Abort(t.Context(), "a", begin(t, c, "a", who).Serial, TimedOut)
	expect(t, "time out", err, nil)
	_, err = c.End(t.Context(), "a", who, true, false)
	expect(t, "commit after the timeout", err, ErrFenced)
	if !strings.Contains(err.Error(), "timeout of 1000 ms") {
		t.Errorf("the error does not name the limit: %v", err)
	}
	if next, err := c.End(t.Context(), "a", who, false, true); err != nil || next != initID(t, c, "a", who) {
		t.Errorf("an abort by the rules of KIP-890 returned %+v, %v", next, err)
	}
	who, s.lost = initID(t, c, "a", who), true
	begin(t, c, "a", who)
	_, err = c.End(t.Context(), "a", who, true, false)
	expect(t, "commit after a loss", err, ErrStagingLost)
	if s.table.Find("a").Last != Aborted {
		t.Errorf("the record is %+v", s.table.Find("a"))
	}
}

func TestCancelledAttemptReleasesItsPositions(t *testing.T) {
	inv.Covers(t, "INV-X8")
	s, c := newShard()
	ctx, cancel := context.WithCancel(t.Context())
	plan := Plan{Positions: []Position{{Topic: inputTopic}}, Check: func(ctx context.Context) error {
		cancel()
		return ctx.Err()
	}}
	_, err := c.Transact(ctx, Request{ID: "a", Sequence: 1}, func(context.Context) (Plan, error) { return plan, nil })
	expect(t, "transact", err, context.Canceled)
	if s.table.Find("a").Last != Aborted {
		t.Errorf("the record is %+v", s.table.Find("a"))
	}
}

func TestRecoveryReusesNoNumberAndNoIdentity(t *testing.T) {
	inv.Covers(t, "INV-X2")
	s, c := newShard()
	open, decided := initID(t, c, "open", Identity{}), initID(t, c, "decided", Identity{})
	begin(t, c, "open", open)
	expect(t, "decide", s.store(c.decide(begin(t, c, "decided", decided))), nil)
	before := s.table.Find("decided").Commit

	s.table = s.table.AfterRecovery()
	if r := s.table.Find("decided"); r.State != Committing || r.Commit != before {
		t.Fatalf("the committed transaction has become %+v", r)
	}
	expect(t, "decide", s.store(c.decide(begin(t, c, "new", initID(t, c, "new", Identity{})))), nil)
	if after := s.table.Find("new").Commit; after.Generation == before.Generation {
		t.Errorf("commit %+v is in the generation of %+v, whose later numbers may be used", after, before)
	}
	_, err := c.End(t.Context(), "open", open, true, false)
	expect(t, "commit of the open transaction", err, ErrUnknownProducer)
	if next := initID(t, c, "decided", decided); next.Producer == decided.Producer {
		t.Errorf("the producer ID was kept: %+v", next)
	}
}

func TestOneUserCannotTakeAllLanesOrAllRoom(t *testing.T) {
	inv.Covers(t, "INV-X8")
	for name, c := range map[string]struct {
		record  Record
		refusal error
		most    int
	}{
		"lanes": {Record{State: Committing}, ErrNoLane, producers.Lanes / 2},
		"room": {
			Record{Unfinished: Unfinished{Targets: []Target{{Partitions: make([]int32, 32<<10)}}}},
			storage.ErrTooLarge, (MaxBytes - headroom) / (64 << 10) * 3 / 4,
		},
	} {
		s, _ := newShard()
		fill := func(owner uint64) (n int) {
			for r := c.record; ; n++ {
				r.ID, r.Owner = fmt.Sprint(owner, "-", n), owner
				if err := s.store(r); err != nil {
					expect(t, name, err, c.refusal)
					return n
				}
			}
		}
		if first, second := fill(1), fill(2); first > c.most || first < c.most-1 || second < first/5 {
			t.Errorf("%s: one user got %d, and the next %d", name, first, second)
		}
	}
}

func TestOversizedTransactionIsRefusedAndCanEnd(t *testing.T) {
	s, c := newShard()
	who := initID(t, c, "a", Identity{})
	begin(t, c, "a", who)
	_, err := c.Add(t.Context(), "a", who,
		Addition{Targets: []Target{{Name: strings.Repeat("n", LimitRecord.Max)}}, Begins: true})
	if limit, _ := errors.AsType[*storage.LimitError](err); limit == nil || len(s.table.Find("a").Targets) != 1 {
		t.Fatalf("got %v", err)
	}
	_, err = c.End(t.Context(), "a", who, false, false)
	expect(t, "abort", err, nil)
}

func TestOnlyIdleAndUnchangedRecordsExpire(t *testing.T) {
	s, _ := newShard()
	for _, r := range []Record{{ID: "idle"}, {ID: "open", State: Open}, {ID: "reused"}, {ID: PrivatePrefix + "m"}} {
		expect(t, "store", s.store(r), nil)
	}
	if due := s.table.ListExpired(minIdle+1, 0, 10); len(due) != 1 || due[0].ID != PrivatePrefix+"m" {
		t.Errorf("due after an hour: %v", due)
	}
	if due := s.table.ListExpired(maxIdle+1, maxIdle, 10); len(due) != 1 || due[0].ID != PrivatePrefix+"m" {
		t.Errorf("got %v right after an outage of a week, want only the private record", due)
	}
	due := s.table.ListExpired(maxIdle+1, 0, 10)
	expect(t, "store", s.store(Record{ID: "reused"}), nil)
	var left []string
	for r := range s.table.Expire(due).All("") {
		left = append(left, r.ID)
	}
	if fmt.Sprint(left) != "[open reused]" {
		t.Errorf("left after a week: %v", left)
	}
}

func TestFullTableKeepsItsRunningProducers(t *testing.T) {
	s, c := newShard()
	who := initID(t, c, "billing", Identity{})
	s.now = hour
	expect(t, "renew", s.store(Record{ID: "billing", Identity: who, Time: s.now}), nil)
	for n := 0; s.store(Record{ID: fmt.Sprintf("sink%0490d", n)}) == nil; n++ {
	}
	table := s.table.Expire(s.table.ListExpired(3*hour, 0, MaxBytes))
	if _, bytes := table.Count(); table.Find("billing").Stamp == 0 || bytes > MaxBytes/2 || bytes < MaxBytes/2-1000 {
		t.Errorf("after the expiry, %d bytes are left, and the newest ID is %+v", bytes, table.Find("billing"))
	}
	_, err := c.Add(t.Context(), "billing", who,
		Addition{Targets: []Target{{Name: strings.Repeat("n", 1000)}}, Begins: true})
	expect(t, "begin in a full table", err, nil)
}

func TestDisposableIDsDoNotFillTheTable(t *testing.T) {
	s, c := newShard()
	commit := func(id string, transactions int) Record {
		who := initID(t, c, id, Identity{})
		for range transactions {
			begin(t, c, id, who)
			_, err := c.End(t.Context(), id, who, true, false)
			expect(t, "commit", err, nil)
		}
		return s.table.Find(id)
	}
	reused, unused, sink := commit("billing", 2), commit("waiting", 0), commit("sink", 1)
	reused.Owner, unused.Owner, sink.Owner = 1, 1, 1
	expect(t, "store", s.store(unused), nil)
	expect(t, "store", s.store(reused), nil)
	for minute := range storage.Time(15) {
		sink.Time = minute * hour / 60
		for n := range 2000 { // the bytes of over 100 usual IDs a second
			sink.ID = fmt.Sprintf("%02d%0490d", minute, n)
			expect(t, "a new ID", s.store(sink), nil)
		}
		s.table = s.table.Expire(s.table.ListExpired(sink.Time, 0, MaxBytes))
	}
	for _, id := range []string{"billing", "waiting"} {
		if s.table.Find(id).Stamp == 0 {
			t.Errorf("the ID %s has expired within an hour", id)
		}
	}
}

func TestIdleProducersKeepTheirStagingPartitions(t *testing.T) {
	s, c := newShard()
	used := map[int32]bool{}
	for i := range KafkaPartitions {
		initID(t, c, fmt.Sprint(i), Identity{})
		used[s.table.Find(fmt.Sprint(i)).Partition], s.now = true, s.now+hour/KafkaPartitions
	}
	if len(used) != KafkaPartitions {
		t.Errorf("%d producers use %d partitions", KafkaPartitions, len(used))
	}
}

func TestOnlyANewEpochMovesToANearPartition(t *testing.T) {
	isNear := func(number int32) bool { return number == 200 }
	for _, bumps := range []bool{false, true} {
		s, c := newShard()
		who := initID(t, c, "x", Identity{})
		for range 10 * moveEvery {
			_, err := c.Add(t.Context(), "x", who, Addition{Begins: true, IsNear: isNear})
			expect(t, "begin", err, nil)
			who, err = c.End(t.Context(), "x", who, true, bumps)
			expect(t, "commit", err, nil)
		}
		if n := s.table.Find("x").Partition; isNear(n) != bumps {
			t.Errorf("with an epoch for each transaction: %t; the partition is %d", bumps, n)
		}
	}
}

func TestProducerMovesAmongFewPartitionsAndNotToThatOfAnother(t *testing.T) {
	const brokers = 3
	s, c := newShard()
	initID(t, c, "idle", Identity{})
	taken, used := s.table.Find("idle").Partition, map[int32]bool{}
	who := initID(t, c, "x", Identity{})
	s.now += hour / 2
	for i := range 100 * moveEvery {
		broker := s.rng.Int32N(brokers + 1) // the last one has only the partition of the idle ID
		isNear := func(n int32) bool { return n%brokers == broker || (broker == brokers && n == taken) }
		r, err := c.Add(t.Context(), "x", who, Addition{Begins: true, IsNear: isNear})
		expect(t, "begin", err, nil)
		used[r.Partition] = true
		if len(used) > brokers+1 || used[taken] {
			t.Fatalf("transaction %d: it has used the partitions %v, and the other ID has %d", i, used, taken)
		}
		who, err = c.End(t.Context(), "x", who, true, true)
		expect(t, "commit", err, nil)
	}
}

func TestUsersDoNotShareStagingPartitions(t *testing.T) {
	inv.Covers(t, "INV-X8")
	s, c := newShard()
	owners := map[int32]uint64{}
	for owner := range uint64(4) {
		for i := range 2 * KafkaPartitions {
			id := fmt.Sprint(owner, "-", i)
			_, err := c.Init(t.Context(), id, Identity{}, 1000, owner+1)
			expect(t, "init", err, nil)
			n := s.table.Find(id).Partition
			if other, used := owners[n]; used && other != owner {
				t.Fatalf("users %d and %d share partition %d", other, owner, n)
			}
			owners[n] = owner
		}
	}
}

func TestCommitWithoutBatchesHoldsNoRange(t *testing.T) {
	s, c := newShard()
	for name, span := range map[string]Span{"native": {}, "kafka": {Start: 7, End: 7}} {
		decided := c.decide(Record{ID: name, Stamp: 1, Native: name == "native", Unfinished: Unfinished{Span: span}})
		stored, _ := RecordFromProto(decided.ToProto(), storage.TopicUID{})
		expect(t, name, s.store(stored), nil)
		if first := s.table.FindFirstHeld(storage.RangeID{}); first != storage.MaxOffset || stored.HoldsSpan() {
			t.Errorf("the %s commit holds the first range from offset %d", name, first)
		}
	}
	released := Record{Native: true, State: Committing}
	if released.HoldsSpan() {
		t.Error("the zero span, which 0.5.0 stores, holds a range")
	}
}
