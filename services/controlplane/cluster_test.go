package controlplane

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testrace"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

// cluster is some brokers' control planes on loopback, with a stand-in for membership.
type cluster struct {
	t     *testing.T
	id    storage.ClusterID
	nodes []*peer
	tls   rafttransport.Security

	gone     int // brokers that are not in nodes any more
	settings func(*Config)
	level    storage.Level // supported feature level; 0 means current

	manualSplits bool

	mu   sync.Mutex
	book map[storage.BrokerID]string
	dead map[storage.BrokerID]bool
	cut  map[storage.BrokerID]bool // its calls to others, and theirs to it, fail
	away map[storage.BrokerID]time.Duration
}

// peer is one broker's directory and control plane.
type peer struct {
	cl   *cluster
	id   storage.BrokerID
	cfg  Config
	zone string
	boot storage.Boot
	new  Identity // of the next start, without generation
	// insists makes an existing member wait for an answer to its request for admission, as a new
	// broker does.
	insists bool
	omitted []Omitted // what it has saved; guarded by cl.mu
	// minGeneration is set if a cluster recovery has left it out.
	minGeneration uint32

	cp   *ControlPlane
	ran  chan error
	stop context.CancelFunc
}

func (cl *cluster) Returns(storage.BrokerID) uint64 { return 0 }

func (cl *cluster) RaftAddress(b storage.BrokerID) (string, bool) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	a, ok := cl.book[b]
	return a, ok
}

func (cl *cluster) alive(b storage.BrokerID) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return !cl.dead[b]
}

func (cl *cluster) absent(b storage.BrokerID) time.Duration {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.away[b]
}

// isCut stands in for the health monitor. Raft traffic still flows, so a cut leader must step down.
func (cl *cluster) isCut(b storage.BrokerID) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.cut[b]
}

// probe simulates the probe RPC.
func (cl *cluster) probe(ctx context.Context, b storage.BrokerID, group uint64, number uint32) (storage.Boot, error) {
	var cp *ControlPlane
	cl.set(func() {
		if i := slices.IndexFunc(cl.nodes, func(p *peer) bool { return p.id == b }); i >= 0 && !cl.cut[b] {
			cp = cl.nodes[i].cp
		}
	})
	if cp == nil {
		return 0, storage.ErrUnavailable
	}
	return cp.Reconciler.Replica(ctx, group, number)
}

// tell asks all others what they know of a broker.
func (cl *cluster) tell(ctx context.Context, b storage.BrokerID) (reported Assignment, err error) {
	var others []*ControlPlane
	cl.set(func() {
		for _, p := range cl.nodes {
			if p.id != b && p.cp != nil && !cl.cut[b] {
				others = append(others, p.cp)
			}
		}
	})
	reported.Numbers = map[uint64]uint32{}
	for _, cp := range others {
		t, err := cp.Reconciler.Numbers(ctx, b)
		if err != nil {
			return reported, err
		}
		reported.Removed = reported.Removed || t.Removed
		reported.Recoveries = append(reported.Recoveries, t.Recoveries...)
		for g, n := range t.Numbers {
			reported.Numbers[g] = max(reported.Numbers[g], n)
		}
	}
	return reported, nil
}

func (cl *cluster) set(f func()) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	f()
}

// everywhere changes the settings of brokers to come.
func (cl *cluster) everywhere(f func(*Config)) *cluster {
	cl.settings = f
	return cl
}

func newCluster(t *testing.T) *cluster {
	testhost.TakeSlot(t)
	var id storage.ClusterID // unique, because a moved snapshot is looked up in all directories of the process
	_, _ = rand.Read(id[:])
	return &cluster{
		t: t, id: id, book: map[storage.BrokerID]string{}, dead: map[storage.BrokerID]bool{},
		cut: map[storage.BrokerID]bool{}, away: map[storage.BrokerID]time.Duration{},
	}
}

// add creates a broker with an empty disk. The first one bootstraps.
func (cl *cluster) add() *peer {
	cl.t.Helper()
	n := len(cl.nodes) + cl.gone
	address := testport.Reserve(cl.t, 1)[0]
	p := &peer{
		cl: cl, id: storage.BrokerID(0x1111_0000_0000_0000 * uint64(n+1)), zone: fmt.Sprintf("z%d", n%3), cfg: Config{
			Dir: filepath.Join(cl.t.TempDir(), "raft"), RaftAddress: address, Vnodes: 4,
			ElectionTimeout: testhost.ElectionTimeout, CommandTimeout: time.Minute, InitialBrokers: 3},
	}
	p.new = Identity{Cluster: cl.id, Broker: p.id, Bootstrapping: n == 0, Joining: n > 0}
	if cl.settings != nil {
		cl.settings(&p.cfg)
	}
	cl.set(func() { cl.nodes, cl.book[p.id] = append(cl.nodes, p), address })
	cl.t.Cleanup(func() { p.kill() })
	return p
}

