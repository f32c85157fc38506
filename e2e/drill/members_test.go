package drill

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
)

// readableIn and writableIn bound what an idle range takes to serve again after a fault ended.
const readableIn, writableIn = 15 * time.Second, 5 * time.Second

// addJoiners configures brokers that join the existing ones.
func (c *cluster) addJoiners(n int) (out []*node) {
	existing := c.nodes
	for range n {
		out = append(out, c.add(existing...))
	}
	return out
}

// begin starts brokers concurrently and waits until they are ready.
func begin(nodes ...*node) {
	for _, b := range nodes {
		b.Launch()
	}
	for _, b := range nodes {
		b.Await()
	}
}

// replicas sets the replication factor of all topics through one broker.
func (c *cluster) replicas(reported *node, n int32) {
	c.t.Helper()
	testcluster.Call(c.t, c.client(reported).Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Settings: &v1.PolicySettings{ReplicationFactor: &n},
	})
}

// decommission removes brokers concurrently, through a broker that remains.
func (c *cluster) decommission(reported *node, ids ...string) {
	c.t.Helper()
	for _, id := range ids {
		testcluster.Call(c.t, c.client(reported).Admin().SetBrokerState, &v1.SetBrokerStateRequest{
			Broker: id, State: "decommissioning",
		})
	}
}

// leave decommissions running brokers, which must then exit without errors.
func (c *cluster) leave(reported *node, nodes ...*node) {
	c.t.Helper()
	for _, b := range nodes {
		c.decommission(reported, b.ID)
	}
	testwait.NoError(c.t, "the decommissioned brokers exit", func() error {
		if slices.ContainsFunc(nodes, (*node).Running) {
			return fmt.Errorf("the brokers are %v", c.status(reported).GetBrokers())
		}
		return nil
	})
	for _, b := range nodes {
		if code := b.Wait(); code != 0 {
			c.t.Errorf("node %d was decommissioned and ends with exit code %d", b.Number, code)
		}
	}
}

// awaitConvergence waits until the cluster consists of these brokers and has no pending work.
func (c *cluster) awaitConvergence(members ...*node) {
	c.t.Helper()
	testwait.NoError(c.t, fmt.Sprintf("a cluster of %d has nothing left to do", len(members)), func() error {
		if why := c.pendingChange(members); why != "" {
			return errors.New(why)
		}
		return nil
	})
}

// pendingChange describes why the cluster has not converged on these members, or returns "".
func (c *cluster) pendingChange(members []*node) string {
	var ids []string
	for _, b := range members {
		ids = append(ids, b.ID)
	}
	votes := 1
	if len(members) >= 3 {
		votes = 3
	}
	groups := map[int32]bool{}
	for _, b := range members {
		s := c.status(b)
		if s == nil {
			return fmt.Sprintf("node %d does not answer", b.Number)
		}
		if len(s.GetBrokers()) != len(members) {
			return fmt.Sprintf("node %d knows %d brokers", b.Number, len(s.GetBrokers()))
		}
		for _, o := range s.GetBrokers() {
			if !slices.Contains(ids, o.GetId()) || !o.GetAlive() || o.GetAdministrativeState() != "active" ||
				len(o.GetWaits()) > 0 {
				return fmt.Sprintf("node %d says %v", b.Number, o)
			}
		}
		if n := s.GetCopies(); n.GetShortSegments()+n.GetComing()+n.GetShortOpen() > 0 {
			return fmt.Sprintf("node %d says that copies are missing: %v", b.Number, n)
		}
		for _, g := range s.GetGroups() {
			if g.GetLeader() != b.ID {
				continue // its leader knows what it waits for
			}
			if len(g.GetVoters()) != votes || g.GetWaits() != "" ||
				slices.ContainsFunc(g.GetVoters(), func(id string) bool { return !slices.Contains(ids, id) }) {
				return fmt.Sprintf("node %d leads %v", b.Number, g)
			}
			groups[g.GetVnode()] = true
		}
	}
	if len(groups) != 5 {
		return fmt.Sprintf("only the groups %v are led", groups)
	}
	// This request needs a quorum of every Raft group.
	res, err := c.client(members[0]).Admin().ListBlockedRanges(c.t.Context(), &v1.ListBlockedRangesRequest{})
	if err != nil || len(res.GetRanges())+len(res.GetUnansweredVnodes()) > 0 {
		return fmt.Sprintf("ranges are blocked: %v, %v", res, err)
	}
	return ""
}

