package groups

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
)

// maxWait limits a long poll, during which the member sends no heartbeat.
const maxWait = 10 * time.Second

// revokingWaitMS limits a long poll while the member still holds a range that is being reassigned.
const revokingWaitMS = 1000

// minThrottle is the least that a Poll in debt waits, so that a member without wait_ms does not
// spin.
const minThrottle = 100 * time.Millisecond

// Poll joins the group if needed, commits the processed records, and returns a page.
func (s *Service) Poll(ctx context.Context, req *v1.PollRequest) (*v1.PollResponse, error) {
	page := &v1.FetchRequest{
		Topic:        req.GetTopic(),
		MaxRecords:   req.GetMaxRecords(),
		MaxBytes:     req.GetMaxBytes(),
		BatchVersion: req.GetBatchVersion(),
		WaitMs:       req.GetWaitMs(),
		Encoding:     req.GetEncoding(),
		FailOnGap:    req.GetFailOnGap(),
		WantAtTail:   req.GetWantAtTail(),
		Decode:       req.GetDecode(),
	}
	if limit := int32(maxWait / time.Millisecond); page.WaitMs < 0 || page.WaitMs > limit {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "wait_ms %d: want 0 to %d", page.WaitMs, limit)
	}
	if err := s.deps.Fetch.ValidateRequest(ctx, page); err != nil { // validate before joining
		return nil, err
	}
	if req.GetMember() == "" && req.GetEnd() != "" {
		if _, _, err := s.deps.Fetch.ResolveStart(ctx, req.GetTopic(), req.GetEnd(), nil); err != nil {
			return nil, err
		}
	}
	var out *v1.PollResponse
	var err error
	if req.GetMember() == "" {
		out, err = s.joinByPoll(ctx, req)
	} else {
		out, err = s.servePoll(ctx, req, page)
	}
	if err != nil {
		return nil, err
	}
	out.EndApplied = req.GetEnd() != ""
	return out, nil
}

// joinByPoll returns a cursor and no records. A member can commit part of a page only if it has the
// cursor before that page.
func (s *Service) joinByPoll(ctx context.Context, req *v1.PollRequest) (*v1.PollResponse, error) {
	if req.GetCursor() != "" || req.GetWorked() != "" || len(req.GetDelivered()) > 0 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"a cursor requires its member: send both from the same response, or neither to join")
	}
	m, err := s.join(ctx, &v1.JoinRequest{
		Topic:     req.GetTopic(),
		Group:     req.GetGroup(),
		Start:     req.GetStart(),
		Name:      req.GetName(),
		SessionMs: req.GetSessionMs(),
	})
	if err != nil {
		return nil, err
	}
	cursor, err := s.issueFirstCursor(ctx, m)
	if err != nil {
		return nil, err
	}
	return newPollResponse(m, &v1.FetchResponse{Cursor: cursor}), nil
}

// pollCursors says how far a member has fetched, and how far it has processed.
type pollCursors struct{ read, processed group.Cursor }

// continues reports whether a request continues the member's last poll.
func (m *member) continues(req *v1.PollRequest) bool {
	last := m.recall()
	return last.cursor != "" && req.GetCursor() == last.cursor && req.GetWorked() == last.worked &&
		len(req.GetDelivered()) == 0
}

func (s *Service) parsePoll(ctx context.Context, m *member, req *v1.PollRequest) (c pollCursors, err error) {
	if m.continues(req) {
		return m.recall().next, nil
	}
	if c.read, err = s.parseMemberCursor(m, req.GetCursor()); err != nil {
		return c, err
	}
	c.processed = c.read // unless the member says otherwise
	if req.GetWorked() != "" || len(req.GetDelivered()) > 0 {
		c.processed, err = s.parseCommit(ctx, m, req.GetWorked(), req)
	}
	return c, err
}

func (m *member) planPoll(req *v1.PollRequest, c pollCursors) group.PollPlan {
	if m.continues(req) {
		return group.ContinuePoll(c.read)
	}
	return group.PlanPoll(m.group, c.read, c.processed, m.lineage())
}

// prepareNextPoll lets the next poll continue this one, which has returned a cursor.
func (m *member) prepareNextPoll(req *v1.PollRequest, c pollCursors, plan *group.PollPlan, cursor string) {
	// Without `worked`, the next poll has another processed position.
	if plan.CanContinue() && req.GetWorked() != "" && len(req.GetDelivered()) == 0 {
		known := m.recall()
		known.cursor, known.worked, known.next = cursor, req.GetWorked(), pollCursors{m.issued, c.processed}
	}
}

