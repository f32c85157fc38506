package controlplane

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// splitCluster has one vnode at first, and remembers the topics that it has acknowledged.
type splitCluster struct {
	*cluster
	topics map[string]storage.TopicUID
	nonces byte
}

func newSplitCluster(t *testing.T, brokers int, manual bool) *splitCluster {
	cl := &splitCluster{cluster: newCluster(t), topics: map[string]storage.TopicUID{}}
	cl.manualSplits = manual
	cl.everywhere(func(c *Config) { c.Vnodes, c.SnapshotEntries = 1, 10 })
	for range brokers {
		cl.start(cl.add())
	}
	cl.settledGroups(2, min(brokers, 3), max(brokers-3, 0))
	cl.createTopics(cl.nodes[0], 12)
	return cl
}

func (cl *splitCluster) createTopics(p *peer, n int) {
	cl.t.Helper()
	for range n {
		name := fmt.Sprintf("topic-%d", len(cl.topics))
		cl.topics[name] = p.create(name).UID
	}
}

func (cl *splitCluster) startSplit(p *peer) uint32 {
	cl.t.Helper()
	cl.nonces++
	req := SplitRequest{Source: new(uint32(0)), Nonce: metadata.Nonce{cl.nonces}}
	added, err := p.cp.Splitter.Start(cl.t.Context(), req)
	if err != nil {
		cl.t.Fatal(err)
	}
	return added.ID
}

// stageOf returns the last step of a split that is committed; see package split.
func stageOf(ctx context.Context, p *peer, target uint32) (int, error) {
	st, err := p.cp.ReadState(ctx)
	if err != nil {
		return 0, err
	}
	v := st.Ring.Vnode(target)
	if v.IsPreparing() {
		return 1, nil
	}
	source, sourceErr := p.cp.ReadVnode(ctx, v.Split.Source)
	view, err := p.cp.ReadVnode(ctx, target)
	switch {
	case sourceErr != nil || err != nil:
		return 0, errors.Join(sourceErr, err)
	case v.Split.Finished:
		return 6, nil
	case source.OwnsArc(v.Split.Arc):
		return 2, nil
	case !view.Initialized():
		return 3, nil
	case source.Outgoing() != nil:
		return 4, nil
	}
	return 5, nil
}

// reach waits for a step of a split. With manual splits, it executes the steps up to that one.
func (cl *splitCluster) reach(p *peer, target uint32, step int) {
	cl.t.Helper()
	testwait.NoError(cl.t, fmt.Sprint("the split reaches step ", step), func() error {
		stage, err := stageOf(cl.t.Context(), p, target)
		if stage >= step {
			return nil
		}
		if err == nil && cl.manualSplits {
			_, err = p.cp.Splitter.Advance(cl.t.Context(), target)
		}
		return errors.Join(fmt.Errorf("it is at step %d", stage), err)
	})
}

func (cl *splitCluster) restartAll() {
	cl.t.Helper()
	for _, p := range cl.nodes {
		p.kill()
	}
	cl.start(cl.nodes...)
}

// checkOwners checks that the vnodes hold each topic once, and that each holds some.
func (cl *splitCluster) checkOwners(vnodes int) {
	cl.t.Helper()
	cl.agree(cl.topics)
	for _, p := range cl.running() {
		total := 0
		for _, v := range p.cp.Vnodes() {
			view, err := p.cp.ReadVnode(cl.t.Context(), v)
			if err != nil || view.Outgoing() != nil {
				cl.t.Fatalf("vnode %d is unreadable or has an outgoing arc: %v", v, err)
			}
			active, _ := view.Len()
			total += active
			if active == 0 || active != len(p.cp.CachedTopics(v)) {
				cl.t.Fatalf("vnode %d has %d topics and lists %d", v, active, len(p.cp.CachedTopics(v)))
			}
		}
		if total != len(cl.topics) || len(p.cp.Vnodes()) != vnodes {
			cl.t.Fatalf("broker %s has %d of %d topics in vnodes %v", p.id, total, len(cl.topics), p.cp.Vnodes())
		}
	}
}

// nameInArc returns a new topic name that a split moves.
func nameInArc(p *peer, target uint32) string {
	arc := p.cp.Ring().Vnode(target).Split.Arc
	for i := 0; ; i++ {
		if name := fmt.Sprintf("moved-%d", i); arc.Holds(metadata.HashName(name)) {
			return name
		}
	}
}