// idle is a set of topics without background writes.
type idle struct {
	c       *cluster
	s       *client.Client
	keys    int // of each topic
	written map[string]*ledger
}

// createIdleTopics creates and writes to enough single-range topics to cover every metadata shard.
func (c *cluster) createIdleTopics() *idle { return c.quiet(8, 1) }

// quiet makes topics and writes to all of their ranges.
func (c *cluster) quiet(topics int, ranges int32) *idle {
	c.t.Helper()
	i := &idle{c: c, s: c.client(), keys: 4*int(ranges) - 3, written: map[string]*ledger{}}
	for n := range topics {
		name := fmt.Sprintf("idle-%d", n)
		testcluster.Call(c.t, i.s.Admin().CreateTopic, &v1.CreateTopicRequest{
			Name: name, Nonce: name, InitialRanges: ranges,
		})
		i.written[name] = newLedger()
	}
	i.write(testwait.Limit)
	return i
}

func (i *idle) write(limit time.Duration) {
	i.each(limit, "written", func(ctx context.Context, name string, l *ledger) error {
		for k := range i.keys {
			key := fmt.Sprint(name, k)
			n := l.acked[key]
			if err := i.s.Produce(ctx, name, client.Record{Key: []byte(key), Value: fmt.Append(nil, n)}); err != nil {
				return err
			}
			l.acked[key] = n + 1
		}
		return nil
	})
}

// each calls f for all topics at once.
func (i *idle) each(limit time.Duration, what string, f func(ctx context.Context, name string, l *ledger) error) {
	i.c.t.Helper()
	ctx, cancel := context.WithTimeout(i.c.t.Context(), limit)
	defer cancel()
	began := time.Now()
	var all sync.WaitGroup
	var once sync.Once
	for name, l := range i.written {
		all.Go(func() {
			if err := f(ctx, name, l); err != nil {
				i.c.t.Errorf("the range of topic %s cannot be %s in %v: %v", name, what, limit, err)
				once.Do(func() {
					res, err := i.s.Admin().ListBlockedRanges(i.c.t.Context(), &v1.ListBlockedRangesRequest{})
					i.c.t.Logf("its segments are %v; blocked are %v, %v", i.c.segments(name), res, err)
				})
			}
		})
	}
	all.Wait()
	i.c.t.Logf("all idle ranges are %s after %v", what, time.Since(began).Round(time.Millisecond))
}

// checkAvailableWithout checks availability while a broker known to the clients is offline.
func (i *idle) checkAvailableWithout(victim *node) {
	i.c.t.Helper()
	var servers []string
	for _, b := range i.c.nodes {
		if b != victim {
			servers = append(servers, b.URL())
		}
	}
	all := i.s
	defer func() { i.s = all }()
	i.s = testcluster.OpenClient(i.c.t, client.Config{Servers: servers, RequestTimeout: 5 * time.Second})
	i.checkAvailable()
}

// checkAvailable checks after a fault that every idle range is readable before any write, and then
// writable.
func (i *idle) checkAvailable() {
	i.c.t.Helper()
	began := time.Now()
	i.read()
	i.write(readableIn + writableIn - time.Since(began))
}

// read verifies the contents of all idle ranges.
func (i *idle) read() {
	i.c.t.Helper()
	i.each(readableIn, "read", func(ctx context.Context, name string, l *ledger) error {
		var got []entry
		if err := consume(ctx, i.s, name, client.ConsumeConfig{ExitAtEnd: true},
			func(e entry) { got = append(got, e) }); err != nil {
			return err
		}
		return l.verifyRecords(got)
	})
}

