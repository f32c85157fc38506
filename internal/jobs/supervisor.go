package jobs

import (
	"context"
	"encoding/hex"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	// The delay after a task's panic doubles from firstRetry to lastRetry.
	firstRetry = time.Second
	lastRetry  = time.Minute
	// ReportFor is how long a panic is remembered. A retry that succeeds does not shorten it, so an
	// operator also learns of a panic that depends on timing.
	ReportFor = 15 * time.Minute
	// LogMessage starts the log line of a panic.
	LogMessage = "panic in a background job; will retry"
)

// Task is a job, or its work on one subject.
type Task struct {
	Job string
	Subject
}

// Interceptor lets a test inject panics. It is called in place of each loop, and before the work of
// each Try. It must call next or panic.
type Interceptor func(ctx context.Context, task Task, next func(context.Context))

// Config holds a supervisor's settings.
type Config struct {
	// ExitOnPanic makes every panic end the process, so that no test can overlook one.
	ExitOnPanic bool
}

// Deps holds a supervisor's collaborators.
type Deps struct {
	Logger    *slog.Logger
	Intercept Interceptor // optional
}

// Supervisor records the panics of one broker's jobs. It is safe for concurrent use.
type Supervisor struct {
	cfg  Config
	deps Deps
	logs pause.Limiter
	// hasFailures spares Try the lock while failures is empty.
	hasFailures atomic.Bool

	mu       sync.Mutex
	counts   map[string]uint64 // the panics of each job
	failures map[Task]failure
	prunedAt time.Time
}

// failure is the last panic of a task.
type failure struct {
	at    time.Time
	delay time.Duration
}

// NewSupervisor returns a supervisor without jobs.
func NewSupervisor(cfg Config, deps Deps) *Supervisor {
	if deps.Intercept == nil {
		deps.Intercept = func(ctx context.Context, _ Task, next func(context.Context)) { next(ctx) }
	}
	return &Supervisor{cfg: cfg, deps: deps, counts: map[string]uint64{}, failures: map[Task]failure{}}
}

// Attach returns a context whose jobs report to s.
func (s *Supervisor) Attach(ctx context.Context) context.Context {
	return context.WithValue(ctx, scopeKey{}, scope{supervisor: s})
}

// Guard is like the function Guard, for work that a request has started and need not wait for. A
// nil supervisor recovers nothing.
func (s *Supervisor) Guard(ctx context.Context, job string, work func()) bool {
	return Guard(WithName(s.Attach(ctx), job), work)
}

// register starts a job's count at zero, so that a monitoring system sees its first increase.
func (s *Supervisor) register(job string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, known := s.counts[job]; !known {
		s.counts[job] = 0
	}
}

// attempt calls work, and reports whether it has returned.
func (s *Supervisor) attempt(ctx context.Context, task Task, work func()) bool {
	caught := panics.Catch(work)
	if caught == nil {
		return true
	}
	if s.cfg.ExitOnPanic {
		panic(caught)
	}
	s.record(task)
	// One bug can affect thousands of topics, so each job logs one stack per interval.
	if suppressed, due := s.logs.Count(LogMessage, task.Job, lastRetry, time.Now()); due {
		log := s.deps.Logger.With("job", task.Job)
		if task.Topic != [16]byte{} {
			log = log.With("topic_uid", hex.EncodeToString(task.Topic[:]))
		}
		if task.Name != "" {
			log = log.With("subject", task.Name)
		}
		log.ErrorContext(ctx, LogMessage, "panic", caught.Value, "suppressed", suppressed, "stack", caught.Stack)
	}
	return false
}

func (s *Supervisor) record(task Task) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.prunedAt) > lastRetry {
		s.forgetOldFailures()
	}
	backoff := pause.Backoff{First: firstRetry, Max: lastRetry}
	s.failures[task] = failure{at: time.Now(), delay: backoff.After(s.failures[task].delay)}
	s.hasFailures.Store(true)
	s.counts[task.Job]++
}

// forgetOldFailures is called with mu held.
func (s *Supervisor) forgetOldFailures() {
	s.prunedAt = time.Now()
	maps.DeleteFunc(s.failures, func(_ Task, f failure) bool { return s.prunedAt.Sub(f.at) > ReportFor })
	s.hasFailures.Store(len(s.failures) > 0)
}

// findRetryTime returns the end of a task's backoff, or zero if it has not panicked recently.
func (s *Supervisor) findRetryTime(task Task) time.Time {
	if !s.hasFailures.Load() {
		return time.Time{}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	last := s.failures[task]
	return last.at.Add(last.delay)
}

// Report describes one job.
type Report struct {
	// Task has the subject of the latest panic.
	Task
	// Panics counts all panics since the broker started.
	Panics uint64
	// LastPanic is zero unless the job has panicked within ReportFor.
	LastPanic time.Time
}

// ListJobs returns a report for each job that has started or panicked, sorted by name.
func (s *Supervisor) ListJobs() []Report {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.forgetOldFailures()
	reports := map[string]Report{}
	for job, count := range s.counts {
		reports[job] = Report{Task: Task{Job: job}, Panics: count}
	}
	for task, last := range s.failures {
		if last.at.After(reports[task.Job].LastPanic) {
			reports[task.Job] = Report{Task: task, Panics: s.counts[task.Job], LastPanic: last.at}
		}
	}
	return slices.SortedFunc(maps.Values(reports), func(a, b Report) int { return strings.Compare(a.Job, b.Job) })
}
