package client

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/storage"
)

// maxPollWait is short because a hung broker is only noticed once a poll is overdue.
const maxPollWait = 4 * time.Second

// membership makes the calls of one member id and feeds the responses to its
// state machine. Every join gets a new one, so a late response cannot affect a
// later membership. It is safe for concurrent use.
type membership struct {
	client       *Client
	topic, group string
	session      time.Duration
	epoch        time.Time
	server       atomic.Pointer[server] // the broker to try first, or nil
	polls        atomic.Int32           // in flight
	sequence     uint64                 // of the last transaction; only the loop's goroutine uses it

	mu    sync.Mutex
	state *member.State
}

func (m *membership) readClock() member.Clock {
	now := time.Now()
	return member.Clock{Monotonic: storage.Time(now.Sub(m.epoch)), Wall: storage.Time(now.UnixNano())}
}

// updateState calls f with the state locked.
func (m *membership) updateState(f func(*member.State)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f(m.state)
}

// queryState is updateState with a result.
func queryState[T any](m *membership, f func(*member.State) T) T {
	m.mu.Lock()
	defer m.mu.Unlock()
	return f(m.state)
}

func (m *membership) readWaitLimit() time.Duration {
	return time.Duration(queryState(m, func(s *member.State) storage.Time { return s.WaitLimit(m.readClock()) }))
}

// runWork limits f, but not the time after it, by the work timeout.
func (m *membership) runWork(f func()) {
	m.updateState(func(s *member.State) { s.SetWorking(m.readClock(), true) })
	defer m.updateState(func(s *member.State) { s.SetWorking(m.readClock(), false) })
	f()
}

// runTask is runWork for a task.
func (m *membership) runTask(t *member.Task, f func()) {
	m.updateState(func(s *member.State) { s.SetTaskWorking(t, m.readClock(), true) })
	defer m.updateState(func(s *member.State) { s.SetTaskWorking(t, m.readClock(), false) })
	f()
}

// groupResponse is a response that renews the lease.
type groupResponse interface {
	GetAliveMs() int32
	GetAssignment() *malachiv1.Assignment
}

// callGroup makes a call with retries. limit bounds one attempt.
func (m *membership) callGroup(ctx context.Context, op string, limit time.Duration,
	call func(context.Context, *server) (groupResponse, error),
) error {
	err := m.client.retryFrom(ctx, m.server.Load(), op, limit, func(attempt context.Context, s *server) error {
		sent := m.readClock()
		resp, err := call(attempt, s)
		if err != nil {
			if ctx.Err() == nil { // a rebalance cancels polls, which is no reason to move
				m.server.CompareAndSwap(s, nil)
			}
			return err
		}
		m.server.CompareAndSwap(nil, s) // the member may have moved meanwhile
		lease := storage.Time(resp.GetAliveMs()) * storage.Time(time.Millisecond)
		m.updateState(func(s *member.State) { s.Renew(sent, lease, decodeAssignment(resp.GetAssignment())) })
		return nil
	})
	if endsMembership(err) && queryState(m, (*member.State).ID) != "" {
		m.updateState(func(s *member.State) { s.MarkLost(err) })
	}
	return err
}

func decodeAssignment(a *malachiv1.Assignment) member.Assignment {
	out := member.Assignment{
		Version: a.GetVersion(), Generation: a.GetGeneration(), CommitWanted: a.GetCommitWanted(),
		Suspects: map[storage.Slice]storage.Time{},
	}
	for _, r := range a.GetRanges() {
		slice := decodeSlice(r.GetSlice())
		out.Owned = append(out.Owned, slice)
		out.Revoked = out.Revoked || r.GetLeaving()
		if r.GetLeaving() && a.GetCanRelease() {
			out.Releasable = append(out.Releasable, slice)
		}
		if at := r.GetInterruptTime(); at != nil {
			out.Suspects[slice] = storage.Time(at.AsTime().UnixNano())
		} else if r.GetInterrupted() {
			out.Suspects[slice] = math.MaxInt64
		}
	}
	return out
}

func decodeSlice(s *malachiv1.KeySlice) storage.Slice {
	return storage.Slice{Prefix: s.GetPrefix(), Depth: uint8(s.GetDepth())}
}

func encodeSlice(s storage.Slice) *malachiv1.KeySlice {
	return &malachiv1.KeySlice{Prefix: s.Prefix, Depth: uint32(s.Depth)}
}

func hasReason(err error, reasons ...malachiv1.Reason) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && slices.Contains(reasons, e.Reason)
}

func endsMembership(err error) bool {
	return hasReason(err,
		malachiv1.Reason_MEMBER_GONE, malachiv1.Reason_GROUP_NOT_FOUND, malachiv1.Reason_TOPIC_NOT_FOUND)
}

