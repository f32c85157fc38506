package scenarios

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/broker"
)

// team runs members of the Kafka group "g", and collects what they consume.
type team struct {
	*fixture
	mu  sync.Mutex
	got []*kgo.Record
}

// newTeam creates the topic.
func (f *fixture) newTeam(partitions int32) *team {
	call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: partitions})
	return &team{fixture: f}
}

// add starts a member that commits each poll before it allows a rebalance. It rebalances eagerly:
// in a cooperative rebalance, a commit would wait for a mutex of the client, and stop the clock.
func (m *team) add(options ...kgo.Opt) (stop func()) {
	sockets := m.ClientHost.StartProcess()
	// Every failure looks like a timeout. If franz-go asks a killed broker for the coordinator and
	// is refused, it asks only one other broker. During an election, it then gives up its session
	// and joins again, which causes a rebalance.
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := sockets.Dial(ctx, network, address)
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: network, Err: os.ErrDeadlineExceeded}
		}
		return conn, nil
	}
	k := m.newKafka(append([]kgo.Opt{
		kgo.ConsumerGroup("g"), kgo.ConsumeTopics(topic), kgo.Balancers(kgo.RoundRobinBalancer()),
		kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(), kgo.HeartbeatInterval(500 * time.Millisecond),
		// The member keeps its session, however long a failover takes.
		kgo.SessionTimeout(world.Patience), kgo.RequestRetries(math.MaxInt32), kgo.Dialer(dial),
		kgo.RetryBackoffFn(func(int) time.Duration { return 200 * time.Millisecond }),
	}, options...)...)
	ctx, cancel := context.WithCancel(m.ctx)
	var running sync.WaitGroup
	running.Go(func() {
		defer sockets.Kill()
		defer k.Close()
		for ; ctx.Err() == nil; k.AllowRebalance() {
			records := k.PollFetches(ctx).Records()
			for len(records) > 0 && k.CommitRecords(ctx, records...) != nil && ctx.Err() == nil {
				_ = pause.For(ctx, 100*time.Millisecond)
			}
			m.mu.Lock()
			m.got = append(m.got, records...)
			m.mu.Unlock()
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// pass sends records, and requires that the members consume and commit exactly these next.
func (m *team) pass(records []*kgo.Record) {
	m.t.Helper()
	m.sendWithKafka(records)
	var got []*kgo.Record
	m.until("the group has consumed the records", func() bool {
		m.mu.Lock()
		defer m.mu.Unlock()
		got, m.got = append(got, m.got...), nil
		return len(got) >= len(records)
	})
	m.requireSameRecords(got, records)
}

func (m *team) describe() *v1.DescribeGroupResponse {
	return call(m.fixture, m.Client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: topic, Group: "g"})
}

// awaitMembers waits until the group has n members, which share the partitions evenly.
func (m *team) awaitMembers(n int) (g *v1.DescribeGroupResponse) {
	m.t.Helper()
	isUneven := func(member *v1.GroupMemberInfo) bool { return int(member.GetRanges())*n != len(g.GetPositions()) }
	m.await("the group is balanced", func() error {
		if g = m.describe(); len(g.GetMembers()) != n || slices.ContainsFunc(g.GetMembers(), isUneven) {
			return fmt.Errorf("it is %v", g)
		}
		return nil
	})
	return g
}

func (m *team) findCoordinator() *world.Broker {
	m.t.Helper()
	all, i := m.Running(), -1
	m.until("the group has a coordinator", func() bool {
		res := ask[*kmsg.FindCoordinatorResponse](m.fixture, all[0], &kmsg.FindCoordinatorRequest{CoordinatorKey: "g"})
		address := fmt.Sprint(res.Host, ":", res.Port)
		i = slices.IndexFunc(all, func(b *world.Broker) bool { return b.Config.Kafka == address })
		return res.ErrorCode == 0 && i >= 0
	})
	return all[i]
}

func TestKafkaGroupSurvivesTheLossOfItsCoordinator(t *testing.T) {
	inv.Covers(t, "INV-W4", "INV-W8")
	simulate(t, setup{}, func(f *fixture) {
		m := f.newTeam(4)
		leave := m.add()
		defer leave()
		m.pass(numbered(0, 100, 4))
		vanish := m.add(kgo.InstanceID("static"))
		defer vanish()
		before := m.awaitMembers(2)
		for i := 1; i <= 3; i++ {
			b := m.findCoordinator()
			f.Kill(b)
			m.pass(numbered(i*100, i*100+100, 4))
			f.start(b)
		}
		if after := m.describe(); after.GetGeneration() != before.GetGeneration() {
			f.t.Fatalf("a failover caused a rebalance: %v", after)
		}
		leave()
		vanish()
		// A static member does not leave. It returns with a short session, which the next
		// coordinator must expire.
		vanishAgain := m.add(kgo.InstanceID("static"), kgo.SessionTimeout(5*time.Second))
		defer vanishAgain()
		f.until("the member has returned", func() bool {
			members := m.describe().GetMembers()
			return len(members) == 1 && !strings.Contains(before.String(), members[0].GetMember())
		})
		m.awaitMembers(1)
		vanishAgain()
		f.Kill(m.findCoordinator())
		m.awaitMembers(0)
	})
}

func TestKafkaGroupWorksIfItsShardLeaderHasNoListener(t *testing.T) {
	simulate(t, setup{configure: func(c *broker.Config) { c.Kafka, c.Vnodes = "", 1 }}, func(f *fixture) {
		listening := f.addStopped(1)[0]
		listening.Config.Kafka = listening.Host.Addr(9092)
		f.start(listening)
		m := f.newTeam(2)
		leave := m.add()
		defer leave()
		m.pass(numbered(0, 100, 2))
		defer m.add()()
		m.awaitMembers(2)
		leave()
		m.pass(numbered(100, 200, 2))
		listed := call(f, f.Client.Groups().ListGroups, &v1.ListGroupsRequest{WithLag: true}).GetGroups()[0]
		if !listed.GetKafka() || listed.LagMs == nil || listed.GetLag() != 0 {
			f.t.Errorf("got %v, want no lag", listed)
		}
		for _, g := range call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{}).GetGroups() {
			if g.GetLeader() == idOf(listening) {
				f.t.Errorf("the coordinator leads %v", g)
			}
		}
	})
}

func TestOutageIsNotAMissingOffset(t *testing.T) {
	inv.Covers(t, "INV-W4")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 4, "")
		f.Brokers()[1].Stop()
		f.Brokers()[2].Stop()
		p := ask[*kmsg.OffsetFetchResponse](f, f.Brokers()[0], &kmsg.OffsetFetchRequest{
			Group: "g", Topics: []kmsg.OffsetFetchRequestTopic{{Topic: topic, Partitions: []int32{0}}},
		}).Topics[0].Partitions[0]
		f.requireError(kerr.ErrorForCode(p.ErrorCode), kerr.CoordinatorLoadInProgress)
		if p.Offset != -1 || *p.Metadata != "" {
			f.t.Errorf("got the offset %d with %q, want none", p.Offset, *p.Metadata)
		}
	})
}

