package kafka

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// team runs members of the group "g" on the topic "t", and collects what they consume.
type team struct {
	*cluster
	mu  sync.Mutex
	got []*kgo.Record
}

// OnGroupManageError is called when a member gives up its session.
func (m *team) OnGroupManageError(err error) { m.t.Log("a member joins again: ", err) }

// add starts a member that commits each poll before it allows a rebalance.
func (m *team) add(options ...kgo.Opt) (leave func()) {
	k := m.connect(append([]kgo.Opt{
		kgo.ConsumerGroup("g"),
		kgo.ConsumeTopics("t"),
		kgo.DisableAutoCommit(), kgo.WithHooks(m),
		kgo.BlockRebalanceOnPoll(),
		kgo.HeartbeatInterval(200 * time.Millisecond),
		kgo.FetchMaxWait(200 * time.Millisecond),
		// The member keeps its session, however busy the machine is.
		kgo.SessionTimeout(testwait.Limit), kgo.RequestRetries(math.MaxInt32), kgo.AlwaysRetryEOF(),
		kgo.RetryBackoffFn(func(int) time.Duration { return 200 * time.Millisecond }),
	}, options...)...)
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		defer k.Close()
		for ctx.Err() == nil {
			records := k.PollFetches(ctx).Records()
			for len(records) > 0 && k.CommitRecords(ctx, records...) != nil && ctx.Err() == nil {
				m.t.Log("retrying a commit")
				_ = pause.For(ctx, 100*time.Millisecond)
			}
			m.mu.Lock()
			m.got = append(m.got, records...)
			m.mu.Unlock()
			k.AllowRebalance()
		}
	})
	m.t.Cleanup(running.Wait)
	return func() { cancel(); running.Wait() }
}

// expect checks that the members consume and commit exactly these records next.
func (m *team) expect(records []*kgo.Record) {
	m.t.Helper()
	var got []*kgo.Record
	testwait.Until(m.t, "the group has consumed the records", func() bool {
		m.mu.Lock()
		defer m.mu.Unlock()
		got, m.got = append(got, m.got...), nil
		return len(got) >= len(records)
	})
	ledger{}.add(records...).wantEqual(m.t, got)
}

func (c *cluster) describeGroup() *v1.DescribeGroupResponse {
	return testcluster.Call(c.t, c.native.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: "t", Group: "g"})
}

// awaitMembers waits until the group has n members, which share the partitions evenly.
func (c *cluster) awaitMembers(n int) *v1.DescribeGroupResponse {
	c.t.Helper()
	return testwait.Value(c.t, "the group is balanced", func() (*v1.DescribeGroupResponse, error) {
		g := c.describeGroup()
		if len(g.GetMembers()) != n || slices.ContainsFunc(g.GetMembers(), func(m *v1.GroupMemberInfo) bool {
			return int(m.GetRanges())*n != len(g.GetPositions())
		}) {
			return nil, fmt.Errorf("%v", g)
		}
		return g, nil
	})
}

func (c *cluster) wantLag(want uint64) {
	c.t.Helper()
	req := &v1.ListGroupsRequest{Prefix: "g", WithLag: true}
	g := testcluster.Call(c.t, c.native.Groups().ListGroups, req).GetGroups()[0]
	if !g.GetKafka() || g.LagMs == nil || g.GetLag() != want {
		c.t.Fatalf("got %v, want a lag of %d", g, want)
	}
}

// findCoordinator returns the index of the broker that coordinates the group.
func (c *cluster) findCoordinator() int {
	return testwait.Value(c.t, "the group has a coordinator", func() (int, error) {
		res := c.dial(0).call(&kmsg.FindCoordinatorRequest{CoordinatorKey: "g"}).(*kmsg.FindCoordinatorResponse)
		return slices.Index(c.seeds, fmt.Sprint(res.Host, ":", res.Port)), kerr.ErrorForCode(res.ErrorCode)
	})
}

// commit commits without being a member.
func (w wire) commit(group, topic string, at place, text string) error {
	p := []kmsg.OffsetCommitRequestTopicPartition{{Partition: at.partition, Offset: at.offset, Metadata: &text}}
	res := w.call(&kmsg.OffsetCommitRequest{
		Version:    7,
		Group:      group,
		Generation: -1,
		Topics:     []kmsg.OffsetCommitRequestTopic{{Topic: topic, Partitions: p}},
	})
	return kerr.ErrorForCode(res.(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode)
}

// wantCommitted checks the offset and metadata of partition 0.
func (w wire) wantCommitted(group, topic string, offset int64, text string, err error) {
	w.t.Helper()
	p := w.call(&kmsg.OffsetFetchRequest{
		Version: 5, Group: group, Topics: []kmsg.OffsetFetchRequestTopic{{Topic: topic, Partitions: []int32{0}}},
	}).(*kmsg.OffsetFetchResponse).Topics[0].Partitions[0]
	wantError(w.t, kerr.ErrorForCode(p.ErrorCode), err)
	if p.Offset != offset || *p.Metadata != text {
		w.t.Fatalf("got %d %q, want %d %q", p.Offset, *p.Metadata, offset, text)
	}
}

func (w wire) deleteGroup(name string) error {
	res := w.call(&kmsg.DeleteGroupsRequest{Groups: []string{name}})
	return kerr.ErrorForCode(res.(*kmsg.DeleteGroupsResponse).Groups[0].ErrorCode)
}

func (w wire) describeGroup(name string) kmsg.DescribeGroupsResponseGroup {
	return w.call(&kmsg.DescribeGroupsRequest{Groups: []string{name}}).(*kmsg.DescribeGroupsResponse).Groups[0]
}
