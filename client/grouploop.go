package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// errLoopDone ends a groupLoop that has nothing more to yield.
var errLoopDone = errors.New("the loop is done")

// A concurrent member reads small pages, so that the shares of its ranges follow its handlers'
// progress. It reads larger ones while its handlers are faster than the polls.
const sharedPageRecords, starvedPageRecords = 500, 4000

// groupLoop is one call of Records, Batches, Handle or Process. It performs the steps that the
// state machine chooses, on the application's goroutine.
type groupLoop struct {
	*Member
	// process hands the page's current item to the application. An error ends the loop.
	process func(context.Context, *membership, *pageReader) (member.Outcome, error)
	// Batches and Process set these instead. An error of either function ends the loop.
	processBatch func(context.Context, *membership, []Record) (member.Outcome, error)
	reportDamage func(error) error
	limits       member.BatchLimits
	gathered     []Record
	// Handle sets concurrency. Above 1, the loop has workers.
	concurrency int
	workers     *workers
	interrupt   func() // ends the loop's own calls
	starved     bool   // the workers have had to wait for a page of a backlog

	background sync.WaitGroup
	page       *pageReader
	polls      readAhead[pollResult]
	polled     <-chan struct{} // closed when the requested page has arrived
	moving     atomic.Bool     // see maybeMove
	idlePolls  int             // consecutive polls that did not move the cursor
}

type pollResult struct {
	req  member.Request
	resp *malachiv1.PollResponse
	err  error
}

// run returns the error that the application has yet to receive.
func (l *groupLoop) run(ctx context.Context) error {
	defer l.background.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer l.client.onClose(func() { cancel(ErrClosed) })()
	defer cancel(nil)
	l.polls.quick = l.client.quickResponse()
	defer l.polls.drop()
	l.dropped = false
	// Stop interrupts the loop's own calls, but no handler.
	calls, cancelCalls := context.WithCancelCause(ctx)
	defer cancelCalls(nil)
	l.background.Go(func() { cancelCalls(l.sleep(calls, math.MaxInt64)) })
	l.interrupt = func() { cancelCalls(errLoopDone) }
	l.resumeMembership()
	l.background.Go(func() {
		for pause.For(ctx, min(l.cfg.Session/12, 250*time.Millisecond)) == nil {
			l.current.Load().maintainSession(ctx)
		}
	})
	err := l.prepareReading(calls)
	for err == nil && !isClosed(l.stopped) {
		if err = context.Cause(calls); err == nil {
			err = l.performStep(ctx, calls, l.current.Load())
		}
	}
	// Heartbeats continue meanwhile.
	failure := l.workers.close()
	if err == nil || errors.Is(err, errLoopDone) {
		err = failure
	}
	if errors.Is(err, errLoopDone) {
		return nil
	}
	return err
}

// resumeMembership prepares the current membership for this loop.
func (l *groupLoop) resumeMembership() {
	m := l.current.Load()
	m.updateState(func(s *member.State) { s.Resume(l.concurrency) })
	if l.concurrency > 1 {
		l.workers = newWorkers(m, l.interrupt)
	}
}

// sleep waits for d. After Stop it returns errLoopDone.
func (m *Member) sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-m.stopped:
		return errLoopDone
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// prepareReading resolves the start and the end of the iteration.
func (l *groupLoop) prepareReading(ctx context.Context) error {
	if l.cfg.Until == (Start{}) { // an iteration that was left early still has its end
		l.reader.end = ""
	}
	if err := l.reader.findEnd(ctx); err != nil {
		return err
	}
	if err := l.client.discoverBrokers(ctx, l.reader.topic); err != nil || l.reader.cursor == "" {
		return err
	}
	// A join takes no cursor, so a reset creates the group. If it is refused,
	// another member has created the group first.
	err := l.client.retry(ctx, "create group", l.client.cfg.RequestTimeout, func(ctx context.Context, _ *server) error {
		_, err := l.describeGroup(ctx)
		if hasReason(err, malachiv1.Reason_GROUP_NOT_FOUND) {
			_, err = l.client.ResetGroup(ctx, l.reader.topic, l.group, GroupReset{To: l.cfg.From})
		}
		return err
	})
	if err != nil && !hasReason(err, malachiv1.Reason_GROUP_HAS_MEMBERS) {
		return err
	}
	l.reader.cursor = ""
	return nil
}

