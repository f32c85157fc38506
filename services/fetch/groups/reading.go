package groups

import (
	"context"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage/frontier"
	"github.com/malachilog/malachi/storage/group"
)

// maxWait limits a long poll, during which the member sends no heartbeat.
const maxWait = 10 * time.Second

// heldWait limits a long poll while the member still holds a range that is being reassigned.
const heldWait = 1000

// Poll joins the group if needed, commits the processed records, and returns a page.
func (s *Service) Poll(ctx context.Context, req *v1.PollRequest) (*v1.PollResponse, error) {
	page := &v1.FetchRequest{Topic: req.GetTopic(), MaxRecords: req.GetMaxRecords(), MaxBytes: req.GetMaxBytes(), WaitMs: req.GetWaitMs(), Encoding: req.GetEncoding(),
		FailOnGap: req.GetFailOnGap(), WantAtTail: req.GetWantAtTail()}
	if most := int32(maxWait / time.Millisecond); page.WaitMs < 0 || page.WaitMs > most {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "wait_ms %d: want 0 to %d", page.WaitMs, most)
	}
	if err := s.deps.Fetch.Checked(ctx, page); err != nil { // validate before joining
		return nil, err
	}
	if req.GetMember() == "" && req.GetEnd() != "" {
		if _, _, err := s.deps.Fetch.Place(ctx, req.GetTopic(), req.GetEnd(), nil); err != nil {
			return nil, err
		}
	}
	out, err := s.servePoll(ctx, req, page)
	if err != nil {
		return nil, err
	}
	out.EndApplied = req.GetEnd() != ""
	return out, nil
}

func (s *Service) servePoll(ctx context.Context, req *v1.PollRequest, page *v1.FetchRequest) (*v1.PollResponse, error) {
	if req.GetMember() == "" {
		if req.GetCursor() != "" || req.GetWorked() != "" || len(req.GetDelivered()) > 0 {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "a cursor requires its member: send both from the same response, or neither to join")
		}
		m, err := s.join(ctx, &v1.JoinRequest{Topic: req.GetTopic(), Group: req.GetGroup(), Start: req.GetStart(), Name: req.GetName(), SessionMs: req.GetSessionMs()})
		if err != nil {
			return nil, err
		}
		return s.turn(m, &group.PollPlan{Read: group.PlanPoll(m.group, group.Place{Member: m.id}, group.Place{Member: m.id}, m.lineage()).Read})
	}
	m, err := s.find(ctx, req.GetTopic(), req.GetGroup(), req.GetMember())
	if err != nil {
		return nil, err
	}
	read, err := s.place(m, req.GetCursor())
	if err != nil {
		return nil, err
	}
	worked := read
	if req.GetWorked() != "" || len(req.GetDelivered()) > 0 {
		if worked, err = s.parseCommit(ctx, m, req.GetWorked(), req); err != nil {
			return nil, err
		}
	}
	var end *frontier.Frontier
	if req.GetEnd() != "" {
		end = new(frontier.Frontier)
		if *end, err = s.deps.Fetch.ParseCursor(m.topic, req.GetEnd()); err != nil {
			return nil, err
		}
	}
	err = s.tell(ctx, m, group.Act, func() []group.Worked { return group.PlanPoll(m.group, read, worked, m.lineage()).Worked })
	if err != nil {
		return nil, err
	}
	stand := group.PlanPoll(m.group, read, worked, m.lineage())
	if stand.NeedsNewCursor(read) {
		return s.turn(m, &stand)
	}
	return s.read(ctx, m, &stand, page, end)
}

// turn returns an empty page whose cursor reflects the member's new assignment.
func (s *Service) turn(m *member, stand *group.PollPlan) (*v1.PollResponse, error) {
	cursor, err := token(m, stand, stand.Read)
	if err != nil {
		return nil, err
	}
	return answer(m, &v1.FetchResponse{Cursor: cursor}), nil
}

func token(m *member, stand *group.PollPlan, f frontier.Frontier) (string, error) {
	f.Topic = m.topic.UID
	p := stand.Place(m.group, m.id, f)
	return p.MemberToken(m.id, p.Generation)
}

func answer(m *member, page *v1.FetchResponse) *v1.PollResponse {
	return &v1.PollResponse{Member: m.id.String(), Page: page, Assignment: assignment(m), AliveMs: int32(m.alive.Milliseconds())}
}

// read returns the next page. The long poll ends early if the assignment changes.
func (s *Service) read(
	ctx context.Context, m *member, stand *group.PollPlan, page *v1.FetchRequest, end *frontier.Frontier,
) (*v1.PollResponse, error) {
	page.WaitMs = min(page.GetWaitMs(), int32(m.info.SessionMS/3)) // leave time for the next heartbeat
	if len(stand.Held) > 0 {                                       // only the next call can release the range
		page.WaitMs = min(page.GetWaitMs(), heldWait)
	}
	id := m.groupID()
	wake, done := s.deps.Records.GroupChanged(id)
	defer done()
	part := fetch.Part{
		End:    end,
		Wake:   wake,
		Over:   func() bool { return !group.SameAssignment(m.group, s.deps.Records.CachedGroup(id), m.id) },
		Cursor: func(f frontier.Frontier) (string, error) { return token(m, stand, f) },
	}
	if part.Over() { // since the group was read
		return s.turn(m, stand)
	}
	f := stand.Read
	f.Topic = m.topic.UID
	out, err := s.deps.Fetch.Page(ctx, m.topic, f, page, part)
	if err != nil {
		return nil, err
	}
	committed := whole(m.topic, m.group)
	// A member without ranges may yet inherit those of a member that has died.
	if out.GetAtTail() && len(stand.Read.Positions)+len(stand.Held) == 0 {
		*out.AtTail = s.deps.Fetch.IsAtEnd(ctx, m.topic, committed, end)
	}
	resp := answer(m, out)
	resp.SplitPending = len(m.group.Members) > 1 && !stand.ReadsWithin(committed)
	return resp, nil
}