// TestClientsSurviveEveryRetryableCode in e2e/kafka shows that clients survive both failures.
func TestIsolatedBrokerMakesClientsFetchOffsetsElsewhere(t *testing.T) {
	inv.Covers(t, "INV-W4")
	simulate(t, setup{}, func(f *fixture) {
		isolated := f.newTeam(1).findCoordinator()
		f.isolate([]*world.Broker{isolated}, without(f.Brokers(), isolated))
		f.until("the broker knows that it is isolated", func() bool {
			find := &kmsg.FindCoordinatorRequest{CoordinatorKey: "g"}
			return ask[*kmsg.FindCoordinatorResponse](f, isolated, find).ErrorCode != 0
		})
		for name, topics := range map[string][]kmsg.OffsetFetchRequestGroupTopic{
			"all topics":    nil,
			"a topic by ID": {{TopicID: [16]byte{1}, Partitions: []int32{0}}},
		} {
			k := f.newKafka(kgo.SeedBrokers(isolated.Config.Kafka), kgo.RequestTimeoutOverhead(time.Minute))
			req := &kmsg.OffsetFetchRequest{Groups: []kmsg.OffsetFetchRequestGroup{{Group: "g", Topics: topics}}}
			res, err := req.RequestWith(f.ctx, k.SeedBrokers()[0])
			f.must(err)
			f.requireError(kerr.ErrorForCode(res.Groups[0].ErrorCode), kerr.CoordinatorLoadInProgress)
			if _, err := req.RequestWith(f.ctx, k.SeedBrokers()[0]); !errors.Is(err, io.EOF) {
				f.t.Errorf("a repeated request for %s gives %v, want a closed connection", name, err)
			}
		}
	})
}

func TestGroupOfTheConsumerProtocolResumesAfterARestore(t *testing.T) {
	inv.Covers(t, "INV-W8")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		protocol := []kgo.Opt{kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer())}
		m := f.newTeam(4)
		vanish := m.add(append(protocol, kgo.InstanceID("static"))...) // the bucket's group has a member
		m.pass(numbered(0, 100, 4))
		vanish()
		f.run("tiering", "flush")
		next, result := f.restoreElsewhere(func(*fixture) {})
		next.requireExit(result, 0, "")

		m = &team{fixture: next}
		leave := m.add(protocol...)
		defer leave()
		m.pass(numbered(100, 200, 4))
	})
}