// start boots a broker, first requesting admission from a running member if it needs one.
func (p *peer) start() error {
	ctx, cancel := context.WithTimeout(p.cl.t.Context(), time.Minute)
	defer cancel()
	id := p.new
	if !id.Bootstrapping {
		a, err := p.requestAdmission(ctx)
		if p.insists || id.Joining {
			for isTransient(err) && pause.For(ctx, 10*time.Millisecond) == nil {
				a, err = p.requestAdmission(ctx)
			}
		}
		if errors.Is(err, storage.ErrDataDirRefused) || (err != nil && id.Joining) {
			return err
		}
		id.Generation = a.Generation // zero if no member responded, and then registration decides
	}
	var cp *ControlPlane
	history := redundancy.NewHistory(p.cfg.withDefaults().ReplaceAfter, redundancy.HistoryDeps{
		Absent: p.cl.absent, Now: time.Now, State: func() *root.State { return cp.CachedState() },
		Brokers: func() (out []placement.Broker) {
			for _, b := range cp.CachedState().Brokers {
				out = append(out, placement.Broker{ID: b.ID, Absent: p.cl.absent(b.ID) > 0})
			}
			return out
		},
	})
	cp, err := Open(ctx, p.cfg, id, Deps{
		Logger: slog.New(slog.NewTextHandler(p.cl.t.Output(), nil)).With("node", p.id), Addresses: p.cl,
		Alive: p.cl.alive, Brokers: history.Brokers, TLS: p.cl.tls, Attributes: map[string]string{"zone": p.zone},
		Probe: p.cl.probe, Impaired: p.cl.isCut, Level: p.cl.level, manualSplits: p.cl.manualSplits,
		Ask: func(ctx context.Context, _ time.Duration) (Assignment, error) { return p.cl.tell(ctx, p.id) },
		KeepOmitted: func(state Omitted) error {
			p.cl.set(func() { p.omitted = append(p.omitted, state) })
			return nil
		},
	})
	if err != nil {
		return err
	}
	p.boot++
	runs, stop := context.WithCancel(context.WithoutCancel(ctx))
	p.ran, p.stop = make(chan error, 1), stop
	p.cl.set(func() { p.cp = cp })
	go func() { p.ran <- cp.Run(runs) }()
	p.cl.set(func() { p.cl.dead[p.id], p.cl.away[p.id] = false, 0 })
	if err := cp.Register(ctx, p.boot, uint64(p.boot), map[string]string{
		"api": "127.0.0.1:1", "rpc": "127.0.0.1:2",
	}); err != nil {
		return err
	}
	p.new.Bootstrapping, p.new.Joining = false, false
	return nil
}

// requestAdmission asks each running broker once, until one admits or refuses this one.
func (p *peer) requestAdmission(ctx context.Context) (a Admission, err error) {
	patience := time.Second // the timeout that existing members use
	if p.insists || p.new.Joining {
		patience = time.Minute
	}
	err = storage.ErrUnavailable
	for _, o := range p.cl.controlPlanes() {
		asking, cancel := context.WithTimeout(ctx, patience)
		a, err = o.Admit(asking, AdmitRequest{
			Broker: p.id, Addresses: map[string]string{"raft": p.cfg.RaftAddress},
			Attributes: map[string]string{"zone": p.zone}, Level: cmp.Or(p.cl.level, storage.CurrentLevel),
			Again: p.minGeneration > 0, MinGeneration: p.minGeneration,
		})
		cancel()
		if err == nil || errors.Is(err, storage.ErrDataDirRefused) {
			break
		}
	}
	return a, err
}

// kill ends a broker as a crash does: nothing is handed over.
func (p *peer) kill() {
	if p.cp == nil {
		return
	}
	p.stop()
	<-p.ran
	cp := p.cp
	p.cl.set(func() { p.cp, p.cl.dead[p.id] = nil, true })
	_ = cp.Close()
}

