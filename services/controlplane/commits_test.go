package controlplane

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// gatherLink calls a broker, unless it has an error to return instead.
type gatherLink struct {
	to    *ControlPlane
	err   error
	calls int
}

func (l *gatherLink) Gather(ctx context.Context, req *intrav1.GatherRequest) (*intrav1.GatherResponse, error) {
	l.calls++
	if l.err != nil {
		return nil, l.err
	}
	return l.to.Gather(ctx, req)
}

func TestCommitIsRepeatedOnlyIfTheLeaderCannotHaveIt(t *testing.T) {
	t.Parallel()
	cl := newCluster(t).everywhere(func(c *Config) { c.BalanceAfter = time.Hour })
	for range 3 {
		cl.start(cl.add())
	}
	cl.settled(3, 0)
	topic := cl.nodes[0].create("orders")
	var leader, follower *ControlPlane
	testwait.Until(t, "the shard has a leader", func() bool {
		for _, cp := range cl.controlPlanes() {
			if id, known := cp.CoordinatorOf(topic.UID); known && id == cp.id.Broker {
				leader = cp
			} else if known {
				follower = cp
			}
		}
		return leader != nil && follower != nil
	})
	link := &gatherLink{to: leader}
	follower.deps.Commits = func(storage.BrokerID) (intrav1connect.CommitServiceClient, error) { return link, nil }
	var crowd []group.MemberID
	for i := range byte(100) {
		crowd = append(crowd, group.MemberID{1: i})
	}
	follower.routes.Load().find("orders").committers.Record(crowd, time.Now().Add(time.Hour)) // so that it lasts

	for i, tc := range []struct {
		name          string
		failure, want error
	}{
		{"delivered", nil, nil},
		{"a starting leader", connect.NewError(connect.CodeUnimplemented, "no such method"), nil},
		{"a stopped leader", &net.OpError{Op: "dial", Err: io.EOF}, nil},
		{"a broken connection", &net.OpError{Op: "read", Err: io.EOF}, storage.ErrOutcomeUnknown},
	} {
		link.err, link.calls = tc.failure, 0
		member := group.MemberID{byte(i + 1)}
		change := func(c group.Change) (*group.Group, error) {
			return follower.ChangeGroup(t.Context(),
				metadata.GroupChange{TopicName: "orders", Topic: topic.UID, Group: "g", Change: c})
		}
		start := metadata.Lineage{Topic: topic}.Beginning().Positions
		join := group.Change{Kind: group.Join, Member: member, SessionMS: group.MaxSessionMS, Start: start}
		if _, err := change(join); err != nil {
			t.Fatal(err)
		}
		g, err := change(group.Change{Kind: group.Heartbeat, Member: member})
		if !errors.Is(err, tc.want) || link.calls != 1 {
			t.Fatalf("%s: got %v after %d calls, want %v after one", tc.name, err, link.calls, tc.want)
		}
		isApplied := err == nil
		if !isApplied {
			if _, g, err = follower.ReadGroup(t.Context(), "orders", "g"); err != nil {
				t.Fatal(err)
			}
		}
		if g == nil || (g.Members[i].Heartbeats > 0) != isApplied {
			t.Errorf("%s: got group %+v, want the commit applied: %v", tc.name, g, isApplied)
		}
	}
}

// A paused leader can propose a batch after a later reset, which a Kafka commit would undo.
func TestKafkaCommitsAreNeverGathered(t *testing.T) {
	store := group.Change{Kind: group.Store, Member: group.MemberID{1}}
	cmd := &metadata.ChangeGroups{Changes: []metadata.GroupChange{{Change: store}}}
	if commit, _ := new(vnodeReplica).findWaitingCommit(cmd); commit != nil {
		t.Errorf("got the commit %+v to gather, want none", commit)
	}
}
