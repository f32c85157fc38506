// Package writer keeps the tables of some topics up to date.
//
// It visits each table in turn: it reads the topic from the table's cursor, commits, and then does
// the erasures and the maintenance that are due. Only a few visits run at a time, and nothing is
// buffered between them, so the memory does not grow with the topics. Run owns every goroutine.
package writer

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	// concurrentVisits bounds the memory.
	concurrentVisits = 3
	// maxRetryDelay is the longest pause after a failure that can pass.
	maxRetryDelay = 30 * time.Second
	// repairDelay is the pause after a failure that needs a person.
	repairDelay = time.Minute
	// brokerPatience is how long a run that does not follow waits for the brokers.
	brokerPatience = 2 * time.Minute
)

// Config holds the settings of a Writer.
type Config struct {
	Topics flags.Patterns
	// Follow makes Run continue until its context ends. Otherwise it ends when each table has
	// reached the end of its topic, and has finished its erasures.
	Follow bool
	// Interval is the time between the commits of a table.
	Interval time.Duration
}

// Source is the cluster that has the topics.
type Source interface {
	ListTopics(ctx context.Context) ([]string, error)
	Consume(topic string, cfg client.ConsumeConfig) (Consumer, error)
	// NewDecoder returns a decoder that fails during an outage of the schema registry.
	NewDecoder(ctx context.Context, report *codec.Report) *codec.Decoder
	// MoveGroup sets the position of a consumer group, which it creates if necessary.
	MoveGroup(ctx context.Context, topic, group, cursor string) error
}

// Consumer is a client.Consumer, or a simulated one.
type Consumer interface {
	Records(ctx context.Context) iter.Seq2[client.Record, error]
	Cursor() string
}

// Deps are the collaborators of a Writer.
type Deps struct {
	Source  Source
	Catalog lake.Catalog
	// Say prints a line, and must be safe for concurrent use.
	Say func(format string, args ...any)
	// Explain adds advice to an error.
	Explain func(error) error
}

// Writer is for one call of Run. Its method Sum is safe for concurrent use.
type Writer struct {
	cfg  Config
	deps Deps
	run  string // identifies the process in a table's state

	read, committed, gaps, erased, misfits atomic.Int64
	// turn is the lake.Table.Turn of all tables.
	turn chan struct{}

	mu     sync.Mutex
	tables map[string]*entry // by topic; only Run changes the map

	// Owned by Run.
	listAt      time.Time
	listFailure string
}

// entry is what the writer remembers of a table. It belongs to the visit while one runs.
type entry struct {
	topic string
	table *lake.Table
	// status is guarded by Writer.mu.
	status status

	isVisited, isFinished bool
	isDeleted             bool // the topic was listed and is gone, but the table may have erasures
	isMissing             bool // the topic is gone, even if it was named
	dueAt                 time.Time
	backoff               pause.Backoff
	failure               error     // of the last visit
	failingSince          time.Time // or zero
	visits
}

// New starts nothing.
func New(cfg Config, deps Deps) *Writer {
	return &Writer{
		cfg: cfg, deps: deps, run: rand.Text()[:10], turn: make(chan struct{}, 1), tables: map[string]*entry{},
	}
}

// Run returns the failures of the tables that it has given up. It returns after its last commits
// when ctx ends.
func (w *Writer) Run(ctx context.Context) error {
	ended, running := make(chan *entry), 0
	for {
		if err := w.listTopics(ctx); err != nil && running == 0 {
			return err
		}
		for ; running < concurrentVisits && ctx.Err() == nil; running++ {
			e := w.findNext()
			if e == nil || time.Until(e.dueAt) > 0 {
				break
			}
			e.isVisited = true
			go func() {
				w.attend(ctx, e)
				ended <- e
			}()
		}
		if running == 0 && (ctx.Err() != nil || w.hasEnded()) {
			return w.joinFailures()
		}
		if e := w.await(ctx, ended, running); e != nil {
			e.isVisited = false
			running--
			w.forgetIfDeleted(e)
		}
	}
}

// await returns an entry whose visit has ended, or nil if there may be something to start.
func (w *Writer) await(ctx context.Context, ended <-chan *entry, running int) *entry {
	if ctx.Err() != nil && running > 0 {
		return <-ended
	}
	wait := repairDelay
	if w.cfg.Follow && w.hasWildcards() {
		wait = time.Until(w.listAt)
	}
	if e := w.findNext(); e != nil && running < concurrentVisits {
		wait = min(wait, time.Until(e.dueAt))
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case e := <-ended:
		return e
	case <-timer.C:
	case <-ctx.Done():
	}
	return nil
}