func TestSplitSurvivesRestartsAtEveryStep(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M3", "INV-M4", "INV-M9")
	cl := newSplitCluster(t, 3, true)
	target := cl.startSplit(cl.nodes[1])
	for step := 1; step <= 6; step++ {
		p := cl.nodes[step%3]
		cl.reach(p, target, step)
		cl.restartAll()
		if step != 3 {
			cl.createTopics(p, 4)
			cl.agree(cl.topics)
			continue
		}
		// No vnode owns the arc. The cache still serves it, and other calls wait for the target.
		if _, err := stageOf(t.Context(), p, target); err != nil {
			t.Fatal(err)
		}
		for name, uid := range cl.topics {
			moving := p.cp.Ring().Vnode(target).Split.Arc.Holds(metadata.HashName(name))
			_, cached := p.cp.CachedTopic(name)
			if _, led := p.cp.CoordinatorOf(uid); !cached || (moving && led) {
				t.Fatalf("topic %s: cached %v, moving %v, coordinated %v", name, cached, moving, led)
			}
		}
		name := nameInArc(p, target)
		brief, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		if _, err := p.cp.ReadTopic(brief, name); !errors.Is(err, storage.ErrStaleRoute) {
			t.Fatalf("a read of a frozen arc: %v", err)
		}
		cancel()
		var created *metadata.Topic
		var waiting errgroup.Group
		waiting.Go(func() (err error) {
			created, err = p.cp.CreateTopic(t.Context(), NewTopic{Name: name})
			return err
		})
		cl.reach(p, target, 4)
		if err := waiting.Wait(); err != nil {
			t.Fatal(err)
		}
		cl.topics[name] = created.UID
	}
	cl.checkOwners(2)
}

func TestBrokersCatchUpWithSplits(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M3")
	cl := newSplitCluster(t, 4, false)
	first, down := cl.nodes[0], cl.nodes[3]
	down.kill()
	for range 2 {
		target := cl.startSplit(first)
		cl.createTopics(cl.nodes[1], 10)
		cl.reach(first, target, 6)
	}
	cl.start(down, cl.add())
	cl.checkOwners(3)

	// The founder of those groups is decommissioned during a third split.
	target := cl.startSplit(down)
	if err := down.cp.SetBrokerState(t.Context(), first.id, root.BrokerDecommissioning); err != nil {
		t.Fatal(err)
	}
	cl.reach(down, target, 6)
	testwait.NoError(t, "the broker is removed", func() error { return down.cp.RemoveBroker(t.Context(), first.id) })
	first.kill()
	cl.createTopics(down, 10)
	cl.checkOwners(4)
}

func TestSplitWaitsForVotersAndCanBeCanceled(t *testing.T) {
	t.Parallel()
	cl := newSplitCluster(t, 3, false)
	founder, other := cl.nodes[0], cl.nodes[1]
	cl.nodes[2].kill()
	target := cl.startSplit(founder)
	testwait.Until(t, "the split waits for a third voter", func() bool {
		list, err := other.cp.Splitter.List(t.Context())
		return err == nil && strings.Contains(list[1].Waits, "3 online brokers")
	})
	second := SplitRequest{Nonce: metadata.Nonce{0xff}}
	if _, err := other.cp.Splitter.Start(t.Context(), second); !errors.Is(err, storage.ErrSplitInProgress) {
		t.Fatalf("a second split: %v", err)
	}

	// Without its founder the new group has no leader, which affects nothing else.
	founder.kill()
	cl.start(cl.nodes[2])
	cl.createTopics(other, 4)
	cl.agree(cl.topics)
	if st := other.cp.Status(); len(st.Vnodes) != 1 {
		t.Fatalf("the status counts a vnode that is preparing: %+v", st)
	}
	for range 2 {
		if err := other.cp.Splitter.Cancel(t.Context(), target); err != nil {
			t.Fatal(err)
		}
	}
	cl.start(founder)
	testwait.Until(t, "no replica of the canceled vnode is left", func() bool {
		return !slices.ContainsFunc(cl.nodes, func(p *peer) bool {
			_, listed := p.cp.host.Numbers.Override(raft.VnodeShard + uint64(target))
			return listed || p.cp.host.Running(raft.VnodeShard+uint64(target))
		})
	})
	next := cl.startSplit(other)
	if next == target {
		t.Fatalf("vnode %d was reused", next)
	}
	cl.reach(other, next, 6)
	cl.checkOwners(2)
}

