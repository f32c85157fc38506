package conformance

import (
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func numberOf(r protocol.Record) int {
	n, _ := strconv.Atoi(string(r.Value))
	return n
}

// actAt returns a handler that adds each record to l, and applies the action for its number.
func (l *ledger) actAt(actions map[int]protocol.Action) func(protocol.Record) protocol.Action {
	return func(r protocol.Record) protocol.Action {
		l.add(r)
		return actions[numberOf(r)]
	}
}

// uncommitted returns the numbers of the records after the group's committed position.
func (t *trial) uncommitted() (numbers []int) {
	g, err := t.client.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: t.topic, Group: "g"})
	if err != nil {
		t.Error(err)
		return nil
	}
	consumer, _ := t.client.Consume(t.topic, client.ConsumeConfig{From: client.Cursor(g.GetCursor()), ExitAtEnd: true})
	for r, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Error(err)
		}
		numbers = append(numbers, numberOf(protocol.FromClient(r)))
	}
	return numbers
}

// mustResumeAt checks the first uncommitted record of a topic with one range.
func (t *trial) mustResumeAt(want int) {
	t.Helper()
	if got := t.uncommitted(); len(got) == 0 || got[0] != want {
		t.Errorf("uncommitted records %v, want those from %d", got, want)
	}
}

// The page would take 50 s, so only a commit within it ends the job early.
func progressIsCommittedWithinAPage(t *trial) {
	const count = 500
	t.createTopic(1)
	t.write(numbered(0, count))
	var l ledger
	pace := time.Tick(100 * time.Millisecond)
	t.start("group", job{Job: protocol.Job{MaxRecords: count}, handle: func(r protocol.Record) protocol.Action {
		l.add(r)
		<-pace
		if len(t.uncommitted()) < count || numberOf(r) == count-2 {
			return protocol.Stop
		}
		return ""
	}}).mustSucceed()
	if len(l.list()) >= count-1 {
		t.Error("nothing was committed before the end of the page")
	}
}

func stopEndsAfterTheCurrentRecord(t *trial) {
	t.createTopic(1)
	t.write(numbered(0, 20))
	var l ledger
	handle := l.actAt(map[int]protocol.Action{6: protocol.Stop, 12: protocol.Stop})
	t.start("group", job{handle: handle}).mustSucceed()
	l.mustBeExact(t, 7)
	t.start("group", job{Job: protocol.Job{MaxAttempts: 1}, handle: handle}).mustSucceed()
	l.mustBeExact(t, 13)
	t.start("group", job{Job: protocol.Job{ExitAtEnd: true}, handle: handle}).mustSucceed()
	l.mustBeExact(t, 20)
	if left := t.uncommitted(); len(left) > 0 {
		t.Errorf("records %v are uncommitted at the end", left)
	}
}

func onlyManualCommitsCount(t *trial) {
	t.createTopic(1)
	for page := range 4 {
		t.write(numbered(5*page, 5))
	}
	var l ledger
	handle := l.actAt(map[int]protocol.Action{6: protocol.Commit, 17: protocol.Stop})
	t.start("group", job{Job: protocol.Job{Manual: true}, handle: handle}).mustSucceed()
	l.mustBeExact(t, 18)
	t.mustResumeAt(7)

	var rest ledger
	handle = rest.actAt(map[int]protocol.Action{12: protocol.Stop})
	t.start("group", job{Job: protocol.Job{Manual: true, CommitAfterLoop: true}, handle: handle}).mustSucceed()
	t.mustResumeAt(13)
}

func batchesSpanPagesAndHaveATimeLimit(t *trial) {
	t.createTopic(1)
	for page := range 6 {
		t.write(numbered(5*page, 5))
	}
	var l ledger
	full := protocol.Job{BatchRecords: 12, BatchWaitMs: 3_600_000}
	t.start("group", job{Job: full, batch: func(records []protocol.Record) protocol.Action {
		if len(records) != 12 {
			t.Errorf("a batch of %d records", len(records))
		}
		t.mustResumeAt(len(l.list()))
		if len(l.list()) > 0 {
			return protocol.Throw
		}
		for _, r := range records {
			l.add(r)
		}
		return ""
	}}).mustFail(protocol.Error{})
	t.mustResumeAt(12)

	timed := protocol.Job{BatchRecords: 1000, BatchWaitMs: 50}
	t.start("group", job{Job: timed, batch: func(records []protocol.Record) protocol.Action {
		for _, r := range records {
			l.add(r)
			if numberOf(r) == 29 {
				return protocol.Stop
			}
		}
		return ""
	}}).mustSucceed()
	l.mustBeExact(t, 30)
	if left := t.uncommitted(); len(left) > 0 {
		t.Errorf("records %v are uncommitted after the last batch", left)
	}
}

func outputIsStoredBeforeItsInputIsCommitted(t *trial) {
	t.createTopic(1)
	t.write(numbered(0, 30))
	output := t.sibling("output")
	copying := protocol.Job{Output: output.topic, ExitAtEnd: true}
	t.start("group", job{Job: copying, handle: new(ledger).actAt(map[int]protocol.Action{9: protocol.Stop})}).
		mustSucceed()
	output.stored().mustBeExact(t, 10)

	t.start("group", job{Job: copying, handle: func(r protocol.Record) protocol.Action {
		switch numberOf(r) {
		case 10:
			return protocol.Commit
		case 11:
			output.deleteTopic()
		}
		return ""
	}}).mustFail(protocol.Error{Reason: v1.Reason_TOPIC_NOT_FOUND})
	t.mustResumeAt(11)
}

