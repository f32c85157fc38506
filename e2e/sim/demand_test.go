package sim

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The steps of this file cause automatic changes, which the model must not notice. What they start
// continues during later steps. They need the limit split-after-seconds, because the default timers
// would take too long. e2e/sim/scale has those, and checks when each change happens.

const (
	// demandRounds is how often a step writes or waits before it gives up.
	demandRounds = 40
	demandPause  = 500 * time.Millisecond

	lacksTimers, noChange = "split_after is too long", "the cluster has changed nothing"
)

// mayResize reports whether a step can let a topic split and merge. The policy default is left
// alone, because the exercises inherit from it and need exact numbers of ranges.
func mayResize(t *model.Topic) bool { return isElastic(t) && t.Policy != "default" }

// repeatUntil calls round with pauses, until done is true. It returns the reason to skip a step.
func (r *run) repeatUntil(round func(), done func() bool) string {
	for range demandRounds {
		round()
		r.world.Sleep(demandPause)
		if done() {
			return ""
		}
	}
	return noChange
}

// surge writes to a topic until it splits. The topic merges again whenever it is quiet.
func (r *run) surge(s step) string {
	t := r.pickTopic(s[1], mayResize)
	switch {
	case r.limits["split-after-seconds"] == 0:
		return lacksTimers
	case t == nil:
		return "no elastic topic has a policy of its own"
	}
	settings := &v1.PolicySettings{
		SplitRecordsPerSecond: &v1.MaxCount{Bound: &v1.MaxCount_Max{Max: 3}}, MaxRanges: new(int32(6)),
		MergeAfter: parseAge(s[2]),
	}
	call(r, r.admin.UpdatePolicy, &v1.UpdatePolicyRequest{Name: t.Policy, Settings: settings})
	before := r.describe(t).Topic.ActiveRanges
	return r.repeatUntil(
		func() { r.send(t, r.newRecords(t, "k0", len(keys), model.Native)...) },
		func() bool { return r.describe(t).Topic.ActiveRanges > before },
	)
}

// lull waits until a topic that has split merges. A group that has not read it prevents that.
func (r *run) lull(s step) string {
	t := r.pickTopic(s[1], func(t *model.Topic) bool {
		return mayResize(t) && r.describe(t).Topic.GetLastAutomaticResize() != nil
	})
	if t == nil {
		return "no topic has split automatically"
	}
	before := r.describe(t).Topic.ActiveRanges
	return r.repeatUntil(func() { r.world.Sleep(demandPause) }, func() bool {
		return r.describe(t).Topic.ActiveRanges < before
	})
}

// skew writes to all topics until a segment is rolled early. Their ranges were placed while they
// were idle, so some broker is usually overloaded.
func (r *run) skew(step) string {
	if r.limits["split-after-seconds"] == 0 || r.limits["balance.roll-seconds"] == 0 {
		return lacksTimers
	}
	began := time.Now()
	isEarlyRoll := func(s *v1.Segment) bool { return s.SealReason == "balance" && s.SealTime.AsTime().After(began) }
	return r.repeatUntil(func() {
		for _, name := range topicNames {
			t := r.model.Topic(name)
			r.send(t, r.newRecords(t, "k0", len(keys), model.Native)...)
		}
	}, func() bool {
		return slices.ContainsFunc(topicNames, func(name string) bool {
			req := &v1.ListSegmentsRequest{Topic: name, Page: &v1.PageRequest{PageSize: 1000}}
			return slices.ContainsFunc(call(r, r.admin.ListSegments, req).GetSegments(), isEarlyRoll)
		})
	})
}