func (cl *cluster) start(ps ...*peer) {
	cl.t.Helper()
	var g errgroup.Group
	for _, p := range ps {
		g.Go(func() error {
			if err := p.start(); err != nil {
				return fmt.Errorf("broker %s: %w", p.id, err)
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		cl.t.Fatal(err)
	}
}

// controlPlanes are those that run at this moment, also while others start.
func (cl *cluster) controlPlanes() (run []*ControlPlane) {
	cl.set(func() {
		for _, p := range cl.nodes {
			if p.cp != nil {
				run = append(run, p.cp)
			}
		}
	})
	return run
}

func (cl *cluster) running() []*peer {
	return slices.DeleteFunc(slices.Clone(cl.nodes), func(p *peer) bool { return p.cp == nil })
}

// settled waits until every running broker sees the given numbers of voters and non-voters in every
// group.
func (cl *cluster) settled(voters, nonVoting int) {
	cl.t.Helper()
	cl.settledGroups(5, voters, nonVoting)
}

func (cl *cluster) settledGroups(count, voters, nonVoting int) {
	cl.t.Helper()
	testwait.NoError(cl.t, "the Raft groups are settled", func() error {
		for _, p := range cl.running() {
			groups := p.cp.RaftGroups()
			if len(groups) != count {
				return fmt.Errorf("%s has %d groups", p.id, len(groups))
			}
			for _, g := range groups {
				if len(g.Voters) != voters || len(g.NonVoting) != nonVoting || g.Leader == 0 {
					return fmt.Errorf("%s sees %+v", p.id, g)
				}
			}
		}
		return nil
	})
}

// awaitVotesLeave waits until the first broker sees three voters in every group, none of them p.
func (cl *cluster) awaitVotesLeave(p *peer) {
	cl.t.Helper()
	testwait.NoError(cl.t, "the votes of "+p.id.String()+" have moved", func() error {
		for _, g := range cl.nodes[0].cp.RaftGroups() {
			if slices.Contains(g.Voters, p.id) || len(g.Voters) != 3 {
				return fmt.Errorf("%+v", g)
			}
		}
		return nil
	})
}

// awaitStatus waits until the broker's status satisfies ok.
func (p *peer) awaitStatus(what string, ok func(Status) bool) {
	p.cl.t.Helper()
	testwait.NoError(p.cl.t, what, func() error {
		if st := p.cp.Status(); !ok(st) {
			return fmt.Errorf("the status is %+v", st)
		}
		return nil
	})
}

// isTransient reports whether an election or a slow broker can explain an error.
func isTransient(err error) bool {
	return errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrOutcomeUnknown)
}

// answerOf repeats an idempotent call until its result is not transient. Most calls need no such
// help, because they wait out elections within the command timeout. Admit and RemoveBroker do not.
func answerOf(t *testing.T, call func() error) (err error) {
	t.Helper()
	testwait.NoError(t, "the call has a definite result", func() error {
		if err = call(); isTransient(err) {
			return err
		}
		return nil
	})
	return err
}

func (p *peer) create(name string) *metadata.Topic {
	p.cl.t.Helper()
	topic, err := p.cp.CreateTopic(p.cl.t.Context(), NewTopic{Name: name})
	if err != nil {
		p.cl.t.Fatalf("broker %s: %v", p.id, err)
	}
	return topic
}

// agree checks that every running broker reads all these topics, linearizably and in its own view.
func (cl *cluster) agree(topics map[string]storage.TopicUID) {
	cl.t.Helper()
	for _, p := range cl.running() {
		list, _, err := p.cp.ListTopics(cl.t.Context(), "", "", MaxList, nil)
		if err != nil {
			cl.t.Fatalf("broker %s: %v", p.id, err)
		}
		got := map[string]storage.TopicUID{}
		for _, t := range list {
			got[t.Name] = t.UID
		}
		if !maps.Equal(got, topics) {
			cl.t.Fatalf("broker %s has %v, want %v",
				p.id, slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(topics)))
		}
		for name, uid := range topics {
			if t, ok := p.cp.CachedTopic(name); !ok || t.UID != uid {
				cl.t.Fatalf("broker %s has no view of %s", p.id, name)
			}
		}
	}
}

func TestClusterGrowsFromOneBroker(t *testing.T) {
	t.Parallel()
	cl := newCluster(t)
	first := cl.add()
	cl.start(first)
	topics := map[string]storage.TopicUID{}
	make3 := func(round string) {
		t.Helper()
		for _, p := range cl.running() {
			for i := range 3 {
				name := fmt.Sprintf("%s-%s-%d", round, p.id, i)
				topics[name] = p.create(name).UID
			}
		}
		cl.agree(topics)
	}
	make3("one")
	cl.settled(1, 0)
	begin := time.Now()
	cl.start(cl.add())
	cl.settled(1, 1) // two brokers: the second one follows
	make3("two")
	cl.start(cl.add())
	cl.settled(3, 0)
	t.Logf("1 -> 3 in %v", time.Since(begin))
	make3("three")
	begin = time.Now()
	cl.start(cl.add(), cl.add())
	cl.settled(3, 2)
	t.Logf("3 -> 5 in %v", time.Since(begin))
	make3("five")

	for i, p := range cl.nodes { // one after the other
		if err := p.cp.Reconciler.HandOver(t.Context()); err != nil {
			t.Fatal(err)
		}
		p.kill()
		other := cl.nodes[(i+1)%len(cl.nodes)]
		begin := time.Now()
		name := fmt.Sprintf("without-%s", p.id)
		topics[name] = other.create(name).UID
		t.Logf("a command without broker %d: %v", i, time.Since(begin))
		begin = time.Now()
		cl.start(p)
		t.Logf("restart of broker %d: %v", i, time.Since(begin))
		cl.agree(topics)
	}
	cl.settled(3, 2)
	for _, p := range cl.nodes { // and all at once
		p.kill()
	}
	begin = time.Now()
	cl.start(cl.nodes...)
	t.Logf("cold restart of five: %v", time.Since(begin))
	cl.agree(topics)
	make3("after")
	for _, p := range cl.nodes {
		if b, ok := p.cp.CachedState().Broker(p.id); !ok || !b.Ready() || b.Attributes["zone"] != p.zone ||
			b.Addresses["rpc"] == "" {
			t.Fatalf("broker %s as recorded: %+v", p.id, b)
		}
	}
	if pol := first.cp.CachedPolicy(); pol.ReplicationFactor != 3 || pol.Quorum() != 2 {
		t.Fatalf("policy %+v", pol)
	}
}

// three starts three brokers and waits until all vote.
func three(t *testing.T) *cluster {
	t.Helper()
	cl := newCluster(t)
	for range 3 {
		cl.start(cl.add())
	}
	cl.settled(3, 0)
	return cl
}

func TestRequestsSurviveLeaderCrash(t *testing.T) {
	t.Parallel()
	cl := three(t)
	topics := map[string]storage.TopicUID{}
	for round := range 3 {
		name := fmt.Sprintf("topic-%d", round)
		vnode, _ := cl.nodes[0].cp.VnodeFor(name)
		var leader, now storage.BrokerID
		var i int
		var ok bool
		testwait.Until(t, "the vnode has a leader", func() bool { // an election can be in progress at any moment
			leader, ok = cl.nodes[0].cp.LeaderOf(vnode)
			i = slices.IndexFunc(cl.nodes, func(p *peer) bool { return p.id == leader })
			return ok && i >= 0 && cl.nodes[i].cp.Leader(vnode)
		})
		cl.nodes[i].kill()
		begin := time.Now()
		asks, reads := cl.nodes[(i+1)%3], cl.nodes[(i+2)%3]
		topics[name] = asks.create(name).UID
		t.Logf("a command after the kill: %v", time.Since(begin))
		if _, err := reads.cp.ReadTopic(t.Context(), name); err != nil {
			t.Fatal(err)
		}
		t.Logf("and a read: %v", time.Since(begin))
		testwait.Until(t, "another broker coordinates the topic", func() bool {
			now, ok = asks.cp.CoordinatorOf(topics[name])
			return ok && now != leader
		})
		cl.start(cl.nodes[i])
		cl.agree(topics)
	}
	// Without a quorum, requests fail instead of returning stale data.
	cl.nodes[1].kill()
	cl.nodes[2].kill()
	cl.nodes[0].cp.cfg.CommandTimeout = time.Second
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if _, err := cl.nodes[0].cp.ReadTopic(ctx, "topic-0"); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("a read without a quorum: %v", err)
	}
	if _, ok := cl.nodes[0].cp.CachedTopic("topic-0"); !ok {
		t.Fatal("what was seen is forgotten")
	}
}

