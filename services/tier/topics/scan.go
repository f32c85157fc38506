package topics

import (
	"context"
	"iter"
	"reflect"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
)

// PollInterval is how often changed topics are scanned, which coalesces their changes.
const PollInterval = time.Second

// RoundInterval is how often the topics with retries or time-based actions are scanned.
const RoundInterval = 30 * time.Second

// Scanner visits the topics that are due for one job. See package workqueue.
type Scanner struct {
	*workqueue.Queue
	view *View
}

// NewScanner returns a scanner for which all topics are due. The caller must close it.
func (v *View) NewScanner() Scanner { return Scanner{workqueue.NewQueue(v.Watch(), RoundInterval), v} }

// TakeDue returns the topics that are due, and iterates over the active ones. All are due after a
// change of the policies, buckets, coordinators, live brokers or the trust in the clock.
func (s Scanner) TakeDue() (watch.Changes, iter.Seq[*metadata.Topic]) {
	changes := s.Take(s.view.countConditionChanges())
	return changes, workqueue.Topics(changes, s.view, s.view.All())
}

// conditions is what the jobs depend on besides the topics.
type conditions struct {
	cluster      any
	clockTrusted bool
	down, unfit  []storage.BrokerID
}

// conditionsCache lets the scanners of one broker share the conditions of each poll.
type conditionsCache struct {
	mu      sync.Mutex
	latest  *conditions
	changes uint64
	readAt  time.Time
}

// countConditionChanges returns how often any scanner has seen the conditions change. A scanner
// thus also notices a change that was undone during its last scan.
func (v *View) countConditionChanges() uint64 {
	c := &v.conditions
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.readAt) < PollInterval/2 {
		return c.changes
	}
	now := &conditions{cluster: workqueue.ReadConditions(v), clockTrusted: v.ClockFault() == ""}
	for _, b := range v.CachedState().Brokers {
		if v.IsDown(b.ID) {
			now.down = append(now.down, b.ID)
		} else if v.Unfit != nil && v.Unfit(b.ID) {
			now.unfit = append(now.unfit, b.ID)
		}
	}
	c.readAt = time.Now()
	if !reflect.DeepEqual(now, c.latest) {
		c.latest, c.changes = now, c.changes+1
	}
	return c.changes
}

// Visit does a job's work on a topic, and returns when the topic is due again if nothing changes:
// at a time, workqueue.Again or storage.Never.
type Visit func(context.Context, *metadata.Topic) storage.Time

// Run visits the due topics every PollInterval until ctx is done. also, if not nil, is called after
// each scan with the topics that were due, and on each wake with none.
func (s Scanner) Run(
	ctx context.Context, visit Visit, also func(context.Context, watch.Changes), wake <-chan struct{},
) {
	tick := time.NewTicker(PollInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-wake:
			also(ctx, watch.Changes{})
			continue
		case <-tick.C:
		}
		changes, topics := s.TakeDue()
		for t := range topics {
			next := workqueue.Again
			jobs.Try(ctx, jobs.Topic(t.UID), func() {
				if s.view.hasTimedPolicy(t) {
					s.Schedule(t.UID, workqueue.Again)
				}
				next = visit(ctx, t)
			})
			s.Schedule(t.UID, next)
			if ctx.Err() != nil {
				return
			}
		}
		if also != nil {
			also(ctx, changes)
		}
	}
}

// hasTimedPolicy reports whether time alone can change the limits that apply to a topic: when a
// hold ends, or the allowance for segments that an erasure sealed.
func (v *View) hasTimedPolicy(t *metadata.Topic) bool {
	return v.CachedState().KeepingOf(t, v.Now()).HoldEnd != 0 ||
		(len(t.Compaction.Erasures) > 0 && v.countSealedForErasures(t, v.Now()) > 0)
}

// ScanLoop runs a new Scanner.
func (v *View) ScanLoop(
	ctx context.Context, visit Visit, also func(context.Context, watch.Changes), wake <-chan struct{},
) {
	s := v.NewScanner()
	defer s.Close()
	s.Run(ctx, visit, also, wake)
}
