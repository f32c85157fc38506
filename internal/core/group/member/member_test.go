package member

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const second = storage.Time(1e9)

func atSecond(n storage.Time) Clock { return Clock{n * second, n * second} }

// startPage returns a member that has processed one record of a page at second 0.
func startPage(cfg Config) *State {
	cfg.Session, cfg.CommitEvery = 30*second, 20*second
	s := New(cfg)
	s.Renew(Clock{}, cfg.Session, Assignment{Version: 1, Generation: 1})
	s.Join("id", "start", Clock{})
	s.AcceptPage(s.StartPoll(), Page{Cursor: "end", HasRecords: true})
	s.StartPoll()
	s.MarkDelivered(Item{End: 1})
	s.EndDelivery(Finished)
	return s
}

func expectStep(t *testing.T, s *State, now Clock, want Step) {
	t.Helper()
	if got := s.Next(now); got != want {
		t.Fatalf("step %d at %+v, want %d", got, now, want)
	}
}

func TestEitherClockEndsLease(t *testing.T) {
	inv.Covers(t, "INV-G1")
	s := startPage(Config{})
	expectStep(t, s, atSecond(1), Deliver)
	expectStep(t, s, Clock{Monotonic: second, Wall: 31 * second}, Heartbeat)
	expectStep(t, s, Clock{Monotonic: 31 * second, Wall: second}, Heartbeat)
}

func TestCommitsThatLagByOneRecordDoNotDelayARebalance(t *testing.T) {
	s := startPage(Config{Manual: true})
	s.Renew(Clock{}, 60*second, Assignment{Version: 2, Generation: 2, Revoked: true, CommitWanted: true})
	expectStep(t, s, atSecond(1), Deliver)
	s.MarkDelivered(Item{End: 2})
	s.MarkFlushed()
	s.EndCommit(atSecond(31), s.BuildRequest(), nil)
	s.EndDelivery(Finished)
	expectStep(t, s, atSecond(32), Abandon)
}

func TestFlushOnlyWhenDue(t *testing.T) {
	s := startPage(Config{CanFlush: true})
	s.FinishPage()
	expectStep(t, s, atSecond(19), Wait)
	expectStep(t, s, atSecond(20), Flush)
	s.EndFlush(atSecond(20), errors.ErrUnsupported)
	expectStep(t, s, atSecond(20), Wait)
	expectStep(t, s, atSecond(21), Flush)
}

func TestSplitIsCommittedEarly(t *testing.T) {
	s := startPage(Config{})
	s.FinishPage()
	s.AcceptPage(Request{}, Page{Cursor: "children", HasRecords: true, SplitPending: true})
	expectStep(t, s, atSecond(1), Flush)
}

func TestBusyMemberSendsHeartbeatEverySecond(t *testing.T) {
	s := startPage(Config{})
	if !s.NeedsHeartbeat(atSecond(1), false) || s.NeedsHeartbeat(atSecond(9), true) {
		t.Error("want a heartbeat after a second only if no Poll is in flight")
	}
}

func TestWorkTimeoutCountsOneRecord(t *testing.T) {
	s := startPage(Config{WorkTimeout: 5 * second})
	expectStep(t, s, atSecond(0), Deliver)
	expectStep(t, s, atSecond(4), Deliver)
	if s.ExpireWork(atSecond(8), errors.ErrUnsupported) {
		t.Error("expired after 4 s on one record")
	}
	s.FinishPage()
	expectStep(t, s, atSecond(8), Wait)
	if s.ExpireWork(atSecond(19), errors.ErrUnsupported) {
		t.Error("expired while waiting for records")
	}
	expectStep(t, s, atSecond(20), Flush)
	if !s.ExpireWork(atSecond(25), errors.ErrUnsupported) {
		t.Error("did not expire after 5 s in a flush")
	}
	expectStep(t, s, atSecond(25), Rejoin)
}

func TestRevocationInCommitResponseTriggersFlush(t *testing.T) {
	s := startPage(Config{Manual: true, CanFlush: true})
	s.Acknowledge()
	s.MarkDelivered(Item{End: 2})
	s.EndDelivery(Finished)
	now := atSecond(20)
	expectStep(t, s, now, Commit)
	req := s.BuildRequest()
	s.Renew(now, 30*second, Assignment{Version: 2, Generation: 2, Revoked: true})
	s.EndCommit(now, req, nil)
	expectStep(t, s, now, Flush)
}

func TestRevocationInCommitResponseEndsTheBatch(t *testing.T) {
	s, now := startPage(Config{}), atSecond(1)
	s.MarkFlushed()
	s.Gather(Item{End: 2}, now, BatchLimits{Items: 9, Wait: 9 * second})
	s.Renew(now, 30*second, Assignment{Version: 2, Generation: 2, Revoked: true})
	s.EndCommit(now, s.BuildRequest(), nil)
	expectStep(t, s, now, DeliverBatch)
}