func TestLeadershipIsSpread(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M8")
	cl := newCluster(t)
	for range 3 {
		p := cl.add()
		p.cfg.BalanceAfter, p.cfg.Vnodes = time.Second, 16
		cl.start(p)
	}
	cl.settledGroups(17, 3, 0)
	st := cl.nodes[0].cp.CachedState()
	testwait.NoError(t, "leadership is spread", func() error {
		leaders := map[storage.BrokerID]bool{}
		for _, p := range cl.nodes {
			for _, g := range p.cp.RaftGroups() {
				members, _ := p.cp.Reconciler.CachedMembers(g.Group)
				if want, ok := PreferredLeader(g.Group, members, st, cl.alive); !ok ||
					g.Leader != want.Broker {
					return fmt.Errorf("%s sees %+v, want leader %s", p.id, g, want.Broker)
				}
				leaders[g.Leader] = true
			}
		}
		if len(leaders) != 3 {
			return fmt.Errorf("leaders %v", leaders)
		}
		return nil
	})
	cl.nodes[1].create("after")
}

// remove removes a broker as soon as that may be done.
func (cl *cluster) remove(by, p *peer) {
	cl.t.Helper()
	testwait.NoError(cl.t, "the broker is removed", func() error {
		err := by.cp.RemoveBroker(cl.t.Context(), p.id)
		if err != nil && !errors.Is(err, storage.ErrConflict) && !errors.Is(err, storage.ErrUnavailable) {
			cl.t.Fatal(err)
		}
		return err
	})
}

