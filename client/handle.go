package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// DeadLetterPrefix starts the keys of the headers that describe a dead letter: "topic", "group" and
// "id" name its source, "attempts" is a decimal number, and "error" is the last error's text.
const DeadLetterPrefix = "malachi-dead-letter-"

// maxErrorBytes limits the error header of a dead letter.
const maxErrorBytes = 1024

// errCrashed is the error of a record whose attempts all ended with the loss of its member.
var errCrashed = errors.New(
	"the process ended while it handled this record, or sent no heartbeat within the session timeout")

// HandleConfig configures Member.Handle. The zero value is valid.
type HandleConfig struct {
	// MaxAttempts is how often a record is tried. The default is 3.
	MaxAttempts int
	// MinBackoff and MaxBackoff bound the jittered exponential backoff between attempts. The
	// defaults are 100 ms and 10 s.
	MinBackoff, MaxBackoff time.Duration
	// DeadLetterTopic is an existing topic for the records whose attempts have all failed. Without
	// it, such a record ends Handle.
	DeadLetterTopic string
	// Concurrency is how many records are handled at a time: up to 1,024, default 1. Above 1, the
	// records of a key keep their order, and those without a key have none. The member commits
	// below its oldest unfinished record, and gets at most 10,000 records ahead of it. A record
	// that waits for its retry delays only its key. If most records fail, as in an
	// outage, each also keeps its handler. A rebalance delays only the ranges that move.
	// Concurrency cannot be combined with BeforeCommit.
	Concurrency int
}

// Handle joins the group and calls handler for each record, until Stop is called,
// ctx ends, or the end of GroupConfig.ExitAtEnd is reached. It then leaves the
// group, so that the end of the process is not counted as a crash.
//
// If the handler returns an error or panics, the record is retried before any
// later one of its key. After the last attempt, Handle stores the record
// in the dead-letter topic and continues. If there is none, or
// that write fails, it returns an error and leaves the record uncommitted.
//
// With a dead-letter topic, an attempt that ends the process or exceeds WorkTimeout counts too,
// once the group has traced the crashes to the record.
func (m *Member) Handle(ctx context.Context, cfg HandleConfig, handler func(context.Context, Record) error) error {
	cfg.MaxAttempts = cmp.Or(cfg.MaxAttempts, 3)
	cfg.MinBackoff = cmp.Or(cfg.MinBackoff, min(100*time.Millisecond, cmp.Or(cfg.MaxBackoff, time.Hour)))
	cfg.MaxBackoff = cmp.Or(cfg.MaxBackoff, max(10*time.Second, cfg.MinBackoff))
	switch {
	case cfg.MaxAttempts < 0 || cfg.MinBackoff < 0 || cfg.MaxBackoff < cfg.MinBackoff:
		return fmt.Errorf("group %s: want a positive MaxAttempts, and 0 < MinBackoff <= MaxBackoff: %w",
			m.group, ErrInvalid)
	case cfg.Concurrency < 0 || cfg.Concurrency > maxConcurrency:
		return fmt.Errorf("group %s: Concurrency is %d, want 1 to %d: %w",
			m.group, cfg.Concurrency, maxConcurrency, ErrInvalid)
	case cfg.Concurrency > 1 && m.cfg.BeforeCommit != nil:
		return fmt.Errorf("group %s: concurrent handlers must wait for their own output, so remove BeforeCommit: %w",
			m.group, ErrInvalid)
	case m.cfg.Commit != CommitAuto:
		return fmt.Errorf("group %s: Handle commits by itself, so use CommitAuto: %w", m.group, ErrInvalid)
	case cfg.DeadLetterTopic == m.reader.topic:
		return fmt.Errorf("group %s: use another topic than its own for dead letters: %w", m.group, ErrInvalid)
	case cfg.DeadLetterTopic != "":
		if _, err := m.client.topicFor(ctx, cfg.DeadLetterTopic); err != nil {
			return fmt.Errorf("dead-letter topic %s: %w", cfg.DeadLetterTopic, err)
		}
	}
	m.reader.cfg.IDs = true
	h := handling{Member: m, limits: cfg, handler: handler, succeeded: map[storage.Slice]string{}}
	h.loop = &groupLoop{Member: m, process: h.processItem, concurrency: cfg.Concurrency}
	m.concurrent = cfg.Concurrency > 1
	defer func() { m.concurrent = false }()
	err := h.loop.run(ctx)
	return errors.Join(err, m.Leave(context.WithoutCancel(ctx)))
}