// mustHaveDeadLetter checks that a dead-letter topic has exactly one record, with this number.
func (t *trial) mustHaveDeadLetter(dead *trial, number, attempts int, failure string) {
	t.Helper()
	consumer, err := t.client.Consume(t.topic, client.ConsumeConfig{ExitAtEnd: true, IDs: true})
	check(t.T, err)
	var want protocol.Record
	for r, err := range consumer.Records(t.Context()) {
		check(t.T, err)
		if string(r.Value) != strconv.Itoa(number) {
			continue
		}
		want = protocol.Record{Key: r.Key, Value: r.Value}
		for _, h := range [][2]string{
			{"topic", t.topic}, {"group", "g"}, {"id", r.ID}, {"attempts", strconv.Itoa(attempts)}, {"error", failure},
		} {
			want.Headers = append(
				want.Headers,
				protocol.Header{Key: client.DeadLetterPrefix + h[0], Value: []byte(h[1])},
			)
		}
	}
	got := dead.read()
	if len(got) == 1 && len(got[0].Headers) == 5 { // an SDK may put the type of the error first
		text := &got[0].Headers[4].Value
		*text = (*text)[max(len(*text)-len(failure), 0):]
	}
	if fmt.Sprintf("%v", got) != fmt.Sprintf("[%v]", want) {
		t.Errorf("dead letters %v, want %v", got, want)
	}
}

func failedRecordsAreRetriedInOrder(t *trial) {
	t.createTopic(1)
	t.write(numbered(0, 5))
	dead := t.sibling("dead")
	var calls ledger
	var recovered atomic.Bool
	handle := func(r protocol.Record) protocol.Action {
		calls.add(r)
		if numberOf(r) == 3 || (numberOf(r) == 1 && !recovered.Swap(true)) {
			return protocol.Throw
		}
		return ""
	}
	t.start("group", job{Job: protocol.Job{MaxAttempts: 2}, handle: handle}).mustFail(protocol.Error{})
	t.mustResumeAt(3)
	retrying := protocol.Job{MaxAttempts: 3, DeadLetterTopic: dead.topic, ExitAtEnd: true}
	t.start("group", job{Job: retrying, handle: handle}).mustSucceed()
	if got, want := calls.list(), []int{0, 1, 1, 2, 3, 3, 3, 3, 3, 4}; !slices.Equal(got, want) {
		t.Errorf("calls %v, want %v", got, want)
	}
	t.mustHaveDeadLetter(dead, 3, 3, "the handler failed")
}

func recordsWaitForTheirDeadLetters(t *trial) {
	t.createTopic(1)
	t.write(numbered(0, 5))
	dead := t.sibling("dead")
	for range 2 { // the second member finds the topic missing when it starts
		failing := protocol.Job{MaxAttempts: 1, DeadLetterTopic: dead.topic}
		t.start("group", job{Job: failing, handle: func(r protocol.Record) protocol.Action {
			if numberOf(r) != 2 {
				return ""
			}
			dead.deleteTopic()
			return protocol.Throw
		}}).mustFail(protocol.Error{Reason: v1.Reason_TOPIC_NOT_FOUND})
		t.mustResumeAt(2)
	}
}

// To the group, a crash is a handler that never returns, followed by a new member of the same name.
func crashingRecordsBecomeDeadLetters(t *trial) {
	const count, poison, attempts = 50, 40, 2
	t.createTopic(1)
	t.write(numbered(0, count))
	dead := t.sibling("dead")
	var l ledger
	var crashes atomic.Int32
	restarting := protocol.Job{MaxAttempts: attempts, DeadLetterTopic: dead.topic, Name: "worker", ExitAtEnd: true}
	for started := int32(0); crashes.Load() == started; started++ {
		if started > attempts+4 {
			t.Fatalf("record %d has ended %d members", poison, started)
		}
		member := t.start("group", job{Job: restarting, handle: func(r protocol.Record) protocol.Action {
			if numberOf(r) != poison {
				return l.add(r)
			}
			crashes.Add(1)
			<-t.Context().Done()
			return protocol.Cancel
		}})
		member.await("it crashes or ends", func() bool { return crashes.Load() > started || member.hasEnded() })
		if crashes.Load() == started {
			member.mustSucceed()
		}
	}
	if !l.has(count - 1)() {
		t.Errorf("only %v were processed", l.list())
	}
	t.mustHaveDeadLetter(dead, poison, attempts,
		"the process ended while it handled this record, or sent no heartbeat within the session timeout")
}

// The job ignores the first flush that fails. Its last flush has nothing to wait for.
func flushesFailAfterALostRecord(t *trial) {
	t.createTopic(1)
	t.start("flush", job{next: inRounds(6, 3)}).mustSucceed()
	t.stored().mustBeExact(t, 6)
	next, round := inRounds(6, 3), atomic.Int32{}
	t.start("flush", job{next: func() []protocol.Record {
		if round.Add(1) == 2 {
			t.deleteTopic()
		}
		return next()
	}}).mustFail(protocol.Error{Reason: v1.Reason_TOPIC_NOT_FOUND})
}