func TestRetriedSplitAddsOneVnode(t *testing.T) {
	t.Parallel()
	cl := newSplitCluster(t, 1, false)
	p, req := cl.nodes[0], SplitRequest{Nonce: metadata.Nonce{1}}
	retry := func() error {
		added, err := p.cp.Splitter.Start(t.Context(), req)
		if err == nil && added.ID != 1 {
			err = fmt.Errorf("a retry added vnode %d", added.ID)
		}
		return err
	}
	var copies errgroup.Group
	for range 4 {
		copies.Go(retry)
	}
	if err := copies.Wait(); err != nil {
		t.Fatal(err)
	}
	cl.reach(p, 1, 6)
	if err := retry(); err != nil {
		t.Fatal(err)
	}
	req.Token = new(uint64(7))
	if err := retry(); !errors.Is(err, storage.ErrConflict) {
		t.Fatalf("the nonce with another token: %v", err)
	}
	cl.checkOwners(2)

	// An added group is never bootstrapped twice.
	p.kill()
	if err := os.Remove(filepath.Join(p.cfg.Dir, "REPLICAS")); err != nil {
		t.Fatal(err)
	}
	if err := p.start(); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("a start without the numbers file: %v", err)
	}
}

func TestRecoverDuringSplit(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M3", "INV-M14")
	for name, step := range map[string]int{"the group never ran here": 0, "preparing": 1, "frozen": 3, "finished": 6} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cl := newSplitCluster(t, 3, true)
			left := cl.nodes[2]
			left.cp.registered.Store(step > 0) // otherwise it starts no new group
			target := cl.startSplit(cl.nodes[0])
			cl.reach(left, target, max(step, 1))
			if _, err := left.cp.ReadVnode(t.Context(), 0); err != nil {
				t.Fatal(err)
			}
			left.kill()
			cl.nodes[0].kill()
			cl.nodes[1].kill()
			left.boot++
			report, err := Recover(t.Context(), left.cfg, left.new, Deps{}, recovery.Request{
				Lost: []storage.BrokerID{cl.nodes[0].id, cl.nodes[1].id}, Boot: left.boot,
				Decide:  func(recovery.Report) bool { return true },
				Rebuild: func(r recovery.Report) (recovery.Metadata, error) { return r.Metadata, nil },
			})
			if err != nil || len(report.Recovered) != 3 || report.Topics != len(cl.topics) ||
				len(report.Refilled)+len(report.Missing) > 0 {
				t.Fatalf("got %+v, %v; want 3 recovered groups with all topics, and none refilled or missing",
					report, err)
			}
			cl.set(func() { cl.nodes, cl.manualSplits = []*peer{left}, false })
			cl.start(left)
			cl.reach(left, target, 6)
			cl.createTopics(left, 4)
			cl.checkOwners(2)
		})
	}
}

// The reconciler restarts the replicas of a list of groups that it read before the cancellation.
func TestCanceledGroupCannotBeStartedAgain(t *testing.T) {
	t.Parallel()
	cl := newSplitCluster(t, 1, true)
	p := cl.nodes[0]
	target := cl.startSplit(p)
	cl.reach(p, target, 1)
	r := p.cp.replicaOf(target)
	testwait.Until(t, "the new group starts", r.started.Load)
	ctx, stop := context.WithCancel(t.Context())
	var restarts sync.WaitGroup
	defer restarts.Wait()
	defer stop()
	restarts.Go(func() {
		for pause.For(ctx, 100*time.Microsecond) == nil {
			_ = p.cp.host.Start(r.shard, false, false, r.create)
		}
	})
	if err := p.cp.Splitter.Cancel(t.Context(), target); err != nil {
		t.Fatal(err)
	}
	testwait.Until(t, "the replica of the canceled vnode is gone", func() bool {
		_, listed := p.cp.host.Numbers.Override(r.shard)
		return !listed && !p.cp.host.Running(r.shard)
	})
}