// handling is one call of Handle.
type handling struct {
	*Member
	loop    *groupLoop
	limits  HandleConfig
	handler func(context.Context, Record) error
	// succeeded has the ID of each range's last record whose handling is complete. A crash that the
	// group counts against such a record was an eviction.
	succeeded map[storage.Slice]string
}

// processItem finishes an item only if the handler has succeeded, or its dead letter is stored.
func (h *handling) processItem(ctx context.Context, m *membership, p *pageReader) (member.Outcome, error) {
	if p.err != nil {
		return member.Failed, p.err
	}
	if err := h.processRecord(ctx, m, p.header.Slice, p.record); err != nil {
		return member.Failed, dropIfLost(queryState(m, (*member.State).Lost), err)
	}
	return member.Finished, nil
}

// dropIfLost returns nil if the member rejoins, so that the failed record is redelivered.
func dropIfLost(lost, err error) error {
	if lost != nil && !errors.Is(err, ErrRecordFailed) {
		return nil
	}
	return err
}

func (h *handling) processRecord(ctx context.Context, m *membership, from storage.Slice, r Record) error {
	m.updateState(func(s *member.State) { s.SetWorking(m.readClock(), false) })
	precaution := member.Proceed
	if h.limits.DeadLetterTopic != "" {
		precaution = queryState(m, func(s *member.State) member.Precaution {
			return s.NextPrecaution(storage.Time(r.AppendTime.UnixNano()), m.readClock())
		})
	}
	// A precaution commits the earlier records, and a crash is traced only to one that runs alone.
	workers := h.loop.workers
	if workers != nil && precaution != member.Proceed {
		if !workers.awaitWhile((*member.State).IsBusy) {
			return errLoopDone // the loop returns the failure
		}
		if !queryState(m, (*member.State).CanRunAlone) {
			precaution = member.Checkpoint
		}
	}
	crashes, err := h.takePrecaution(ctx, m, precaution)
	if err != nil || (crashes > 0 && h.succeeded[from] == r.ID) {
		return err
	}
	a := &attempts{
		record: r, made: crashes, failure: errCrashed,
		backoff: pause.Backoff{First: h.limits.MinBackoff, Max: h.limits.MaxBackoff},
	}
	if crashes > 0 && h.cfg.WorkTimeout > 0 {
		a.failure = fmt.Errorf("%w, or exceeded the work timeout", errCrashed)
	}
	if workers != nil && precaution != member.Announce {
		h.addTask(ctx, m, a)
		return nil
	}
	err = h.retryInPlace(ctx, m, a)
	// With BeforeCommit, an eviction discards the handler's buffered output.
	if err == nil && a.failure == nil && h.cfg.BeforeCommit == nil {
		h.succeeded[from] = r.ID
	}
	return err
}

// attempts is the state of a record between its attempts.
type attempts struct {
	record  Record
	made    int   // including crashes
	failure error // of the last one
	backoff pause.Backoff
}

// addTask hands the delivered record to the workers.
func (h *handling) addTask(ctx context.Context, m *membership, a *attempts) {
	task := &member.Task{Key: a.record.Key, Bytes: len(a.record.Key) + len(a.record.Value)}
	for _, header := range a.record.Headers {
		task.Bytes += len(header.Key) + len(header.Value)
	}
	task.Job = job(func() (time.Duration, error) {
		return h.tryRecord(ctx, m, a, func(f func()) { m.runTask(task, f) })
	})
	h.loop.workers.updateTasks(func(s *member.State) { s.Detach(task) })
}

// retryInPlace makes all remaining attempts on the loop's goroutine.
func (h *handling) retryInPlace(ctx context.Context, m *membership, a *attempts) error {
	for {
		backoff, err := h.tryRecord(ctx, m, a, m.runWork)
		if backoff == 0 {
			return err
		}
		if err := h.sleep(ctx, backoff); err != nil {
			return err
		}
	}
}

