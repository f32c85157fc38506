package groups

// This file lets polls share their linearizable reads. Package internal/core/group explains why
// that is safe.

import (
	"context"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// longPollMS is the least wait_ms of a poll that may start from cached metadata. A caller with a
// shorter wait may take an empty page for proof that it has read its own writes.
const longPollMS = 1000

const maxCachedRevocations = 1 << 14

// isLongPoll reports whether a poll waits for records, and claims nothing about the end of a topic.
func isLongPoll(req *v1.PollRequest) bool {
	return req.GetWaitMs() >= longPollMS && !req.GetWantAtTail() && req.GetEnd() == ""
}

// loadPoller sets the topic and the group of m, and returns the cursors of its poll. Only a
// linearizable read can refuse the member or its cursors (INV-C15).
func (s *Service) loadPoller(ctx context.Context, m *member, req *v1.PollRequest) (pollCursors, error) {
	if isLongPoll(req) {
		t, g := s.deps.Records.CachedRecentGroup(req.GetTopic(), m.name, time.Duration(group.ViewLease))
		m.topic = t
		if m.setGroup(g) == nil && g.IsSettled() {
			if c, err := s.parsePoll(ctx, m, req); err == nil && g.AllowsCachedPoll(c.read) {
				return c, nil
			}
		}
	}
	if err := s.refreshMember(ctx, req.GetTopic(), m); err != nil {
		return pollCursors{}, err
	}
	return s.parsePoll(ctx, m, req)
}

// revocationCache has the members that this broker has seen with revoked ranges. A miss only delays
// a call.
type revocationCache struct {
	began    time.Time
	mu       sync.Mutex
	byMember lru.Map[group.MemberID, group.Revocation]
}

func (c *revocationCache) findDelay(m *member) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := c.byMember.Get(m.id)
	delay := r.Delay(m.group, storage.Time(time.Since(c.began)))
	c.byMember.Put(m.id, r)
	if c.byMember.Len() > maxCachedRevocations {
		c.byMember.RemoveOldest()
	}
	return time.Duration(delay)
}

// takeGroup is setGroup for a state that may reach the member. If that state revokes a range of the
// member, it first waits until no broker serves polls from an earlier one.
func (s *Service) takeGroup(ctx context.Context, m *member, g *group.Group) error {
	if err := m.setGroup(g); err != nil || !g.HasRevoked(m.id) {
		return err
	}
	return pause.For(ctx, s.revocations.findDelay(m))
}