func TestRemovedVoterIsReplaced(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M6")
	cl := three(t)
	topics := map[string]storage.TopicUID{"before": cl.nodes[1].create("before").UID}
	fourth := cl.add()
	cl.start(fourth)
	cl.settled(3, 1)
	dead := cl.nodes[2]
	dead.kill()
	ctx, c := t.Context(), fourth.cp
	if err := answerOf(t, func() error { return c.RemoveBroker(ctx, dead.id) }); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("removed while active: %v", err)
	}
	for _, st := range []root.BrokerState{root.BrokerDraining, root.BrokerDecommissioning, root.BrokerDecommissioning} {
		if err := c.SetBrokerState(ctx, dead.id, st); err != nil {
			t.Fatal(err)
		}
	}
	cl.remove(fourth, dead)
	cl.settled(3, 0)
	topics["after"] = cl.nodes[0].create("after").UID
	cl.agree(topics)
	for _, g := range fourth.cp.RaftGroups() {
		if slices.Contains(g.Voters, dead.id) || !slices.Contains(g.Voters, fourth.id) {
			t.Fatalf("got %+v, want the fourth broker to vote in place of the dead one", g)
		}
	}
	dead.insists = true
	if err := dead.start(); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("a removed broker asks for admission: %v", err)
	}
}

func TestOfflineVoterIsReplacedAndRejoins(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M6", "INV-M8")
	cl := newCluster(t).everywhere(func(c *Config) { c.ReplaceAfter = 3 * time.Second })
	for range 3 {
		cl.start(cl.add())
	}
	cl.settled(3, 0)
	topics := map[string]storage.TopicUID{"before": cl.nodes[1].create("before").UID}
	lost := cl.nodes[1]
	lost.kill()
	cl.set(func() { cl.away[lost.id] = time.Hour }) // no replacement is available yet
	fourth := cl.add()
	cl.start(fourth)
	cl.awaitVotesLeave(lost)
	cl.settled(3, 1) // the lost broker gets a new non-voting replica
	topics["meanwhile"] = fourth.create("meanwhile").UID
	cl.start(lost)
	topics["back"] = lost.create("back").UID
	cl.agree(topics)
	cl.settled(3, 1)
	lost.kill() // restart without requesting admission
	asked := cl.nodes
	cl.set(func() { cl.nodes = []*peer{lost} })
	cl.start(lost)
	cl.set(func() { cl.nodes = asked })
	cl.agree(topics)
}

func TestPartitionedVoterRejoinsWithoutRestart(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M15")
	cl := newCluster(t).everywhere(func(c *Config) { c.ReplaceAfter = time.Second })
	for range 4 {
		cl.start(cl.add())
	}
	cl.settled(3, 1)
	i := slices.IndexFunc(cl.nodes, func(p *peer) bool {
		return p.id != cl.nodes[0].id && slices.Contains(cl.nodes[0].cp.RaftGroups()[0].Voters, p.id)
	})
	unseen := cl.nodes[i]
	topics := map[string]storage.TopicUID{"before": unseen.create("before").UID}
	cl.unseen(unseen, true)
	cl.awaitVotesLeave(unseen)
	cl.unseen(unseen, false)
	cl.settled(3, 1)
	topics["after"] = unseen.create("after").UID
	cl.agree(topics)
	if unseen.cp.host.Numbers.Number(raft.RootShard) == 0 {
		t.Fatal("its replica of root was not replaced")
	}
	unseen.kill() // and a plain restart
	cl.start(unseen)
	cl.settled(3, 1)
	cl.agree(topics)
}

func TestWipedBrokerJoinsWithNewID(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9", "INV-M5")
	cl := three(t)
	topics := map[string]storage.TopicUID{"before": cl.nodes[1].create("before").UID}
	wiped := cl.nodes[2]
	wiped.kill()
	wiped.cfg.Dir = filepath.Join(t.TempDir(), "raft")
	if err := wiped.start(); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("an empty directory with the old id: %v", err)
	}
	cl.start(cl.add())
	cl.settled(3, 1)
	topics["after"] = cl.nodes[3].create("after").UID
	cl.agree(topics)
}