// performStep performs the one step that the state machine asks for. The machine decides when to
// flush and commit. The application's handlers get appCtx, and the loop's own calls use ctx, which
// Stop cancels.
func (l *groupLoop) performStep(appCtx, ctx context.Context, m *membership) error {
	var err error
	var step member.Step
	m.updateState(func(s *member.State) {
		step = s.Next(m.readClock())
		l.workers.startTasksLocked(s)
	})
	switch step {
	case member.Deliver:
		return l.deliverItem(appCtx, m)
	case member.DeliverBatch:
		return l.deliverBatch(appCtx, m)
	case member.Poll:
		l.startPoll(ctx, m)
	case member.Wait:
		err = l.awaitPage(ctx, m)
	case member.AwaitTasks:
		l.workers.awaitChange(ctx, m.readWaitLimit())
	case member.Release:
		// After a failure, the state machine releases the ranges with a poll.
		_, _ = m.commitRequest(ctx, queryState(m, (*member.State).BuildRelease))
	case member.Flush:
		// A record that has failed is lost output, so the loop must end before its input is
		// committed. After any other error, the flush is retried.
		if err = l.flushOutput(m); errors.Is(err, ErrRecordFailed) {
			return err
		} else if err != nil {
			l.client.warnings.failedFlushes.add(1, "topic", m.topic, "group", m.group, "error", err)
		}
		err = keepIfLast(m, err)
	case member.Commit:
		err = keepIfLast(m, m.sendCommit(ctx))
	case member.Heartbeat:
		err = m.sendHeartbeat(ctx)
	case member.Rewind:
		l.rewindPosition(m)
	case member.Abandon:
		l.polls.drop()
		l.abandonUncommitted(ctx, m)
	case member.Rejoin:
		l.polls.drop()
		// The next membership gets the uncommitted records again. The workers must finish first, or
		// a record could be processed twice at the same time.
		if err := l.workers.close(); err != nil {
			return err
		}
		return l.rejoinGroup(ctx, m)
	case member.Stop:
		if !queryState(m, (*member.State).ConfirmEnd) {
			return nil
		}
		l.reader.end = "" // the next iteration has an end of its own
		return errLoopDone
	}
	// If the membership is lost, the next step decides whether to rejoin or to fail.
	if queryState(m, (*member.State).Lost) != nil {
		return nil
	}
	return err
}

// keepIfLast drops the error of a step that will be retried.
func keepIfLast(m *membership, err error) error {
	if queryState(m, (*member.State).AtEnd) {
		return err
	}
	return nil
}

func (l *groupLoop) deliverItem(ctx context.Context, m *membership) error {
	p := l.page
	if !p.readItem() {
		m.updateState((*member.State).FinishPage)
		return nil
	}
	item := member.Item{Slice: p.header.Slice, End: p.end}
	if l.processBatch != nil {
		return l.gatherItem(ctx, m, item)
	}
	return l.runDelivery(m, item, func() (member.Outcome, error) { return l.process(ctx, m, p) })
}

// gatherItem adds the page's current item to the batch. A damaged one is reported by itself, after
// the records before it.
func (l *groupLoop) gatherItem(ctx context.Context, m *membership, item member.Item) error {
	if queryState(m, (*member.State).Gathered) == 0 {
		l.gathered = nil
	} else if l.page.err != nil {
		l.page.repeat = true
		return l.deliverBatch(ctx, m)
	}
	if l.page.err == nil {
		l.gathered = append(l.gathered, l.page.record)
	} else if err := l.reportDamage(l.page.err); err != nil {
		return err
	}
	m.updateState(func(s *member.State) { s.Gather(item, m.readClock(), l.limits) })
	return nil
}

func (l *groupLoop) deliverBatch(ctx context.Context, m *membership) error {
	return l.runDelivery(m, member.Item{}, func() (member.Outcome, error) {
		if len(l.gathered) == 0 {
			return member.Finished, nil
		}
		return l.processBatch(ctx, m, l.gathered)
	})
}

// runDelivery calls the application, and records the outcome.
func (l *groupLoop) runDelivery(m *membership, item member.Item, deliver func() (member.Outcome, error)) (err error) {
	m.updateState(func(s *member.State) {
		if !s.HasUnflushed() {
			l.clears = l.client.unobserved.clears.Load()
		}
		s.MarkDelivered(item)
	})
	l.dropped = false
	outcome := member.Failed // stays so if it panics
	defer m.updateState(func(s *member.State) { s.EndDelivery(outcome) })
	outcome, err = deliver()
	return err
}

// yieldOnce runs the body of the application's loop for a value, or for a damaged batch.
func yieldOnce[T any](ctx context.Context, yield func(T, error) bool, value T, damage error) (member.Outcome, error) {
	if yield(value, damage) {
		if ctx.Err() == nil {
			return member.Finished, nil
		}
		// The cancellation may have interrupted the handler. If it did not, the
		// application can still commit the record when it receives this error.
		var none T
		yield(none, context.Cause(ctx))
	}
	return member.Failed, errLoopDone // the value may be why the loop was left
}

