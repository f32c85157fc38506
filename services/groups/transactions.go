package groups

import (
	"context"
	"errors"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// transactionWait is how long a call waits for the transactions that can move a position.
const transactionWait = time.Second

// PreparePosition returns what a native transaction commits for a member, which can be nothing.
// check returns nil if the member may still commit it. Errors: MEMBER_GONE, and those of Commit.
func (s *Service) PreparePosition(
	ctx context.Context, req *v1.TransactPosition,
) (_ *metadata.Topic, p transaction.Position, check func(context.Context) error, _ error) {
	if req.GetCursor() == "" {
		return nil, p, nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "the position has no cursor: send one from Poll")
	}
	m, err := s.findMember(ctx, req.GetTopic(), req.GetGroup(), req.GetMember())
	if err != nil {
		return nil, p, nil, err
	}
	done, err := s.parseCommit(ctx, m, req.GetCursor(), req)
	if err != nil {
		return nil, p, nil, err
	}
	p = transaction.Position{Topic: m.topic.UID, Name: m.topic.Name, Group: m.name, Origin: m.group.Origin}
	if p.At, err = group.ListAdvances(m.group, done, m.lineage()); err != nil {
		return nil, p, nil, m.wrapLostRange(err)
	}
	return m.topic, p, func(ctx context.Context) error {
		if err := s.refreshMember(ctx, p.Name, m); err != nil {
			return err
		}
		return m.wrapLostRange(group.CheckOwned(m.group, done, p.At))
	}, nil
}

// wrapLostRange makes a member start again, because it cannot commit a part of its work.
func (m *member) wrapLostRange(err error) error {
	if err == nil {
		return nil
	}
	return rpc.Fail(v1.Reason_MEMBER_GONE, nil,
		"member %s of group %s: %v: leave the group, and join again to resume from the committed position",
		m.id, m.name, err)
}

// awaitGained waits for the transactions that can move the positions that a member has got since
// its cursor, and then reads the group again (INV-X4). If it reports false, the member must keep
// that cursor. m.topic must be as new as m.group.
func (s *Service) awaitGained(ctx context.Context, m *member, cursor group.Cursor) (settled bool, _ error) {
	if !m.topic.Transactions.Has(topicconfig.Input) {
		return true, nil
	}
	wait, cancel := context.WithTimeout(ctx, min(transactionWait, time.Duration(m.info.SessionMS)*time.Millisecond/4))
	defer cancel()
	for since := cursor.Generation; ; {
		gained := group.ListGained(m.group, m.id, since)
		since = m.group.Generation
		if len(gained) == 0 {
			return true, nil
		}
		err := s.deps.Await(wait, transaction.OnSlices(m.topic.UID, m.name, gained))
		if errors.Is(err, transaction.ErrBusy) || (err != nil && wait.Err() != nil) {
			return false, nil
		}
		if err == nil {
			err = s.refreshMember(ctx, m.topic.Name, m)
		}
		if err != nil {
			return false, err
		}
	}
}

// AwaitOffsets waits for the transactions that would overwrite a change of a Kafka group's offsets.
// t must be current. A native group needs no wait: see group.Advance.
func (s *Service) AwaitOffsets(ctx context.Context, t *metadata.Topic, name string) error {
	if !t.Transactions.Has(topicconfig.Input) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, 2*transactionWait)
	defer cancel()
	if err := s.deps.Await(ctx, transaction.OnGroup(t.UID, name)); err != nil {
		return fmt.Errorf("a transaction has offsets of group %.250q: %w", name, err)
	}
	return nil
}