// Recreating a replica whose Raft data was lost could make it vote twice.
func TestLostReplicaIsRefused(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9", "INV-M5")
	cl := three(t)
	partly := cl.nodes[1]
	for _, p := range cl.nodes { // a leader would make the Raft library panic on a recreated replica
		p.kill()
	}
	all, err := filepath.Glob(filepath.Join(partly.cfg.Dir, "*"))
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range all {
		if base := filepath.Base(name); base != raft.IdentityFile && base != raft.JoinedFile {
			if err := os.RemoveAll(name); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, err := partly.openAlone(t); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("a directory that has lost its replicas: %v, want a refusal", err)
	}
	cl.start(cl.nodes[0], cl.nodes[2])
	cl.nodes[0].create("after")
}

func TestShardWithoutQuorumAffectsOnlyItsTopics(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M15")
	cl := newCluster(t).everywhere(func(c *Config) {
		c.Vnodes, c.ReplaceAfter = 8, time.Second
		// Under the race detector, the log store records a stack trace for each read from a file.
		// The elections of the groups without a quorum would then starve the other groups.
		if testrace.Enabled {
			c.ElectionTimeout *= 3
		}
	})
	for range 5 {
		cl.start(cl.add())
	}
	cl.settledGroups(9, 3, 2)
	// Spread one broker's votes over two others, so that groups have different voters. It is alone
	// in its zone, so neither is preferred.
	const i = 2
	cl.unseen(cl.nodes[i], true)
	cl.awaitVotesLeave(cl.nodes[i])
	cl.unseen(cl.nodes[i], false)
	cl.settledGroups(9, 3, 2)
	a, b := cl.pair()
	lost := map[uint32]bool{}
	for _, g := range cl.nodes[0].cp.RaftGroups() {
		if slices.Contains(g.Voters, a.id) && slices.Contains(g.Voters, b.id) {
			lost[uint32(g.Vnode)] = true
		}
	}
	third := cl.nodes[slices.IndexFunc(cl.nodes, func(p *peer) bool { return p != a && p != b })]
	for _, p := range []*peer{a, b, third} {
		p.kill()
	}
	cl.start(third)
	third.awaitStatus(fmt.Sprintf("at most %d groups lack a leader", len(lost)), func(st Status) bool {
		return st.Ready && st.Leaderless > 0 && st.Leaderless <= len(lost)
	})
	served := 0
	for i := range 100 {
		name := fmt.Sprintf("topic-%d", i)
		if v, _ := third.cp.VnodeFor(name); !lost[v] {
			third.create(name)
			served++
		}
	}
	if served == 0 {
		t.Fatal("every group is lost: nothing was tried")
	}
	cl.start(a) // and the others come back by themselves
	third.awaitStatus("every group has a leader", func(st Status) bool { return st.Leaderless == 0 })
}

// unseen starts or ends a long partition of a broker.
func (cl *cluster) unseen(p *peer, on bool) {
	cl.set(func() {
		cl.away[p.id], cl.dead[p.id], cl.cut[p.id] = 0, on, on
		if on {
			cl.away[p.id] = time.Hour
		}
	})
}

// pair are two brokers without which root has a quorum, and some other group has none.
func (cl *cluster) pair() (a, b *peer) {
	cl.t.Helper()
	groups := cl.nodes[0].cp.RaftGroups()
	both := func(g RaftGroupStatus) bool {
		return slices.Contains(g.Voters, a.id) && slices.Contains(g.Voters, b.id)
	}
	for i := range cl.nodes {
		for j := range i {
			a, b = cl.nodes[i], cl.nodes[j]
			if !both(groups[0]) && slices.ContainsFunc(groups[1:], both) {
				return a, b
			}
		}
	}
	cl.t.Fatal("all groups have the same voters")
	return nil, nil
}

func TestBrokersJoinFromSnapshotAfterCompaction(t *testing.T) {
	t.Parallel()
	cl := newCluster(t).everywhere(func(c *Config) { c.SnapshotEntries, c.Vnodes = 10, 1 })
	cl.start(cl.add())
	topics := map[string]storage.TopicUID{}
	create := func(round string, n int) {
		t.Helper()
		for i := range n {
			name := fmt.Sprintf("%s-%d", round, i)
			topics[name] = cl.running()[i%len(cl.running())].create(name).UID
		}
	}
	create("alone", 120)
	cl.start(cl.add())
	cl.start(cl.add())
	cl.settledGroups(2, 3, 0)
	cl.agree(topics)
	create("three", 60)
	for _, p := range cl.nodes { // a restart reads the membership from the snapshot
		p.kill()
		create("without-"+p.id.String(), 30)
		cl.start(p)
		cl.agree(topics)
	}
	cl.settledGroups(2, 3, 0)
	cl.nodes[0].kill() // forces a leader that joined from a snapshot
	create("led-by-another", 5)
	cl.agree(topics)
}

func TestRaftPortRequiresClientCertificate(t *testing.T) {
	t.Parallel()
	cl := newCluster(t)
	cl.tls = certificates(t)
	for range 3 {
		cl.start(cl.add())
	}
	cl.settled(3, 0)
	cl.agree(map[string]storage.TopicUID{"orders": cl.nodes[2].create("orders").UID})
	cl.tls = certificates(t) // of another authority
	p := cl.nodes[1]
	p.kill()
	p.new.Generation = 0
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	if cp, err := Open(ctx, p.cfg, p.new, Deps{Addresses: cl, TLS: cl.tls}); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("with a foreign certificate: %v, %v", cp, err)
	}
	cl.nodes[0].create("undisturbed")
}

// certificates are those of a new authority and of a broker on loopback.
func certificates(t *testing.T) rafttransport.Security {
	t.Helper()
	dir := t.TempDir()
	write := func(name, kind string, der []byte) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	cert := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "broker"}, NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		KeyUsage:    x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, cert, cert, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	secret, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	source, err := transport.Open(transport.Files{
		CA: write("ca.pem", "CERTIFICATE", der), Cert: write("cert.pem", "CERTIFICATE", der),
		Key: write("key.pem", "EC PRIVATE KEY", secret),
	}, transport.Deps{})
	if err != nil {
		t.Fatal(err)
	}
	return source
}

