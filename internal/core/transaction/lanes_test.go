package transaction

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

func newCommit(id any, topics ...string) *Record {
	r := &Record{ID: fmt.Sprint(id), Native: true, State: Committing}
	for _, name := range topics {
		r.Targets = append(r.Targets, Target{Name: name})
	}
	return r
}

func TestBlockedTopicLeavesLanesForOthers(t *testing.T) {
	inv.Covers(t, "INV-L2")
	s, c := newShard()
	for i := range producers.Lanes {
		if r := newCommit(i, "shared", "blocked"); s.table.CheckLaneShare(r) == nil {
			expect(t, "a commit of the burst", s.store(*r), nil)
		}
	}
	expect(t, "another topic's share", s.table.CheckLaneShare(newCommit("", "other")), nil)
	expect(t, "one more commit", s.store(*newCommit("last", "blocked")), nil)
	expect(t, "before a delay", s.table.CheckBlocked(newCommit("", "blocked")), nil)

	for r := range s.table.Unfinished("") {
		expect(t, "explain", c.Explain(t.Context(), r, storage.Text(BlameTarget("blocked", ErrBusy))), nil)
	}
	expect(t, "the blocked topic", s.table.CheckBlocked(newCommit("", "other", "blocked")), ErrBlocked)
	healthy := newCommit("", "shared")
	healthy.Positions = []Position{{Name: "blocked"}}
	expect(t, "the shared topic", s.table.CheckBlocked(healthy), nil)
	expect(t, "the shared topic's share", s.table.CheckLaneShare(healthy), nil)
}

func TestLayoutLockExcludesPinnedTransactions(t *testing.T) {
	inv.Covers(t, "INV-X3")
	s, c := newShard()
	topic := Target{Topic: storage.TopicUID{1}, Partitions: []int32{1}}
	add := func() error {
		expect(t, "a later transaction", s.table.CheckLayoutUnlocked(topic.Topic), ErrLayoutChanging)
		return s.table.CheckLayoutUnlocked(storage.TopicUID{2})
	}
	expect(t, "without transactions", c.WithLayoutLock(t.Context(), topic, 2, add), nil)
	earlier := newCommit("earlier")
	earlier.Targets = []Target{topic}
	expect(t, "commit", s.store(*earlier), nil)
	expect(t, "after a transaction", c.WithLayoutLock(t.Context(), topic, 2, add), ErrBusy)
	expect(t, "for the partition that it lacks", c.WithLayoutLock(t.Context(), topic, 1, add), nil)
	expect(t, "afterwards", s.table.CheckLayoutUnlocked(topic.Topic), nil)
}

func TestNativeBatchOfAnEndedTransactionCanBeForAnyTopic(t *testing.T) {
	inv.Covers(t, "INV-X9")
	s, _ := newShard()
	stuck := newCommit("stuck", "t")
	stuck.Producer = 1
	expect(t, "commit", s.store(*stuck), nil)
	own, ended := &batch.Header{Kind: batch.KindData, Sequence: 1}, &batch.Header{Kind: batch.KindData, Sequence: 3}
	target, other := storage.TopicUID{}, storage.TopicUID{1}
	if !s.table.MayBeFor(own, target) || s.table.MayBeFor(own, other) || !s.table.MayBeFor(ended, other) {
		t.Error("a batch is attributed to the wrong topics")
	}
}

func TestLayoutLockOutlastsAnAdditionInDoubt(t *testing.T) {
	inv.Covers(t, "INV-X3")
	for failure, want := range map[error]error{
		storage.ErrOutcomeUnknown: ErrLayoutChanging,
		storage.ErrUnavailable:    ErrLayoutChanging,
		storage.ErrClosed:         ErrLayoutChanging,
		storage.ErrTooLarge:       nil,
	} {
		s, c := newShard()
		topic := Target{Topic: storage.TopicUID{1}}
		expect(t, "the addition", c.WithLayoutLock(t.Context(), topic, 1, func() error { return failure }), failure)
		expect(t, "after "+failure.Error(), s.table.CheckLayoutUnlocked(topic.Topic), want)
	}
}

