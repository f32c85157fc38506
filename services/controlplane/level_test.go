package controlplane

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

func TestDowngradeWorksUntilFeatureLevelIsRaised(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M10", "INV-O8")
	const floor = storage.FloorLevel
	n := newNode(t)
	n.cfg.SnapshotEntries = 10 // so that there are snapshots of each build
	var reported []storage.Level
	n.deps.SaveLevel = func(l storage.Level) error {
		reported = append(reported, l)
		return nil
	}
	adopt := &metadata.AdoptLevel{Level: storage.CurrentLevel}
	for i, name := range []string{"old", "new", "old-again", "new-again"} {
		n.deps.Level = []storage.Level{floor, storage.CurrentLevel}[i%2]
		c := n.start()
		for _, of := range []string{"a-", "b-", "c-", "d-", "e-", "f-"} {
			n.create(c, of+name)
		}
		r, err := c.findShard(name)
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.proposeVnode(t.Context(), r, adopt, storage.RangeID{})
		refused, ok := errors.AsType[*LevelError](err)
		if !ok || refused.Needs != storage.CurrentLevel || refused.Cluster != floor ||
			!errors.Is(err, storage.ErrConflict) ||
			!strings.Contains(err.Error(), fmt.Sprintf("`malachi cluster level %d`", storage.CurrentLevel)) {
			t.Fatalf("%s: a command of the newest level gets %v at the floor, want a LevelError", name, err)
		}
		if _, level := c.Cluster(); level != floor {
			t.Fatalf("%s: the cluster is at level %d", name, level)
		}
		_ = c.Close()
	}
	if !slices.Equal(reported, []storage.Level{floor, floor, floor, floor}) {
		t.Fatalf("reported the levels %v", reported)
	}
	c := n.start()
	if err := c.RaiseLevel(t.Context(), storage.CurrentLevel+1); !errors.Is(err, storage.ErrConflict) ||
		!strings.Contains(err.Error(), c.id.Broker.String()) {
		t.Fatalf("the refusal does not name the broker that lacks the level: %v", err)
	}
	if err := c.RaiseLevel(t.Context(), storage.CurrentLevel); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(reported[4:], []storage.Level{floor, storage.CurrentLevel}) {
		t.Fatalf("levels reported when the raise command returned: %v", reported[4:])
	}
	made := n.create(c, "later")
	r, err := c.findShard("later")
	if err != nil {
		t.Fatal(err)
	}
	if l := r.view.Load().Level(); made == nil || l != storage.CurrentLevel {
		t.Fatalf("the vnode of a command decides it by the rules of level %d", l)
	}
	_ = c.Close()
	n.deps.Level = floor
	n.refusedUnchanged(storage.ErrNewerFormat)
	n.deps.Level = storage.CurrentLevel
	c = n.start()
	if all, _, err := c.ListTopics(t.Context(), "", "", 100, nil); err != nil || len(all) != 25 {
		t.Fatalf("%d topics, %v", len(all), err)
	}
}

func TestStartRaisesAnOlderClusterToTheFloor(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M18")
	for _, level := range []storage.Level{storage.FirstLevel, storage.FloorLevel - 1} {
		n := newNode(t)
		n.cfg.InitialLevel = level
		if _, got := n.start().Cluster(); got != storage.FloorLevel {
			t.Errorf("a cluster of level %d serves at level %d, want %d", level, got, storage.FloorLevel)
		}
	}
}

// openBelowFloor bootstraps a cluster of level 1, in which no start is registered.
func (n *node) openBelowFloor() *ControlPlane {
	n.t.Helper()
	n.cfg.InitialLevel = storage.FirstLevel
	c, err := n.open()
	if err != nil {
		n.t.Fatal(err)
	}
	return c
}

// checkFirstReleaseOpens closes c, and replays its log as a version that supports only level 1.
func (n *node) checkFirstReleaseOpens(c *ControlPlane) {
	n.t.Helper()
	_ = c.Close()
	n.deps.Level = storage.FirstLevel
	if _, err := n.open(); err != nil {
		n.t.Errorf("the previous version cannot start: %v", err)
	}
}

func TestWaitForAnOlderBrokerLeavesThePreviousVersionAbleToStart(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M18")
	n := newNode(t)
	c := n.openBelowFloor()
	older := &root.AdmitBroker{ID: 7, Nonce: metadata.Nonce{7}, AdvertisedLevel: storage.FloorLevel - 1}
	if err := c.applyRoot(t.Context(), older); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	registered := make(chan error)
	go func() { registered <- c.Register(ctx, 1, 0, nil) }()
	testwait.Until(t, "the start is registered", func() bool { return c.boot.Load() == 1 })
	if got := c.DescribeFloorWait(); !strings.Contains(got, older.ID.String()) ||
		strings.Contains(got, n.id.Broker.String()) {
		t.Errorf("got the advice %q, want it to name only the older broker", got)
	}
	cancel()
	if err := <-registered; !errors.Is(err, context.Canceled) {
		t.Errorf("the start ends with %v, want it to wait", err)
	}
	if err := c.applyRoot(t.Context(), &root.PauseTiering{Paused: true}); !errors.As(err, new(*LevelError)) {
		t.Errorf("below the floor, an ordinary command gets %v, want a LevelError", err)
	}
	n.checkFirstReleaseOpens(c)
}

func TestPolicyThatBlocksTheFloorLeavesThePreviousVersionAbleToStart(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M18")
	n := newNode(t)
	c := n.openBelowFloor()
	// No release has stored a policy that is invalid at the floor, so the test invents one.
	st := *c.CachedState()
	st.Policies = slices.Clone(st.Policies)
	st.Policies[0].Settings.SegmentMaxAge = new(time.Millisecond)
	if _, err := c.raiseToFloor(t.Context(), &st); !errors.Is(err, storage.ErrDataDirRefused) ||
		!strings.Contains(err.Error(), root.DefaultPolicy) {
		t.Errorf("got %v, want a refusal that names the policy", err)
	}
	n.checkFirstReleaseOpens(c)
}

func TestBrokerBelowTheFloorLeavesTheRootGroupToAnOlderVoter(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M18")
	cl := newCluster(t)
	cl.level = storage.FloorLevel
	for range 3 {
		cl.start(cl.add())
	}
	cl.settled(3, 0)
	upgraded := cl.nodes[0]
	upgraded.kill()
	cl.level = storage.CurrentLevel
	cl.start(upgraded)
	isUpgraded := func(b root.Broker) bool { return b.ID == upgraded.id }
	leads := func() bool {
		leader, known := upgraded.cp.host.Leader(raft.RootShard)
		return known && upgraded.cp.isLocalReplica(leader)
	}
	testwait.Until(t, "the upgraded broker leads the root group", func() bool {
		for _, p := range cl.nodes[1:] {
			p.cp.Reconciler.transferLeadership(t.Context(), raft.RootShard, isUpgraded)
		}
		return leads()
	})
	testwait.Until(t, "another broker leads the root group", func() bool {
		upgraded.cp.leaveRootToOlderBrokers(t.Context())
		return !leads()
	})
}