// sendPoll calls onFailure after each failed attempt.
func (m *membership) sendPoll(
	ctx context.Context, req *malachiv1.PollRequest, onFailure func(),
) (*malachiv1.PollResponse, error) {
	m.polls.Add(1)
	defer m.polls.Add(-1)
	var resp *malachiv1.PollResponse
	limit := m.client.cfg.RequestTimeout + time.Duration(req.GetWaitMs())*time.Millisecond
	err := m.callGroup(ctx, "poll", limit, func(ctx context.Context, s *server) (_ groupResponse, err error) {
		if resp, err = s.groups.Poll(ctx, req); err != nil {
			onFailure()
		}
		return resp, err
	})
	if err == nil && req.GetMember() == "" {
		m.updateState(func(s *member.State) { s.Join(resp.GetMember(), resp.GetPage().GetCursor(), m.readClock()) })
	}
	return resp, err
}

func (m *membership) sendHeartbeat(ctx context.Context) error {
	req := &malachiv1.HeartbeatRequest{Topic: m.topic, Group: m.group, Member: queryState(m, (*member.State).ID)}
	// A broker that hangs must leave time to try another one within the session.
	limit := min(m.client.cfg.RequestTimeout, max(m.session/6, 500*time.Millisecond))
	return m.callGroup(ctx, "heartbeat", limit, func(ctx context.Context, s *server) (groupResponse, error) {
		return s.groups.Heartbeat(ctx, req)
	})
}

// confirmLease returns nil only if the member still owns its ranges.
func (m *membership) confirmLease(ctx context.Context) error {
	for !queryState(m, func(s *member.State) bool { return s.HoldsLease(m.readClock()) }) {
		if err := queryState(m, (*member.State).Lost); err != nil {
			return err
		}
		if err := m.sendHeartbeat(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (m *membership) sendCommit(ctx context.Context) error {
	_, err := m.commitRequest(ctx, queryState(m, (*member.State).BuildRequest))
	return err
}

// commitRequest returns the number of crashes at the record that req announces, if any.
func (m *membership) commitRequest(ctx context.Context, req member.Request) (crashes int, err error) {
	commit := &malachiv1.CommitRequest{
		Topic: m.topic, Group: m.group, Member: req.Member,
		Cursor: req.Commit.Cursor, Delivered: encodeProgress(req.Commit.Offsets), Fetched: req.Commit.Fetched,
	}
	commit.Generation = req.Generation
	for _, r := range req.Releases {
		commit.Releases = append(commit.Releases, &malachiv1.RangeRelease{
			Slice: encodeSlice(r.Slice), Cursor: r.Commit.Cursor, Delivered: encodeProgress(r.Commit.Offsets),
			Fetched: r.Commit.Fetched,
		})
	}
	if a := req.Attempt; a.End > 0 {
		commit.Attempt, commit.Fetched = encodeProgress(progress{a.Slice: a.End - 1})[0], req.Cursor
	}
	limit := m.client.cfg.RequestTimeout
	err = m.callGroup(ctx, "commit", limit, func(ctx context.Context, s *server) (groupResponse, error) {
		resp, err := s.groups.Commit(ctx, commit)
		crashes = int(resp.GetCrashes())
		return resp, err
	})
	m.updateState(func(s *member.State) { s.EndCommit(m.readClock(), req, err) })
	return crashes, err
}

func (m *membership) sendLeave(ctx context.Context) error {
	req := queryState(m, (*member.State).BuildRequest)
	timedOut := errors.Is(queryState(m, (*member.State).Lost), ErrWorkTimeout)
	limit := m.client.cfg.RequestTimeout
	return m.client.retryFrom(ctx, m.server.Load(), "leave", limit, func(ctx context.Context, s *server) error {
		_, err := s.groups.Leave(ctx, &malachiv1.LeaveRequest{
			Topic: m.topic, Group: m.group, Member: req.Member, TimedOut: timedOut,
			Cursor: req.Commit.Cursor, Delivered: encodeProgress(req.Commit.Offsets), Fetched: req.Commit.Fetched,
		})
		return err
	})
}

// maintainSession sends a heartbeat if one is due, or leaves the group if the
// application has exceeded WorkTimeout. If either fails, the session expires.
func (m *membership) maintainSession(ctx context.Context) {
	now := m.readClock()
	switch {
	case queryState(m, func(s *member.State) bool { return s.ExpireWork(now, ErrWorkTimeout) }):
		_ = m.sendLeave(ctx)
	case queryState(m, func(s *member.State) bool { return s.NeedsHeartbeat(now, m.polls.Load() > 0) }):
		_ = m.sendHeartbeat(ctx)
	}
}
