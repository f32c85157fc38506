package client

import (
	"slices"
	"strconv"
	"strings"
)

// dropInvalid completes the records that a refusal lists, with the other records of their Produce
// calls. It reports whether it has left the rest in p, to be resent.
//
// The rest keeps its sequence, and so its place before the lane's later batches. A broker marks
// its refusal as unknown if an earlier attempt may be stored. A delayed attempt can still arrive,
// but it has the same sequence and all of the rest, so each range stores the rest once. The dropped
// records keep the unknown outcome of that attempt.
func (l *lane) dropInvalid(p *pendingBatch, refusal *Error) bool {
	if l.topic.client.cfg.FailWholeBatch || refusal.OutcomeUnknown {
		return false
	}
	fails := parseRuns(refusal.Metadata["invalid_records"], len(p.entries))
	failedCalls := map[*waiter]bool{}
	for i, e := range p.entries {
		if fails[i] && e.waiter != nil {
			failedCalls[e.waiter] = true
		}
	}
	for i, e := range p.entries {
		fails[i] = fails[i] || failedCalls[e.waiter]
	}
	if !slices.Contains(fails, true) || !slices.Contains(fails, false) {
		return false
	}
	dropped, kept := &partOutcome{}, &partOutcome{spared: true}
	err := l.rebuildForRetry(p, func(i int) *partOutcome {
		if fails[i] {
			return dropped
		}
		return kept
	})
	if err != nil { // every record still has the refusal
		return false
	}
	l.topic.completeEntries(dropped.done, dropped.cost, Result{Err: errPerRecord})
	return true
}

// parseRuns returns which of n indexes are in a list such as "0-3,7-7".
func parseRuns(list string, n int) []bool {
	listed := make([]bool, n)
	for run := range strings.SplitSeq(list, ",") {
		from, to, _ := strings.Cut(run, "-")
		first, firstErr := strconv.Atoi(from)
		last, lastErr := strconv.Atoi(to)
		if firstErr != nil || lastErr != nil {
			continue
		}
		for i := first; i <= min(last, n-1); i++ {
			listed[i] = true
		}
	}
	return listed
}