// findNext returns the waiting entry that is due first, or nil.
func (w *Writer) findNext() (next *entry) {
	for _, e := range w.tables {
		if !e.isVisited && !e.isFinished && (next == nil || e.dueAt.Before(next.dueAt)) {
			next = e
		}
	}
	return next
}

// hasEnded needs no visit to be running. A follower ends only if none of its topics can work, and
// no other can appear.
func (w *Writer) hasEnded() bool {
	for _, e := range w.tables {
		if !e.isFinished && !w.canEndFollower(e.failure) {
			return false
		}
	}
	return !w.cfg.Follow || !w.hasWildcards()
}

// canEndFollower reports whether a follower ends if all its tables have such a failure. A catalog's
// conflict can pass, for example once the catalog has purged a dropped table. A branch holds back
// only a rewrite.
func (w *Writer) canEndFollower(err error) bool {
	canPass := errors.Is(err, lake.ErrCatalogConflict) || errors.Is(err, lake.ErrBranchNeedsColumn)
	return w.cfg.Follow && !w.hasWildcards() && needsRepair(err) && !canPass
}

func (w *Writer) joinFailures() error {
	var all []error
	for _, topic := range slices.Sorted(maps.Keys(w.tables)) {
		if e := w.tables[topic]; e.failure != nil && (e.isFinished || needsRepair(e.failure)) {
			all = append(all, fmt.Errorf("topic %s: %w", topic, w.deps.Explain(e.failure)))
		}
	}
	return errors.Join(all...)
}

// isBrokerOutage reports whether the cluster can recover from an error by itself.
func isBrokerOutage(err error) bool {
	e, isCall := errors.AsType[*client.Error](err)
	return isCall && (e.Temporary() || exit.Code(e) == exit.Unavailable)
}

func needsRepair(err error) bool {
	return err != nil && !errors.Is(err, lake.ErrChanged) && !lake.IsOutage(err) && !isBrokerOutage(err)
}

// attend visits a table, and decides when to do so again.
func (w *Writer) attend(ctx context.Context, e *entry) {
	began := time.Now()
	// One topic's records must not stop the other tables.
	hasMore, err := panics.AsError(func() (bool, error) { return w.visit(ctx, e) })()
	if ctx.Err() != nil {
		return
	}
	isContended := errors.Is(err, lake.ErrChanged)
	w.mu.Lock()
	e.status.hasFailed = err != nil && !isContended
	w.mu.Unlock()
	if err == nil {
		if e.failure != nil && !errors.Is(e.failure, lake.ErrChanged) {
			w.deps.Say("topic %s: its table is being updated again", e.topic)
		}
		e.failure, e.failingSince, e.backoff = nil, time.Time{}, newBackoff()
		e.dueAt, e.isFinished = began.Add(w.cfg.Interval), !w.cfg.Follow && !hasMore
		if hasMore {
			e.dueAt = time.Now() // after the other tables that are due
		}
		return
	}
	if e.failingSince.IsZero() {
		e.failingSince = time.Now()
	}
	e.dueAt = time.Now().Add(e.backoff.Next())
	if needsRepair(err) {
		e.dueAt = time.Now().Add(repairDelay)
	}
	isOutOfPatience := isBrokerOutage(err) && time.Since(e.failingSince) > brokerPatience
	e.isFinished = !w.cfg.Follow && (needsRepair(err) || isOutOfPatience)
	e.failure = err
	if !isContended && !e.isFinished && e.reminder.isDue(exit.Code(err)) {
		w.reportFailure(e)
	}
}

// reportFailure announces a retry only if the failure cannot end the run. The only topic of a run
// that ends needs no line, because Run returns its failure.
func (w *Writer) reportFailure(e *entry) {
	text := exit.Message(w.deps.Explain(e.failure))
	switch {
	case !w.canEndFollower(e.failure):
		w.deps.Say("topic %s: %s; retrying", e.topic, text)
	case len(w.cfg.Topics.ListLiterals()) > 1:
		w.deps.Say("topic %s: %s", e.topic, text)
	}
}

func newBackoff() pause.Backoff { return pause.Backoff{First: time.Second / 4, Max: maxRetryDelay} }
