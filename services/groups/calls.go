package groups

import (
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Join adds a member to a consumer group.
func (s *Service) Join(ctx context.Context, req *v1.JoinRequest) (*v1.JoinResponse, error) {
	m, err := s.join(ctx, req)
	if err != nil {
		return nil, err
	}
	cursor, err := s.issueFirstCursor(ctx, m)
	if err != nil {
		return nil, err
	}
	return &v1.JoinResponse{
		Member: m.id.String(), Cursor: cursor, Assignment: encodeAssignment(m), AliveMs: int32(m.alive.Milliseconds()),
	}, nil
}

// issueFirstCursor returns the cursor of a new member.
func (s *Service) issueFirstCursor(ctx context.Context, m *member) (string, error) {
	start := group.Cursor{Member: m.id, Frontier: frontier.Frontier{Topic: m.topic.UID}}
	if settled, _ := s.awaitGained(ctx, m, start); !settled { // its first poll tries again
		return start.Encode()
	}
	plan := group.PlanPoll(m.group, start, start, m.lineage())
	return encodeMemberCursor(m, &plan, plan.Read, group.Pace{})
}

// Heartbeat keeps a member's session alive.
func (s *Service) Heartbeat(ctx context.Context, req *v1.HeartbeatRequest) (*v1.HeartbeatResponse, error) {
	m, err := s.findMember(ctx, req.GetTopic(), req.GetGroup(), req.GetMember())
	if err == nil {
		err = s.commitAndHeartbeat(ctx, m, group.Heartbeat, nil)
	}
	if err != nil {
		return nil, err
	}
	return &v1.HeartbeatResponse{Assignment: encodeAssignment(m), AliveMs: int32(m.alive.Milliseconds())}, nil
}

// Commit records a member's processed position. It releases only the ranges that the request
// names, because the member may hold more fetched records.
func (s *Service) Commit(ctx context.Context, req *v1.CommitRequest) (*v1.CommitResponse, error) {
	m, err := s.findMember(ctx, req.GetTopic(), req.GetGroup(), req.GetMember())
	if err != nil {
		return nil, err
	}
	attempt := req.GetAttempt()
	if attempt != nil {
		req.Delivered = append(req.Delivered, attempt)
	}
	done, err := s.parseCommit(ctx, m, req.GetCursor(), req)
	if err != nil {
		return nil, err
	}
	s.paces.measure(m, done, s.deps.Now())
	releases, err := s.parseReleases(ctx, m, req)
	if err != nil {
		return nil, err
	}
	list := func() []group.Commit {
		return group.ListReleases(m.group, done, releases, req.GetGeneration(), m.lineage())
	}
	at, announced := findAttempt(done, attempt)
	if announced {
		list = func() []group.Commit { return group.ListAttempt(m.group, done, at, m.lineage()) }
	}
	if err := s.commitWithRetry(ctx, m, group.Heartbeat, list); err != nil {
		return nil, err
	}
	return &v1.CommitResponse{
		Assignment: encodeAssignment(m), AliveMs: int32(m.alive.Milliseconds()),
		Crashes: group.CountCrashes(m.group, at),
	}, nil
}

func (s *Service) parseReleases(ctx context.Context, m *member, req *v1.CommitRequest) ([]group.Release, error) {
	n := len(req.GetReleases())
	if n > group.MaxReleases || (n > 0 && req.GetAttempt() != nil) {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"%d releases: want at most %d in one call, and none with an attempt", n, group.MaxReleases)
	}
	var out []group.Release
	for _, r := range req.GetReleases() {
		slice, err := parseSlice(r.GetSlice())
		if err != nil {
			return nil, err
		}
		processed, err := s.parseCommit(ctx, m, r.GetCursor(), r)
		if err != nil {
			return nil, err
		}
		out = append(out, group.Release{Slice: slice, Processed: processed})
	}
	return out, nil
}

// findAttempt returns the position of done that an attempt names. The attempt may be nil.
func findAttempt(done group.Cursor, attempt *v1.Delivered) (at frontier.Position, found bool) {
	named := storage.Slice{Prefix: attempt.GetSlice().GetPrefix(), Depth: uint8(attempt.GetSlice().GetDepth())}
	if attempt == nil || !named.Valid() {
		return at, false
	}
	from, to := done.FindOverlap(named)
	for _, p := range done.Positions[from:to] {
		if p.Offset == storage.Offset(attempt.GetOffset()) {
			return p, true
		}
	}
	return at, false
}

// listCommits returns what to record for done, given the group as m has it then.
func (m *member) listCommits(done group.Cursor) func() []group.Commit {
	return func() []group.Commit { return group.ListCommits(m.group, done, m.lineage()) }
}

// Leave commits a member's position and removes it from the group.
func (s *Service) Leave(ctx context.Context, req *v1.LeaveRequest) (*v1.LeaveResponse, error) {
	m, err := s.findMember(ctx, req.GetTopic(), req.GetGroup(), req.GetMember())
	if err != nil {
		return nil, err
	}
	done, err := s.parseCommit(ctx, m, req.GetCursor(), req)
	switch {
	case err != nil:
	case req.GetTimedOut():
		err = s.commitAndEvict(ctx, m, done)
	default:
		s.paces.measure(m, done, s.deps.Now())
		err = s.commitWithRetry(ctx, m, group.Leave, m.listCommits(done))
	}
	if err != nil {
		return nil, err
	}
	return &v1.LeaveResponse{}, nil
}

// commitAndEvict removes a member as if its session had expired after a last commit.
func (s *Service) commitAndEvict(ctx context.Context, m *member, done group.Cursor) error {
	if err := s.commitWithRetry(ctx, m, group.Heartbeat, m.listCommits(done)); err != nil {
		return err
	}
	_, err := s.deps.Records.ChangeGroup(ctx,
		m.newChange(group.Change{Kind: group.Evict, Heartbeats: m.info.Heartbeats}))
	if err != nil { // a poll that was still in flight can have sent a heartbeat
		return s.commitAndHeartbeat(ctx, m, group.Leave, nil)
	}
	s.heartbeats.forget(m)
	return nil
}

// GetAssignment returns a member's assigned ranges.
func (s *Service) GetAssignment(ctx context.Context, req *v1.GetAssignmentRequest) (*v1.GetAssignmentResponse, error) {
	m, err := s.findMember(ctx, req.GetTopic(), req.GetGroup(), req.GetMember())
	if err != nil {
		return nil, err
	}
	return &v1.GetAssignmentResponse{Assignment: encodeAssignment(m)}, nil
}

// Reconcile immediately rebalances a group after splits and merges.
func (s *Service) Reconcile(ctx context.Context, req *v1.ReconcileRequest) (*v1.ReconcileResponse, error) {
	t, g, err := s.deps.Records.ReadGroup(ctx, req.GetTopic(), req.GetGroup())
	if err == nil && g == nil {
		err = groupNotFoundError(req.GetTopic(), req.GetGroup())
	}
	if err == nil {
		g, err = s.deps.Records.ChangeGroup(ctx, metadata.GroupChange{
			TopicName: t.Name, Topic: t.UID, Group: req.GetGroup(), Change: group.Change{Kind: group.Rebalance},
		})
	}
	if err != nil {
		return nil, err
	}
	if g == nil {
		return nil, groupNotFoundError(req.GetTopic(), req.GetGroup())
	}
	return &v1.ReconcileResponse{Generation: g.Generation}, nil
}