// servePoll is Poll for a member that has joined.
func (s *Service) servePoll(ctx context.Context, req *v1.PollRequest, page *v1.FetchRequest) (*v1.PollResponse, error) {
	m, err := parseMember(req.GetGroup(), req.GetMember())
	if err != nil {
		return nil, err
	}
	var part fetch.Part
	if isLongPoll(req) {
		last := s.lastPolls.take(m.id)
		defer s.lastPolls.keep(m, last)
		m.derived, part.Watchlist = last.derived, &last.watches
	}
	cursors, err := s.loadPoller(ctx, m, req)
	if err != nil {
		return nil, err
	}
	return s.commitAndRead(ctx, m, req, cursors, page, part)
}

// commitAndRead commits first, then takes over any new ranges, and only then reads.
func (s *Service) commitAndRead(
	ctx context.Context, m *member, req *v1.PollRequest, cursors pollCursors, page *v1.FetchRequest, part fetch.Part,
) (*v1.PollResponse, error) {
	read, arrived := cursors.read, s.deps.Now()
	isSlow := !read.Pace.IsPrompt(arrived.UnixMilli())
	m.pace = s.paces.measure(m, read, arrived)
	crowded, err := parseCrowded(req.GetCrowded())
	if err != nil {
		return nil, err
	}
	if req.GetEnd() != "" {
		part.End = new(frontier.Frontier)
		if *part.End, err = s.deps.Fetch.ParseCursor(m.topic, req.GetEnd()); err != nil {
			return nil, err
		}
	}
	// The commit also renews the session, and releases the revoked ranges that the member has
	// finished.
	err = s.commitWithRetry(ctx, m, group.Heartbeat, func() []group.Commit { return m.planPoll(req, cursors).Commits })
	if err != nil {
		return nil, err
	}
	// A transaction of the previous owner can still move the position of a new range (INV-X4).
	// Until that is settled, the member keeps its cursor, and so reads nothing of that range.
	if settled, err := s.awaitGained(ctx, m, read); err != nil {
		return nil, err
	} else if !settled {
		read.Topic, read.Pace = m.topic.UID, m.pace
		cursor, err := read.Encode()
		return newPollResponse(m, &v1.FetchResponse{Cursor: cursor}), err
	}
	// Plan again, because the commit and the wait can have changed the assignment.
	plan := m.planPoll(req, cursors)
	if plan.NeedsNewCursor(read) {
		return s.emptyPollResponse(m, &plan)
	}
	if page.GetMaxRecords() == 0 {
		if m.pace.Limit == 0 {
			m.pace, m.inheritsPace = s.paces.inherit(m), true
		}
		page.MaxRecords = int32(m.pace.ChoosePageSize(m.group, m.id))
	}
	part.Shared, part.ChooseServer = isSlow || req.GetShareRanges(), m.chooseServer
	out, err := s.readPage(ctx, m, &plan, page, part, crowded)
	if err == nil {
		m.prepareNextPoll(req, cursors, &plan, out.GetPage().GetCursor())
	}
	return out, err
}

func parseCrowded(list []*v1.KeySlice) (map[storage.Slice]bool, error) {
	if len(list) > frontier.MaxPositions {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d crowded slices: want at most %d",
			len(list), frontier.MaxPositions)
	}
	crowded := map[storage.Slice]bool{}
	for _, named := range list {
		slice, err := parseSlice(named)
		if err != nil {
			return nil, err
		}
		crowded[slice] = true
	}
	return crowded, nil
}

// emptyPollResponse returns an empty page whose cursor reflects the member's new assignment.
func (s *Service) emptyPollResponse(m *member, plan *group.PollPlan) (*v1.PollResponse, error) {
	cursor, err := encodeMemberCursor(m, plan, plan.Read, m.pace)
	if err != nil {
		return nil, err
	}
	return newPollResponse(m, &v1.FetchResponse{Cursor: cursor}), nil
}

func encodeMemberCursor(m *member, plan *group.PollPlan, f frontier.Frontier, pace group.Pace) (string, error) {
	f.Topic = m.topic.UID
	m.issued = plan.Cursor(m.group, m.id, f)
	m.issued.Pace = pace
	return m.issued.Encode()
}

func newPollResponse(m *member, page *v1.FetchResponse) *v1.PollResponse {
	return &v1.PollResponse{
		Member: m.id.String(), Page: page, Assignment: encodeAssignment(m), AliveMs: int32(m.alive.Milliseconds()),
	}
}