func (l *groupLoop) startPoll(ctx context.Context, m *membership) {
	latest, end := queryState(m, (*member.State).StartPoll), l.reader.end
	var delay time.Duration
	if l.reader.cfg.ExitAtEnd { // it only repeats a poll while it waits for other members
		delay = min(time.Duration(l.idlePolls)*100*time.Millisecond, time.Second)
	}
	crowded, starved := queryState(m, (*member.State).ListCrowded), l.starved
	l.polled = l.polls.request(ctx, latest.Cursor, func(ctx context.Context, cursor string, large bool) pollResult {
		// A poll ahead commits the same flushed position. To the group it is a member that holds
		// several pages or, if its page is dropped, a delayed request. If that releases a range,
		// the retry of an earlier poll cannot return records of it: a member learns of a revocation
		// only when every broker would find it.
		from := latest
		from.Cursor = cursor
		_ = pause.For(ctx, delay) // sendPoll reports a cancellation
		req := l.buildPoll(from, end, large)
		shrink := func() { req.MaxRecords, req.MaxBytes = l.reader.choosePageSize(false) }
		if l.concurrency > 1 {
			l.shareRanges(req, crowded, starved)
			shrink = func() { l.shareRanges(req, crowded, false) }
		}
		resp, err := m.sendPoll(ctx, req, shrink) // a large page may have timed out
		return pollResult{from, resp, err}
	})
}

func (l *groupLoop) buildPoll(from member.Request, end string, large bool) *malachiv1.PollRequest {
	cfg := &l.reader.cfg
	req := &malachiv1.PollRequest{
		Topic: l.reader.topic, Group: l.group, Member: from.Member, Cursor: from.Cursor, End: end,
		Start: l.reader.start, Name: l.name, SessionMs: int32(l.cfg.Session.Milliseconds()),
		Encoding: malachiv1.Encoding_RAW, FailOnGap: cfg.FailOnGap, WantAtTail: cfg.ExitAtEnd,
		BatchVersion: batchVersion,
		Worked:       from.Commit.Cursor, Delivered: encodeProgress(from.Commit.Offsets), Fetched: from.Commit.Fetched,
	}
	req.MaxRecords, req.MaxBytes = l.reader.choosePageSize(large)
	if !cfg.ExitAtEnd {
		req.WaitMs = int32(min(maxPollWait, l.cfg.Session/3).Milliseconds())
	}
	return req
}

// shareRanges makes a poll ask for records of all ranges. One raw batch could fill the page.
func (l *groupLoop) shareRanges(req *malachiv1.PollRequest, crowded []storage.Slice, starved bool) {
	req.ShareRanges, req.Encoding, req.Crowded = true, malachiv1.Encoding_DATA, nil
	for _, s := range crowded {
		req.Crowded = append(req.Crowded, encodeSlice(s))
	}
	req.MaxRecords, req.MaxBytes = l.reader.choosePageSize(false)
	switch {
	case l.cfg.MaxRecords > 0:
	case starved:
		req.MaxRecords = starvedPageRecords
	default:
		req.MaxRecords = sharedPageRecords
	}
}

func (l *groupLoop) awaitPage(ctx context.Context, m *membership) error {
	wasReady := isClosed(l.polled)
	select {
	case <-l.polled:
	case <-time.After(m.readWaitLimit()):
		return nil
	}
	p := l.polls.take(wasReady)
	if p.err != nil {
		return p.err
	}
	page := p.resp.GetPage()
	l.idlePolls++
	if page.GetCursor() != p.req.Cursor {
		l.idlePolls = 0
	}
	l.maybeMove(ctx, m, page.GetServer(), p.req.Member == "")
	l.reportAssignment(p.resp.GetAssignment())
	l.starved = !wasReady && l.page != nil && len(l.page.items) >= sharedPageRecords
	l.page = l.reader.openPage(page)
	l.page.orderRecords(page)
	m.updateState(func(s *member.State) {
		s.AcceptPage(p.req, member.Page{
			Cursor: page.GetCursor(), Generation: p.resp.GetAssignment().GetGeneration(),
			HasRecords: len(page.GetBatches())+len(page.GetRecords()) > 0, HasGaps: len(page.GetGaps()) > 0,
			SplitPending: p.resp.GetSplitPending(), Last: page.GetAtTail() && l.assigned.Coming == 0,
		})
	})
	return nil
}

// rejoinGroup replaces a lost membership, unless the loss is final.
func (l *groupLoop) rejoinGroup(ctx context.Context, m *membership) error {
	cause := queryState(m, (*member.State).Lost)
	l.reportLoss(cause)
	switch {
	case errors.Is(cause, ErrWorkTimeout):
		_ = m.sendLeave(ctx) // the first attempt may still be in flight, and a join would void its commit
	case !hasReason(cause, malachiv1.Reason_MEMBER_GONE):
		return cause
	case l.cfg.Name != "": // joining would evict the other program, which would do the same
		g, _ := l.describeGroup(ctx)
		if slices.ContainsFunc(g.GetMembers(), func(o *malachiv1.GroupMemberInfo) bool {
			return o.GetName() == l.name && o.GetMember() != queryState(m, (*member.State).ID)
		}) {
			return fmt.Errorf("another consumer has joined group %s under the name %s and replaced this one: %w",
				l.group, l.name, cause)
		}
	}
	l.resetMembership()
	l.resumeMembership()
	return nil
}