func TestLayoutLockExpiresOnlyAfterItsSplitIsFenced(t *testing.T) {
	s, c := newShard()
	topic := Target{Topic: storage.TopicUID{1}}
	expire := func() (err error) {
		for lock := range s.table.Unfinished("") {
			_, err = c.Abort(t.Context(), lock.ID, lock.Serial, TimedOut)
		}
		return err
	}
	s.fenceErr = storage.ErrUnavailable
	expect(t, "a timeout during the split", c.WithLayoutLock(t.Context(), topic, 1, expire), s.fenceErr)
	expect(t, "before the fence", s.table.CheckLayoutUnlocked(topic.Topic), ErrLayoutChanging)
	s.fenceErr = nil
	expect(t, "the next timeout", expire(), nil)
	expect(t, "after the fence", s.table.CheckLayoutUnlocked(topic.Topic), nil)
}

func TestChangelogBarrierSelectsRecordsRoutedByKey(t *testing.T) {
	inv.Covers(t, "INV-X6")
	if !OnChangelog(storage.TopicUID{}, 3)(newCommit("native", "changelog")) {
		t.Error("the barrier does not wait for a commit that can reach any partition")
	}
}

// crowdedShard refuses a commit its lane after ten units of time. Then one of its methods fails.
type crowdedShard struct {
	*shard
	failing string
	fail    func() error
}

func (s crowdedShard) call(method string) error {
	if s.now > 0 && method == s.failing {
		return s.fail()
	}
	return nil
}

func (s crowdedShard) ReadTable(context.Context) (*Table, error) { return s.table, s.call("ReadTable") }

func (s crowdedShard) ReadEnd(context.Context, int32) (Span, error) { return Span{}, s.call("ReadEnd") }

func (s crowdedShard) Put(context.Context, uint64, Record) error {
	if err := s.call("Put"); err != nil {
		return err
	}
	s.now += 10
	return ErrNoLane
}

func TestCommitThatTimesOutWithoutALaneNamesThatCause(t *testing.T) {
	for method, kind := range map[string]error{
		"ReadTable": storage.ErrUnavailable, "ReadEnd": storage.ErrUnavailable, "Put": storage.ErrOutcomeUnknown,
	} {
		for took, blamesLanes := range map[storage.Time]bool{1: true, 100: false} {
			s, c := newShard()
			who := initID(t, c, "a", Identity{})
			begin(t, c, "a", who)
			ctx, cancel := context.WithCancel(t.Context())
			c.Env = crowdedShard{s, method, func() error {
				s.now += took
				cancel()
				return fmt.Errorf("%w: no quorum: %w", kind, ctx.Err())
			}}
			_, err := c.End(ctx, "a", who, true, false)
			expect(t, method, err, kind)
			if errors.Is(err, storage.ErrOverloaded) || errors.Is(err, ErrBusy) {
				t.Errorf("%s: %q has another code", method, err)
			}
			if text := err.Error(); strings.Contains(text, ErrNoLane.Error()) != blamesLanes ||
				strings.Contains(text, "no quorum") == blamesLanes {
				t.Errorf("%s took %d: got %q", method, took, text)
			}
		}
	}
}

func TestCommitBehindUnansweredOnesReportsTheQuorum(t *testing.T) {
	s, c := newShard()
	who := initID(t, c, "a", Identity{})
	begin(t, c, "a", who)
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // so the refusal comes only with the deadline
	c.Env = crowdedShard{s, "ReadTable", func() error { return fmt.Errorf("no quorum: %w", ctx.Err()) }}
	if _, err := c.End(ctx, "a", who, true, false); err == nil || !strings.Contains(err.Error(), "no quorum") {
		t.Errorf("got %v", err)
	}
}
