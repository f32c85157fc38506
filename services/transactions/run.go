package transactions

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// tick is the interval of all background work.
	tick = time.Second
	// takeOverAfter is how long the leader leaves a publication to a broker that seems healthy.
	takeOverAfter = 30 * time.Second
	// Idle records are expired every expireEvery, in commands of maxExpired.
	expireEvery, maxExpired = time.Minute, 1000
	commandTimeout          = 5 * time.Second
)

// phase is one state of one transaction.
type phase struct {
	id     string
	serial uint64
	state  transaction.State
}

// watch is what the leader of the staging topic's shard remembers between ticks.
type watch struct {
	// ages counts only the time in which this broker has led the shard. A timeout can lose the
	// records of a sink, so an outage must not cause it.
	ages map[phase]time.Duration
	// started is when this broker began to serve.
	started storage.Time
	// expiredAt is when idle records were last expired.
	expiredAt time.Time
	trimmer   trimmer
}

// Run does the background work until ctx is done, and then stops the publishers. It does nothing
// before the first transaction of the cluster.
func (s *Service) Run(ctx context.Context) {
	defer s.work.Stop()
	// The trimmer's state outlives a restart of the loop, because a trim can still be running.
	w := &watch{started: now()}
	jobs.Run(ctx, "transaction-timeouts", func(ctx context.Context) { s.watchLoop(ctx, w) })
}

// startTask runs a task of a job in the background. It returns false once the service has stopped.
func (s *Service) startTask(job string, task func(context.Context)) bool {
	return s.work.Start(func(ctx context.Context) {
		ctx = jobs.WithName(s.deps.Supervisor.Attach(ctx), job)
		jobs.Guard(ctx, func() { task(ctx) })
	})
}

func (s *Service) watchLoop(ctx context.Context, w *watch) {
	for last := time.Now(); pause.For(ctx, tick) == nil; {
		elapsed := min(time.Since(last), 2*tick) // the process may have been paused
		last = time.Now()
		if staging, ok := s.cp.CachedTopic(transaction.StagingTopic); ok {
			s.visit(ctx, staging, w, elapsed)
		}
	}
}

func (s *Service) leads(staging *metadata.Topic) bool {
	leader, known := s.cp.CoordinatorOf(staging.UID)
	return known && leader == s.cfg.Self && s.cp.CheckContact(staging.Name) == nil
}

// visit does the work of one tick. Every broker resumes its own publications. The leader of the
// staging topic's shard also takes over publications, aborts overdue transactions, trims the
// staging topic and expires idle IDs.
//
// The cached table and the leadership can be stale. That is safe, because the shard checks each
// command against its current state, and a publication can be repeated.
func (s *Service) visit(ctx context.Context, staging *metadata.Topic, w *watch, elapsed time.Duration) {
	table, leads, before := s.cp.CachedTransactions(), s.leads(staging), w.ages
	w.ages = map[phase]time.Duration{}
	jobs.Guard(ctx, func() { s.stuckNative.Store(findStuckNative(staging, table)) })
	var overdue []*transaction.Record
	for r := range table.Unfinished("") {
		key, age := phase{r.ID, r.Serial, r.State}, time.Duration(0)
		if previousAge, seen := before[key]; seen {
			age = previousAge + elapsed
		}
		if leads {
			w.ages[key] = age
		}
		switch {
		case r.State == transaction.Open && leads && age > time.Duration(r.TimeoutMS)*time.Millisecond:
			overdue = append(overdue, r)
		case r.State == transaction.Open:
		// It is within its timeout, or that is for the leader to decide.
		case r.Publisher == s.cfg.Self, leads && (age > takeOverAfter || s.deps.Impaired(r.Publisher)):
			// It is committed. The previous publisher may still be running, but both cut the same
			// rounds with the same sequences, so the ranges drop the duplicates (INV-X2).
			s.startPublisher(r)
		}
	}
	if !leads {
		return
	}
	// The trim runs in the background, so that a blocked staging partition does not delay the
	// timeouts.
	if s.trimming.CompareAndSwap(false, true) {
		s.startTask("transaction-trim", func(ctx context.Context) {
			defer s.trimming.Store(false)
			jobs.Try(ctx, jobs.Subject{}, func() { s.trim(ctx, staging, table, &w.trimmer) })
		})
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	for i := 0; i < len(overdue) && ctx.Err() == nil; i++ {
		jobs.Try(ctx, jobs.Subject{Name: overdue[i].ID}, func() { s.timeOut(ctx, overdue[i]) })
	}
	// An expired ID no longer deduplicates retries, so a broker with a wrong clock must not expire
	// any.
	if time.Since(w.expiredAt) > expireEvery && s.deps.ClockFault() == "" {
		expired := table.ListExpired(now(), w.started, maxExpired)
		// After an error or a full command, the next tick continues.
		if len(expired) == 0 || (s.cp.ExpireTransactions(ctx, expired) == nil && len(expired) < maxExpired) {
			w.expiredAt = time.Now()
		}
	}
}

func (s *Service) timeOut(ctx context.Context, r *transaction.Record) {
	switch _, err := s.Coordinator.Abort(ctx, r.ID, r.Serial, transaction.TimedOut); {
	case err == nil:
		s.deps.Logger.WarnContext(ctx, "aborted a transaction that was open for longer than its timeout",
			"transaction", r.ID, "timeout", time.Duration(r.TimeoutMS)*time.Millisecond)
	case !errors.Is(err, transaction.ErrState):
		s.warn(ctx, "failed to abort a transaction after its timeout; will retry", err)
	}
}

func (s *Service) warn(ctx context.Context, message string, err error) {
	if err != nil && ctx.Err() == nil && s.warnings.Allow(message) {
		s.deps.Logger.WarnContext(ctx, message, "error", err)
	}
}
