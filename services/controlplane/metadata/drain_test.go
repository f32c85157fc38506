package metadata

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// startDrainCommands delete "orders" while it has a group and an open segment.
func startDrainCommands() []Command {
	return []Command{
		&AdoptLevel{Level: storage.LevelDrains}, createPartitioned("orders", 1, 1), open("orders", 1, 0, 0, 10),
		commitOrders(7),
		&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900, Grace: 50, Drain: true, DrainBucket: "s3://orders"},
	}
}

func commitOrders(next int64) *ChangeGroups {
	c := storing(0, next, "")
	c.Changes[0].TopicName = "orders"
	return c
}

func endOrders() *EndDrain { return &EndDrain{Name: "orders", UID: uid(1), SavedGroups: true} }

func goldenDrainCommands() []Command {
	forget := &ForgetTopic{Name: "orders", UID: uid(1)}
	return slices.Concat([]Command{initCommand(everything)}, startDrainCommands(), []Command{
		forget, seal("orders", 1, 0, 30, 11), raise(0, 0), createPartitioned("orders", 2, 1),
		endOrders(), endOrders(), forget, endOrders(),
		&DeleteTopic{Name: "orders", Nonce: nonce(21), Time: 901, Grace: 50, Drain: true},
	})
}

func goldenTornCommands() []Command {
	tear := &TearTopic{Name: "orders", UID: uid(1)}
	return []Command{
		initCommand(everything), &AdoptLevel{Level: storage.LevelTornTopics}, createPartitioned("orders", 1, 1),
		&UpdateTopic{Name: "orders", Update: topicconfig.Update{Transactions: topicconfig.Output}}, tear,
		&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900, Grace: 50, Drain: true},
		endOrders(), &ForgetTopic{Name: "orders", UID: uid(1)}, tear, tear,
	}
}

// drainOrders starts a drain and applies the named steps, each followed by a snapshot.
func drainOrders(t *testing.T, steps ...string) *Machine {
	t.Helper()
	m := newMachine(t)
	for _, c := range startDrainCommands() {
		must(t, m, c)
	}
	for _, step := range steps {
		switch step {
		case "seal":
			must(t, m, seal("orders", 1, 0, 30, 11))
		case "upload":
			must(t, m, raise(0, 0))
			must(t, m, mark(topicOf(t, m, 1).ranges[0].Segment(0), 1))
		case "end":
			must(t, m, endOrders())
		case "purge":
			must(t, m, &PurgeTopic{Name: "orders", UID: uid(1)})
		case "forget":
			must(t, m, &ForgetTopic{Name: "orders", UID: uid(1)})
		case "reuse":
			must(t, m, createPartitioned("orders", 2, 1))
			removeTopic(t, m, "orders", 2)
		case "recover":
			v, err := m.View().Rebuild(storage.LevelDrains).Finish()
			if err != nil {
				t.Fatal(err)
			}
			m = reload(t, v)
		default:
			t.Fatal("unknown step", step)
		}
		m = reload(t, m.View())
	}
	return m
}

func TestDrainKeepsWhatTheBucketLacks(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-R8")
	type kept struct{ replica, object, group bool }
	for _, c := range []struct {
		steps []string
		want  kept
	}{
		{nil, kept{true, true, true}},
		{[]string{"seal", "reuse"}, kept{true, true, true}},
		{[]string{"seal", "upload"}, kept{false, true, true}},
		{[]string{"seal", "end"}, kept{}},
		{[]string{"purge"}, kept{}},
		{[]string{"recover"}, kept{}},
	} {
		v := drainOrders(t, c.steps...).View()
		isKept := func(attempt uint32) bool {
			why, _ := v.ObsoleteReason(Name{Segment: storage.SegmentID{Range: rangeID(1, 0)}, Attempt: attempt})
			return why == ""
		}
		if got := (kept{isKept(0), isKept(1), v.st.groups.Len() == 1}); got != c.want {
			t.Errorf("after %v: got %+v, want %+v", c.steps, got, c.want)
		}
		if len(slices.Collect(v.TopicsWithGroups)) > 0 {
			t.Errorf("after %v: the deleted topic's groups are listed", c.steps)
		}
	}
}

func TestDrainKeepsItsBucketUntilItEnds(t *testing.T) {
	for step, want := range map[string]string{"seal": "s3://orders", "end": ""} {
		if got := topicOf(t, drainOrders(t, step), 1).Drain.Bucket; got != want {
			t.Errorf("after %s: got the bucket %q, want %q", step, got, want)
		}
	}
}