// follow consumes continuously. Call the returned function after writes have stopped; it waits
// until every acknowledged record has been read.
func (c *cluster) follow(l *ledger) (finish func()) {
	c.t.Helper()
	ctx, cancel := context.WithCancel(context.WithoutCancel(c.t.Context()))
	s := c.client()
	var mu sync.Mutex // guards got
	var got []entry
	ended := make(chan error, 1)
	go func() {
		ended <- consume(ctx, s, topic, client.ConsumeConfig{}, func(e entry) {
			mu.Lock()
			defer mu.Unlock()
			got = append(got, e)
		})
	}()
	c.t.Cleanup(cancel)
	return func() {
		c.t.Helper()
		defer cancel()
		var fault error
		defer func() {
			if fault != nil {
				c.t.Errorf("continuous consumer: %v", fault)
			}
		}()
		testwait.Until(c.t, "all is read by who read all the time", func() bool {
			select {
			case err := <-ended:
				c.t.Fatalf("the continuous consumer stopped: %v", err)
			default:
			}
			mu.Lock()
			defer mu.Unlock()
			fault = l.verifyRecords(got)
			return fault == nil
		})
	}
}

// busy is a cluster that is written to and read all the time.
type busy struct {
	*ledger
	*idle
	end func()
}

// use makes the topics and begins to write and read.
func (c *cluster) use() *busy {
	c.t.Helper()
	c.create(4)
	u := &busy{ledger: newLedger(), idle: c.createIdleTopics()}
	stop, finish := c.load(u.ledger, 3), c.follow(u.ledger)
	u.end = func() {
		c.t.Helper()
		stop()
		finish()
		c.check(u.ledger)
	}
	u.grow(c.t, 200)
	return u
}

// votes counts the Raft groups in which a broker is a voter, according to their leaders among the
// other brokers. It returns -1 if a group has no leader.
func (c *cluster) votes(others []*node, of *node) (n int) {
	led := 0
	for _, b := range others {
		for _, g := range c.status(b).GetGroups() {
			if g.GetLeader() != b.ID {
				continue
			}
			led++
			if slices.Contains(g.GetVoters(), of.ID) {
				n++
			}
		}
	}
	if led < 5 {
		return -1
	}
	return n
}

// voter is the broker that votes in most metadata groups.
func (c *cluster) voter(members []*node) *node {
	c.t.Helper()
	best := slices.MaxFunc(members, func(a, b *node) int { return c.votes(members, a) - c.votes(members, b) })
	if c.votes(members, best) < 1 {
		c.t.Fatal(errNoFault)
	}
	return best
}

// createUnreplicatedTopics creates topics with one replica and one record each.
func (c *cluster) createUnreplicatedTopics() (names []string) {
	c.t.Helper()
	s, one := c.client(), int32(1)
	if _, err := s.Admin().CreatePolicy(c.t.Context(), &v1.CreatePolicyRequest{
		Name: "single", Settings: &v1.PolicySettings{ReplicationFactor: &one},
	}); err != nil {
		c.t.Fatal(err)
	}
	for n := range 8 {
		name := fmt.Sprintf("single-%d", n)
		testcluster.Call(c.t, s.Admin().CreateTopic, &v1.CreateTopicRequest{
			Name: name, Nonce: name, InitialRanges: 1, Policy: "single",
		})
		err := s.Produce(c.t.Context(), name, client.Record{Value: []byte("0")})
		if err != nil {
			c.t.Fatal(err)
		}
		names = append(names, name)
	}
	return names
}

// topicsOnlyOn returns the topics whose sole replica is on one of the brokers, and their segments
// as the recovery output names them.
func (c *cluster) topicsOnlyOn(topics []string, nodes []*node) map[string]string {
	out := map[string]string{}
	for _, name := range topics {
		for _, seg := range c.segments(name) {
			if slices.ContainsFunc(nodes, func(b *node) bool {
				return slices.Equal(seg.GetReplicas(), []string{b.ID})
			}) {
				out[name] = "topic " + name + ", segment " + seg.GetId()
			}
		}
	}
	return out
}

// expectGaps checks that consumers of entirely lost topics get a gap and reach the end.
func (c *cluster) expectGaps(lost map[string]string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), readableIn)
	defer cancel()
	for name := range lost {
		gaps, records := 0, 0
		err := consume(ctx, c.client(), name, client.ConsumeConfig{ExitAtEnd: true, OnGap: func(g client.Gap) {
			if g.Lost {
				gaps++
			}
		}}, func(entry) { records++ })
		if err != nil || gaps != 1 || records > 0 {
			c.t.Errorf("topic %s, which is lost: %d records, %d gaps, %v", name, records, gaps, err)
		}
	}
}
