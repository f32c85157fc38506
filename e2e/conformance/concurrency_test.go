package conformance

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"

	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// concurrent leaves room for other events within a browser's six connections to a job.
var concurrent = protocol.Job{MaxAttempts: 2, Concurrency: 3}

// As many keys fail as there are handlers, and more records follow them than the backlog holds. The
// bad records are too few to be an outage.
func backoffsDelayOnlyTheirKeys(t *trial) {
	const rounds, failing = 8, 3
	t.createTopic(1)
	t.write(numbered(0, rounds*keys))
	var healthy ledger
	patient := concurrent
	patient.BackoffMs = 3_600_000
	member := t.start("group", job{Job: patient, handle: func(r protocol.Record) protocol.Action {
		if n := numberOf(r); n == 1 || n == 8 || n == 15 {
			return protocol.Throw
		}
		healthy.add(r)
		if healthy.has(rounds * (keys - failing))() {
			return protocol.Stop
		}
		return ""
	}})
	member.mustSucceed()
	healthy.mustBeExact(t, rounds*(keys-failing))
	t.mustResumeAt(1)
}

// Two of four ranges move. Whichever range has the slow record, another one moves and one stays.
func rebalancesWaitOnlyForTheRangesThatMove(t *trial) {
	t.createTopic(4)
	t.write(numbered(0, 2*keys))
	var all, first, second ledger
	slow, finish := context.WithCancel(t.Context())
	defer finish()
	a := t.start("group", job{Job: concurrent, handle: func(r protocol.Record) protocol.Action {
		if numberOf(r) == 0 {
			<-slow.Done()
		}
		return cmp.Or(all.add(r), first.add(r))
	}})
	a.await("the other keys are processed", first.has(2*keys-2))
	b := t.start("group", job{Job: concurrent, handle: func(r protocol.Record) protocol.Action {
		return cmp.Or(all.add(r), second.add(r))
	}})
	b.await("it has a range", func() bool {
		g, _ := t.client.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: t.topic, Group: "g"})
		owners := map[string]bool{}
		for _, p := range g.GetPositions() {
			owners[p.GetMember()] = true
		}
		return len(owners) == 2
	})
	t.write(numbered(2*keys, keys))
	a.await("the first member continues", first.has(2*keys-1))
	b.await("the second member works", second.has(1))
	if !slices.Contains(t.uncommitted(), 0) {
		t.Error("the slow record is committed")
	}
	finish()
	a.await("everything is committed", func() bool { return len(t.uncommitted()) == 0 })
	all.mustBeExact(t, 3*keys)
}

// In a search, the second member's first record would run alone.
func oneCrashStartsNoSearch(t *trial) {
	t.createTopic(4)
	t.write(numbered(0, keys))
	restarting := concurrent
	restarting.Name, restarting.DeadLetterTopic = "worker", t.sibling("dead").topic
	for range 2 {
		var busy atomic.Int32
		t.start("group", job{Job: restarting, handle: func(protocol.Record) protocol.Action {
			busy.Add(1)
			<-t.Context().Done()
			return protocol.Cancel
		}}).await("all handlers are busy", func() bool { return int(busy.Load()) == restarting.Concurrency })
	}
}