func TestDrainingTopicAcceptsOnlySealsAndUploads(t *testing.T) {
	inv.Covers(t, "INV-B8")
	m := drainOrders(t, "seal", "upload")
	refused(t, m, open("orders", 1, 1, 30, 12), OutcomeConflict)
	id := storage.SegmentID{Range: rangeID(1, 0)}
	refused(t, m, &ForgetObject{TopicName: "orders", Topic: uid(1), Segment: id, Attempt: 1}, OutcomeConflict)
	refused(t, m, &ForgetTopic{Name: "orders", UID: uid(1)}, OutcomeConflict)
	if got := apply(t, m, commitOrders(9)).Groups[0]; got.Outcome != OutcomeNotFound {
		t.Errorf("a commit got %+v", got)
	}
}

func TestNoUploadIsRecordedAfterADrain(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-T7")
	m := drainOrders(t, "seal")
	must(t, m, raise(0, 0))
	must(t, m, &EndDrain{Name: "orders", UID: uid(1)})
	refused(t, m, mark(topicOf(t, m, 1).ranges[0].Segment(0), 1), OutcomeConflict)
	must(t, m, endOrders())
	if got := topicOf(t, m, 1).Drain; got != (Drain{Started: true, Ended: true}) {
		t.Errorf("a drain that saved nothing is recorded as %+v", got)
	}
}

func TestSuccessorOfADrainedTopicJumpsOnlyIfAnEndIsUnknown(t *testing.T) {
	inv.Covers(t, "INV-W1")
	for _, c := range []struct {
		steps []string
		want  int64
	}{
		{nil, lostOffsetGap},
		{[]string{"seal"}, 30},
		{[]string{"seal", "end", "forget"}, 30},
		{[]string{"end", "seal"}, lostOffsetGap},
	} {
		m := drainOrders(t, c.steps...)
		must(t, m, createPartitioned("orders", 3, 2))
		if got := topicOf(t, m, 3).Partition(1).Start(); got != c.want {
			t.Errorf("after %v: the successor starts at %d, want %d", c.steps, got, c.want)
		}
	}
}

// A consumer that has moved early can have an offset of the source that the mirror never reached.
func TestSuccessorOfAMirrorStartsAboveItsSource(t *testing.T) {
	inv.Covers(t, "INV-W1")
	for name, commands := range map[string][]Command{
		"draining":    {&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900, Drain: true}},
		"drained":     {&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900, Drain: true}, endOrders()},
		"not drained": {&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900}},
	} {
		m := withMirror(t)
		must(t, m, &AdoptLevel{Level: storage.LevelDrains})
		must(t, m, seal("orders", 1, 0, 30, 11))
		for _, c := range commands {
			must(t, m, c)
		}
		must(t, m, createPartitioned("orders", 3, 2))
		if got := topicOf(t, m, 3).Partition(0).Start(); got < partition.Jump {
			t.Errorf("%s: the successor starts at %d, want at least %d", name, got, int64(partition.Jump))
		}
	}
}

func TestUndeleteKeepsItsOffsetsOnlyIfNoOtherRecordCanHaveHadThem(t *testing.T) {
	inv.Covers(t, "INV-B9", "INV-W1")
	undeleted := UndeletedUID(uid(5), uid(1))
	for _, c := range []struct {
		steps []string
		uid   storage.TopicUID
		start int64
	}{
		{[]string{"seal", "upload", "end"}, undeleted, 0},
		{[]string{"seal", "upload", "end", "forget"}, undeleted, 0},
		{[]string{"seal", "upload", "end"}, uid(5), 30},
		{[]string{"end"}, undeleted, lostOffsetGap},
		{[]string{"seal", "reuse", "upload", "end"}, undeleted, 30},
		{[]string{"seal", "upload", "end", "forget", "reuse"}, undeleted, 30},
		{[]string{"seal", "upload", "end", "forget", "recover"}, undeleted, 30},
	} {
		m, begin := drainOrders(t, c.steps...), importTopic(30)
		begin.Topic.UID = c.uid
		begin.Topic.Partitions = partition.Topic{Count: 1, Epoch: 1}
		begin.Ranges = []*Range{
			{ID: storage.RangeID{Topic: c.uid}, State: RangeActive, Partition: partition.Range{Pinned: true}},
		}
		must(t, m, begin)
		must(t, m, &FinishImport{TopicName: "orders", Topic: c.uid, Nonce: begin.Topic.Nonce})
		if got := m.View().TopicByUID(c.uid).Partition(0).Start(); got != c.start {
			t.Errorf("after %v: topic %s starts at %d, want %d", c.steps, c.uid, got, c.start)
		}
		if m.st.drainOf(uid(1)).KeepsOffsets() {
			t.Errorf("after %v: a second undelete would get the same offsets", c.steps)
		}
	}
}