// tryRecord makes the next attempt within runWork, and returns the backoff before another. Without
// a backoff or an error, the handler has succeeded or the dead letter is stored. It is safe for
// concurrent use.
func (h *handling) tryRecord(
	ctx context.Context, m *membership, a *attempts, runWork func(func()),
) (time.Duration, error) {
	if a.made < h.limits.MaxAttempts {
		// The record may have waited for its key, or for a backoff.
		if err := cmp.Or(context.Cause(ctx), m.confirmLease(ctx)); err != nil {
			return 0, err
		}
		runWork(func() { a.failure = h.callHandler(ctx, a.record) })
		a.made++
	}
	switch {
	case ctx.Err() != nil: // the cancellation may have interrupted the handler
		return 0, context.Cause(ctx)
	case a.failure == nil:
		return 0, nil
	case a.made < h.limits.MaxAttempts && isClosed(h.stopped):
		return 0, errLoopDone
	case a.made < h.limits.MaxAttempts:
		return max(a.backoff.Next(), time.Nanosecond), nil
	}
	if err := m.confirmLease(ctx); err != nil {
		return 0, err
	}
	if h.limits.DeadLetterTopic == "" {
		return 0, fmt.Errorf("record %s failed %d times: %w", a.record.ID, a.made, a.failure)
	}
	return 0, h.storeDeadLetter(ctx, a.record, a.made, a.failure)
}

// takePrecaution lets the group trace a crash to the delivered record, and returns the number of
// crashes that it has caused so far.
func (h *handling) takePrecaution(ctx context.Context, m *membership, p member.Precaution) (crashes int, err error) {
	build := (*member.State).BuildRequest
	switch p {
	case member.Proceed:
		return 0, nil
	case member.Announce:
		build = (*member.State).BuildAttempt
	case member.Checkpoint:
	}
	for {
		m.runWork(func() { err = h.flushIfOwner(ctx, m) })
		if err == nil {
			break
		}
		if errors.Is(err, ErrRecordFailed) || queryState(m, (*member.State).Lost) != nil {
			return 0, err
		}
		h.client.warnings.failedFlushes.add(1, "topic", m.topic, "group", m.group, "error", err)
		if err := h.sleep(ctx, time.Second); err != nil {
			return 0, err
		}
	}
	if crashes, err = m.commitRequest(ctx, queryState(m, build)); err != nil {
		return 0, err
	}
	return crashes, m.confirmLease(ctx)
}

// callHandler makes one attempt, and turns a panic into an error.
func (h *handling) callHandler(ctx context.Context, r Record) (err error) {
	if tracer := h.client.cfg.Tracer; tracer != nil {
		var end func(error)
		ctx, end = tracer.StartProcess(ctx, h.reader.topic, h.group, r)
		defer func() { end(err) }()
	}
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
		}
	}()
	return h.handler(ctx, r)
}

func (h *handling) storeDeadLetter(ctx context.Context, r Record, attempts int, failure error) error {
	fields := describeDeadLetter(h.reader.topic, h.group, r.ID, attempts, failure)
	letter, described := withDeadLetterHeaders(r, fields)
	var logged []any
	for _, field := range fields {
		logged = append(logged, field[0], field[1])
	}
	if err := h.client.Produce(ctx, h.limits.DeadLetterTopic, letter); err != nil {
		return fmt.Errorf("store record %s in the dead-letter topic %s: %w", r.ID, h.limits.DeadLetterTopic, err)
	}
	if described {
		h.client.warnings.deadLetters.add(1, logged...)
	} else {
		h.client.warn("a dead letter had no room for its headers, and was stored without them", logged...)
	}
	return nil
}

// describeDeadLetter returns the headers of a dead letter, without their prefix.
func describeDeadLetter(topic, group, id string, attempts int, failure error) [][2]string {
	text := strings.ToValidUTF8(failure.Error(), "\uFFFD")
	text = strings.ToValidUTF8(text[:min(len(text), maxErrorBytes)], "")
	return [][2]string{
		{"topic", topic}, {"group", group}, {"id", id}, {"attempts", strconv.Itoa(attempts)}, {"error", text},
	}
}

// withDeadLetterHeaders is withHeaders, and drops the headers of an earlier failure.
func withDeadLetterHeaders(r Record, fields [][2]string) (Record, bool) {
	var headers []Header
	for _, field := range fields {
		headers = append(headers, Header{Key: DeadLetterPrefix + field[0], Value: []byte(field[1])})
	}
	r.Headers = slices.DeleteFunc(slices.Clone(r.Headers), func(h Header) bool {
		return strings.HasPrefix(h.Key, DeadLetterPrefix)
	})
	return withHeaders(r, headers)
}