// awaitAllowance waits while the caller is over its read rate, and reports whether it may read now.
// It takes that time from the request's wait. If it may not, the call has still committed and
// renewed the session, so that a throttled member keeps its ranges and makes progress.
func awaitAllowance(ctx context.Context, ticket *admission.Ticket, page *v1.FetchRequest) bool {
	_, debt := ticket.Allowance()
	if debt == 0 {
		return true
	}
	wait := admission.From(ctx).LimitWait(min(debt, max(time.Duration(page.GetWaitMs())*time.Millisecond, minThrottle)))
	page.WaitMs = max(0, page.GetWaitMs()-int32(wait.Milliseconds()))
	if pause.For(ctx, wait) != nil {
		return false
	}
	_, debt = ticket.Allowance()
	return debt < time.Millisecond
}

// readPage returns the next page. The long poll ends early if the assignment changes.
func (s *Service) readPage(
	ctx context.Context, m *member, plan *group.PollPlan, page *v1.FetchRequest, part fetch.Part,
	crowded map[storage.Slice]bool,
) (*v1.PollResponse, error) {
	page.WaitMs = min(page.GetWaitMs(), int32(m.info.SessionMS/3)) // leave time for the next heartbeat
	if len(plan.Held) > 0 {                                        // only the next call can release the range
		page.WaitMs = min(page.GetWaitMs(), revokingWaitMS)
	}
	id := m.groupID()
	wake, done := s.deps.Records.GroupChanged(id)
	defer done()
	part.Wake = wake
	part.Changed = func() bool { return !group.SameAssignment(m.group, s.deps.Records.CachedGroup(id), m.id) }
	if ticket := admission.From(ctx); !awaitAllowance(ctx, ticket, page) {
		ticket.Waive()
		return s.emptyPollResponse(m, plan)
	}
	if part.Changed() { // since the group was read
		return s.emptyPollResponse(m, plan)
	}
	out, err := s.fetchUncrowded(ctx, m, plan, page, part, crowded)
	if err != nil {
		return nil, err
	}
	mayInherit := page.GetWantAtTail() && s.mayInheritRanges(m, plan)
	if mayInherit && out.GetAtTail() {
		*out.AtTail = s.deps.Fetch.IsAtEnd(ctx, m.topic, committedFrontier(m.topic, m.group), part.End)
	}
	resp := newPollResponse(m, out)
	resp.CanInterleave = true
	resp.SplitPending = len(m.group.Members) > 1 && m.isSplitPending(plan)
	return resp, nil
}

// isSplitPending reports whether the member reads ranges that the group has not entered yet.
func (m *member) isSplitPending(plan *group.PollPlan) bool {
	// Usually the group's own positions answer that, which saves a look at those of other members.
	return !plan.ReadsCommittedRanges(m.group) && !plan.ReadsWithin(committedFrontier(m.topic, m.group))
}

// fetchUncrowded reads the crowded ranges only if the others return no records. The first read is
// then discarded, and the second one finds its gaps and errors again.
func (s *Service) fetchUncrowded(
	ctx context.Context, m *member, plan *group.PollPlan, page *v1.FetchRequest, part fetch.Part,
	crowded map[storage.Slice]bool,
) (*v1.FetchResponse, error) {
	if rest := plan.Omit(crowded); rest != nil {
		prompt := proto.CloneOf(page)
		prompt.WaitMs, prompt.WantAtTail = 0, false
		out, err := s.fetchPlanned(ctx, m, rest, prompt, part)
		if err == nil && len(out.GetRecords())+len(out.GetBatches()) > 0 {
			return out, nil
		}
	}
	return s.fetchPlanned(ctx, m, plan, page, part)
}

func (s *Service) fetchPlanned(
	ctx context.Context, m *member, plan *group.PollPlan, page *v1.FetchRequest, part fetch.Part,
) (*v1.FetchResponse, error) {
	part.Cursor = func(f frontier.Frontier, records int) (string, error) {
		if m.inheritsPace && records > 0 {
			s.paces.forget(m)
		}
		return encodeMemberCursor(m, plan, f, m.pace.Issue(records, s.deps.Now().UnixMilli()))
	}
	f := plan.Read
	f.Topic = m.topic.UID
	return s.deps.Fetch.Page(ctx, m.topic, f, page, part)
}

// mayInheritRanges reports whether a member may yet get the ranges of one that has died. It is
// called for every page, so that the answer is usually known when the member reaches its end.
func (s *Service) mayInheritRanges(m *member, plan *group.PollPlan) bool {
	s.livenessMu.Lock()
	defer s.livenessMu.Unlock()
	othersAlive := s.liveness.Observe(m.group, m.id)
	return !othersAlive || len(plan.Read.Positions)+len(plan.Held) == 0
}