func TestFollowerCanChangePolicyAndFeatureLevel(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M10", "INV-M12")
	cl := three(t)
	ctx, c := t.Context(), cl.nodes[2].cp
	changed, done := c.roots.Wait()
	defer done()
	one, least := 1, 7
	p, err := c.UpdatePolicy(ctx, PolicyUpdate{Settings: root.Settings{ReplicationFactor: &one}})
	if err != nil || p.ReplicationFactor != 1 || p.Version != 2 || c.CachedPolicy().Version != 2 {
		t.Fatalf("got %+v, %v; want one replica at version 2, also in the cache", p, err)
	}
	<-changed
	if _, err := c.UpdatePolicy(ctx, PolicyUpdate{
		ExpectVersion: 1, Settings: root.Settings{ReplicationFactor: &one},
	}); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("an old version: %v", err)
	}
	if _, err := c.UpdatePolicy(ctx, PolicyUpdate{Settings: root.Settings{MinReplicas: &least}}); !errors.Is(err,
		storage.ErrInvalid) {
		t.Fatalf("more copies than there are: %v", err)
	}
	if _, err := c.UpdatePolicy(ctx, PolicyUpdate{}); !errors.Is(err, storage.ErrInvalid) {
		t.Fatalf("nothing: %v", err)
	}
	var g errgroup.Group
	for _, n := range cl.nodes { // concurrent unconditional updates must all apply
		g.Go(func() error {
			age := time.Duration(1+n.id>>60) * time.Minute
			_, err := n.cp.UpdatePolicy(ctx, PolicyUpdate{Settings: root.Settings{SegmentMaxAge: &age}})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		t.Fatal(err)
	}
	if brokers, err := c.ReadBrokers(ctx); err != nil || len(brokers) != 3 {
		t.Fatalf("got %v, %v; want 3 brokers", brokers, err)
	}
	if v := c.CachedPolicy().Version; v != 5 {
		t.Fatalf("three changes made version %d of 2", v)
	}
	namedPolicies(t, cl)
	if err := c.RaiseLevel(ctx, storage.CurrentLevel); err != nil {
		t.Fatal(err)
	}
	if err := c.RaiseLevel(ctx, storage.CurrentLevel+1); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("a feature level that no broker advertises: %v", err)
	}
}

// namedPolicies checks that topics can bind only to existing policies, and that a binding outlives
// its policy.
func namedPolicies(t *testing.T, cl *cluster) {
	t.Helper()
	ctx, a, b := t.Context(), cl.nodes[0].cp, cl.nodes[1].cp
	two := 2
	if _, err := a.UpdatePolicy(ctx, PolicyUpdate{
		Name: "p", Settings: root.Settings{ReplicationFactor: &two},
	}); !errors.Is(err, storage.ErrPolicyNotFound) {
		t.Fatalf("changed before it was there: %v", err)
	}
	if _, err := a.CreateTopic(ctx, NewTopic{Name: "bound", Policy: "p"}); !errors.Is(err, storage.ErrPolicyNotFound) {
		t.Fatalf("bound to nothing: %v", err)
	}
	p, err := a.UpdatePolicy(ctx, PolicyUpdate{
		Name: "p", Create: true, Settings: root.Settings{ReplicationFactor: &two},
	})
	if err != nil || p.ReplicationFactor != 2 {
		t.Fatalf("got %+v, %v; want ReplicationFactor 2", p, err)
	}
	if _, err := b.UpdatePolicy(ctx, PolicyUpdate{Name: "p", Create: true}); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("created twice: %v", err)
	}
	topic, err := b.CreateTopic(ctx, NewTopic{Name: "bound", Policy: "p"})
	if err != nil {
		t.Fatal(err)
	}
	if p, ok := b.CachedPolicyOf(topic); !ok || p.ReplicationFactor != 2 {
		t.Fatalf("kept by %+v", p)
	}
	name := "default"
	if topic, err = b.UpdateTopic(ctx, TopicUpdate{Name: "bound", Policy: &name}); err != nil || topic.Policy != "" {
		t.Fatalf("bound to default: %+v, %v", topic, err)
	}
	name = "p"
	if topic, err = b.UpdateTopic(ctx, TopicUpdate{Name: "bound", Policy: &name}); err != nil {
		t.Fatal(err)
	}
	if err := a.DeletePolicy(ctx, "p", p.Version-1); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("deleted at an old version: %v", err)
	}
	if err := b.DeletePolicy(ctx, "p", p.Version); err != nil {
		t.Fatal(err)
	}
	if p, ok := b.CachedPolicyOf(topic); ok || p.Tiers().Resolved {
		t.Fatalf("kept by %+v", p)
	}
}

