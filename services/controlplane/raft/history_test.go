package raft

import (
	"testing"
	"time"

	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// textLog is a log with two characters for each entry: its term, and its proposal or a dash.
type textLog struct {
	entries   string
	compacted uint64
}

func (l *textLog) GetRange() (first, last uint64) { return l.compacted + 1, uint64(len(l.entries) / 2) }

func (l *textLog) Term(index uint64) (uint64, error) { return uint64(l.entries[2*index-2] - '0'), nil }

func (l *textLog) Entries(index, _, _ uint64) ([]raftpb.Entry, error) {
	if index <= l.compacted {
		return nil, storage.ErrUnavailable
	}
	term, err := l.Term(index)
	return []raftpb.Entry{{Index: index, Term: term, Key: uint64(l.entries[2*index-1] - '-')}}, err
}

func TestLeaderFindsEveryConflictWithCommittedEntries(t *testing.T) {
	inv.Covers(t, "INV-N1")
	for name, c := range map[string]struct {
		replica, leader textLog
		want            verdict
	}{
		"an empty replica":         {textLog{"", 0}, textLog{"1a", 0}, verdictKept},
		"equal logs":               {textLog{"1a2-", 0}, textLog{"1a2-", 0}, verdictKept},
		"a lagging replica":        {textLog{"1a", 0}, textLog{"1a2-2b", 0}, verdictKept},
		"a compacted replica":      {textLog{"1a1b", 2}, textLog{"1a1b2-", 0}, verdictKept},
		"a compacted entry":        {textLog{"1a1b", 0}, textLog{"1a1b2-", 2}, verdictKept},
		"a later snapshot":         {textLog{"1a", 0}, textLog{"1a2-2b", 3}, verdictKept},
		"a shorter leader":         {textLog{"1a2-2b", 0}, textLog{"1a2-", 0}, verdictLost},
		"another term":             {textLog{"1a2-", 0}, textLog{"1a3-3c", 0}, verdictLost},
		"another proposal":         {textLog{"1a2-2b", 0}, textLog{"1a2-2c", 0}, verdictLost},
		"equal last elections":     {textLog{"1a1b3-", 0}, textLog{"1a2-3-", 0}, verdictLost},
		"a snapshot's other term":  {textLog{"1a1b", 2}, textLog{"1a2-", 0}, verdictLost},
		"a snapshot of lower term": {textLog{"1a3-", 0}, textLog{"1a2-2c", 3}, verdictLost},
	} {
		_, committed := c.replica.GetRange()
		ids, err := listLastEntries(&c.replica, committed)
		if got := judgeHistory(&c.leader, ids, func() error { return nil }); err != nil || got != c.want {
			t.Errorf("%s: %s, want %s: %v", name, got, c.want, err)
		}
	}
}

func TestOnlyAQuorumDeclaresAHistoryLost(t *testing.T) {
	inv.Covers(t, "INV-N1")
	current, replaced := textLog{"1a2-2b", 0}, textLog{"1a1c", 0}
	ids, err := listLastEntries(&current, 3)
	if err != nil {
		t.Fatal(err)
	}
	noQuorum := func() error { return storage.ErrUnavailable }
	if got := judgeHistory(&current, ids, noQuorum); got != verdictKept {
		t.Errorf("a new leader: %s", got)
	}
	if got := judgeHistory(&replaced, ids, noQuorum); got != verdictDisputed {
		t.Errorf("a replaced leader: %s", got)
	}
	if got := judgeHistory(&replaced, ids, func() error { replaced = current; return nil }); got != verdictKept {
		t.Errorf("a replaced leader that catches up: %s", got)
	}
	shown, applied := textLog{"1a1c", 0}, textLog{"1a1c", 0}
	if got := judgeHistory(
		&shown,
		ids,
		func() error { shown, applied = applied, current; return nil },
	); got != verdictKept {
		t.Errorf("a replaced leader whose log shows the entries late: %s", got)
	}
}

func TestDisputedLeaderGetsNoVoteForAWhile(t *testing.T) {
	const period = 3 * time.Second
	var state trust
	now, successor := time.Unix(1, 0), leadership{replica: 2}
	state.record(leadership{replica: 1}, verdictDisputed, now, period)
	if state.mayVoteFor(1, now) || !state.mayVoteFor(2, now) || !state.mayVoteFor(1, now.Add(period)) {
		t.Error("the dispute must exclude only that replica, and only for one period")
	}
	state.record(successor, verdictKept, now, period)
	if !state.admit(successor, now, period) || !state.mayVoteFor(1, now) {
		t.Error("the dispute outlasts the next leader's message")
	}
}

func TestReplicaFollowsNoLeaderUncheckedAfterSilence(t *testing.T) {
	inv.Covers(t, "INV-N1")
	const period = 3 * time.Second
	var state trust
	now, first, second := time.Unix(1, 0), leadership{1, 1, true}, leadership{2, 2, false}
	for _, step := range []struct {
		name    string
		silence time.Duration
		leader  leadership
		verdict verdict // of a comparison before the message
		admits  bool
	}{
		{"the start", 0, first, "", false},
		{"no decision", 0, first, verdictUndecided, false},
		{"a confirmation", 0, first, verdictKept, true},
		{"a heartbeat", period - 1, first, "", true},
		{"a failover", period - 1, second, "", true},
		{"the election of an absent replica", 0, leadership{1, 3, true}, "", false},
		{"a partition", period, second, "", false},
		{"an older version", 0, first, verdictUnasked, true},
		{"its next term", 0, leadership{1, 4, true}, "", true},
		{"its successor", 0, second, "", false},
		{"a loss", 0, first, verdictLost, false},
		{"a confirmation after the loss", 0, second, verdictKept, false},
	} {
		now = now.Add(step.silence)
		state.record(step.leader, step.verdict, now, period)
		if got := state.admit(step.leader, now, period); got != step.admits {
			t.Errorf("after %s, admit returns %v", step.name, got)
		}
	}
}
