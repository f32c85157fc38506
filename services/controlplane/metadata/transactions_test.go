package metadata

import (
	"bytes"
	"math"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// stagingCommands create the topic bills with a partition, and a staging topic with ten records.
func stagingCommands() []Command {
	const name = transaction.StagingTopic
	bills, staging := create("bills", 1), create(name, 2)
	bills.Partitions, staging.Partitions = 1, 2
	return []Command{
		initCommand(everything), &AdoptLevel{Level: storage.LevelTransactions}, bills, staging, open(name, 2, 0, 0, 10),
		seal(name, 2, 0, 10, 10),
	}
}

func newStagingMachine(t *testing.T) *Machine {
	m := New(storage.CurrentLevel)
	for _, c := range stagingCommands() {
		must(t, m, c)
	}
	return m
}

func offsetOfBills(next int64) []transaction.Position {
	return []transaction.Position{{Topic: uid(1), Name: "bills", Group: "g", Offsets: group.Offsets{{Next: next}}}}
}

// putRecord replaces the version of a record that has the previous stamp.
func putRecord(id string, stamp uint64, state transaction.State) *PutTransaction {
	r := transaction.Record{
		ID: id, Stamp: stamp, Time: 400, Owner: 3, Identity: transaction.Identity{Producer: 7, Epoch: 1}, State: state,
		TimeoutMS: 1000,
	}
	if state != transaction.Idle {
		r.Span, r.Positions = transaction.Span{Range: rangeID(2, 0), Start: 2, End: 8}, offsetOfBills(5)
		r.Targets = []transaction.Target{{Topic: uid(1), Name: "bills", Partitions: []int32{0}}}
	}
	return &PutTransaction{Expect: stamp - 1, Record: r}
}

func storeOffset(number uint64, next int64) *StorePositions {
	commit := transaction.Commit{Generation: 3, Lane: 1, Number: number}
	return &StorePositions{Commit: commit, Time: 500, Positions: offsetOfBills(next)}
}

func trimStaging() *AdvanceStart {
	return &AdvanceStart{TopicName: transaction.StagingTopic, Topic: uid(2), Range: rangeID(2, 0), Start: 10, Time: 600}
}

func goldenTransactionCommands() []Command {
	role := &UpdateTopic{
		Name: "bills", UID: uid(1), Nonce: nonce(20), ExpectVersion: 1,
		Update: topicconfig.Update{Transactions: topicconfig.Output | topicconfig.Input},
	}
	elastic := &ReplaceRanges{
		TopicName: "bills", Topic: uid(1), Ranges: []storage.RangeID{rangeID(1, 0)}, Partitions: new(uint32(0)),
	}
	return append(stagingCommands(), role, elastic,
		putRecord("a", 1, transaction.Open), putRecord("a", 1, transaction.Open), putRecord("a", 3, transaction.Idle),
		trimStaging(), putRecord("a", 2, transaction.Committing), putRecord("b", 1, transaction.Committing),
		storeOffset(2, 5), storeOffset(1, 4), putRecord("a", 3, transaction.Idle), putRecord("c", 1, transaction.Idle),
		&ExpireTransactions{[]transaction.Stamped{{ID: "a", Stamp: 2}, {ID: "b", Stamp: 1}, {ID: "c", Stamp: 1}}})
}

func TestStagingIsNotTrimmedUnderATransaction(t *testing.T) {
	inv.Covers(t, "INV-X2")
	m := newStagingMachine(t)
	for i, state := range []transaction.State{transaction.Open, transaction.Committing} {
		must(t, m, putRecord("a", uint64(i+1), state))
		refused(t, m, trimStaging(), OutcomeConflict)
	}
	must(t, m, putRecord("a", 3, transaction.Idle))
	must(t, m, trimStaging())
	if r := apply(t, m, putRecord("native", 1, transaction.Committing)); r.Outcome != OutcomeStagingLost {
		t.Errorf("a commit of trimmed records has the outcome %d", r.Outcome)
	}
}

func TestRecoveredGroupTakesACommittedPosition(t *testing.T) {
	inv.Covers(t, "INV-X4")
	m, id := newStagingMachine(t), GroupID{uid(1), "native"}
	at := []frontier.Position{{Range: rangeID(1, 0)}}
	reset := group.Change{Kind: group.Reset, Time: 450, Start: at}
	must(
		t,
		m,
		&ChangeGroups{Changes: []GroupChange{{TopicName: "bills", Topic: id.Topic, Group: id.Name, Change: reset}}},
	)
	b := m.View().Rebuild(storage.CurrentLevel)
	if err := b.PutGroup(id, &reset); err != nil {
		t.Fatal(err)
	}
	recovered, err := b.Finish()
	if err != nil {
		t.Fatal(err)
	}
	store := storeOffset(1, 0)
	store.Positions = []transaction.Position{{Topic: id.Topic, Name: "bills", Group: id.Name, At: at, Origin: 450}}
	if got := must(t, reload(t, recovered), store).Groups[0].Outcome; got != OutcomeOK {
		t.Errorf("the position has the outcome %d", got)
	}
}

func TestTransactionsSurviveSnapshotsAndSplits(t *testing.T) {
	inv.Covers(t, "INV-X2", "INV-X5")
	m, target := newStagingMachine(t), New(storage.CurrentLevel)
	must(t, m, putRecord("a", 1, transaction.Committing))
	must(t, m, storeOffset(2, 5))
	before := m.View().Transactions().Find("a")
	if again := reload(t, m.View()); !bytes.Equal(snapshot(t, again), snapshot(t, m)) {
		t.Fatal("a restored snapshot differs")
	}

	must(t, m, &GiveArc{Target: 4, Arc: Arc{1, math.MaxUint64}, RingVersion: 8})
	must(t, target, &AdoptLevel{Level: storage.LevelTransactions})
	for _, c := range chunksOf(t, m.View().Outgoing()) {
		must(t, target, c)
	}
	must(t, target, putRecord("b", 1, transaction.Committing))
	table := target.View().Transactions()
	if a, b := table.Find("a"), table.Find("b"); a.Commit != before.Commit || b.Commit.Lane == a.Commit.Lane ||
		b.Commit.Number != a.Commit.Number+1 {
		t.Errorf("after the split, the commits are %+v and %+v; the first was %+v", a.Commit, b.Commit, before.Commit)
	}
	must(t, target, storeOffset(1, 4))
	if got := target.View().Group(GroupID{uid(1), "g"}).Offsets.Find(0).Next; got != 5 {
		t.Errorf("a late publisher has moved the offset to %d", got)
	}
}