func TestRemovedBrokerStops(t *testing.T) {
	t.Parallel()
	cl := three(t)
	cl.start(cl.add())
	cl.settled(3, 1)
	out := cl.nodes[0] // the initial member of all groups, and leader of some
	if err := out.cp.SetBrokerState(t.Context(), out.id, root.BrokerDecommissioning); err != nil {
		t.Fatal(err)
	}
	cl.remove(cl.nodes[1], out)
	select {
	case err := <-out.ran:
		if !errors.Is(err, ErrRemoved) {
			t.Fatalf("Run: %v", err)
		}
		out.ran <- err
	case <-time.After(testwait.Limit):
		t.Fatalf("timed out waiting until the removed broker stops: %+v", out.cp.RaftGroups())
	}
	out.kill()
	cl.settled(3, 0)
	if _, err := out.openAlone(t); !errors.Is(err, storage.ErrDataDirRefused) &&
		!errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("a removed broker that queries no peer: %v", err)
	}
	cl.nodes[1].create("after")
}

func TestShrinkToOneVoterDuringReadKeepsReplicating(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M14")
	cl := three(t)
	topics := map[string]storage.TopicUID{"before": cl.nodes[0].create("before").UID}
	ctx, cancel := context.WithCancel(t.Context())
	var readers sync.WaitGroup
	t.Cleanup(func() { cancel(); readers.Wait() })
	for _, p := range cl.nodes[:2] {
		cp := p.cp
		for _, r := range cp.listReplicas() {
			for range 4 {
				readers.Go(func() {
					for ctx.Err() == nil {
						_, _ = cp.read(ctx, r.Shard) // only generates load
					}
				})
			}
		}
	}
	out := cl.nodes[2]
	if err := out.cp.SetBrokerState(t.Context(), out.id, root.BrokerDecommissioning); err != nil {
		t.Fatal(err)
	}
	cl.remove(cl.nodes[0], out)
	out.kill()
	// The last other voter leaves while they read, and the follower may never hear from the
	// remaining voter unless that restarts. The restart follows a read of the members, so a view
	// may still be waiting for it, but not after further reads.
	reads := map[uint64][]time.Time{}
	testwait.Until(t, "every group has one voter and one follower", func() bool {
		shrunk := 0
		for _, p := range cl.running() {
			for _, r := range p.cp.listReplicas() {
				v, _ := p.cp.Reconciler.groups.getView(r.Shard)
				if m := v.members; len(m.Voters) != 1 || m.Voters[0].Broker != p.id || len(m.Followers) != 1 {
					continue
				}
				if !v.hadOtherVoters {
					shrunk++
					continue
				}
				if reads[r.Shard] = slices.Compact(append(reads[r.Shard], v.read)); len(reads[r.Shard]) > 3 {
					t.Fatalf("the only voter of group %d does not restart", r.Shard)
				}
				p.cp.Reconciler.groups.updateView(r.Shard, func(v *groupView) { v.dirty = true })
			}
		}
		return shrunk == len(cl.nodes[0].cp.listReplicas())
	})
	cl.settled(1, 1)
	cancel()
	readers.Wait()
	cl.settled(1, 1)
	topics["after"] = cl.nodes[1].create("after").UID
	cl.agree(topics)
}

// openAlone opens the directory for two seconds without requesting admission.
func (p *peer) openAlone(t *testing.T) (*ControlPlane, error) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	cp, err := Open(ctx, p.cfg, p.new, Deps{Addresses: p.cl})
	if err == nil {
		_ = cp.Close()
	}
	return cp, err
}

func TestInterruptedJoinResumes(t *testing.T) {
	t.Parallel()
	cl := newCluster(t)
	cl.start(cl.add())
	topics := map[string]storage.TopicUID{"a": cl.nodes[0].create("a").UID}
	for i, wait := range []time.Duration{20, 60, 100, 200, 400} {
		p := cl.add()
		ctx, cancel := context.WithTimeout(t.Context(), wait*time.Millisecond)
		var a Admission
		err := answerOf(t, func() (err error) {
			a, err = cl.nodes[0].cp.Admit(t.Context(), AdmitRequest{
				Broker: p.id, Level: storage.CurrentLevel, Addresses: map[string]string{"raft": p.cfg.RaftAddress},
			})
			return err
		})
		if err != nil || a.Cluster != cl.id || a.RaftAddresses[cl.nodes[0].id] == "" {
			t.Fatalf("got %+v, %v; want the cluster's ID and the first broker's Raft address", a, err)
		}
		cp, err := Open(ctx, p.cfg, p.new, Deps{Addresses: cl})
		if err == nil {
			p.boot++
			err = cp.Register(ctx, p.boot, 0, nil)
			_ = cp.Close()
		}
		cancel()
		t.Logf("%d: cut off after %v: %v", i, wait*time.Millisecond, err)
		cl.start(p)
		cl.agree(topics)
	}
	cl.settled(3, 3)
}
