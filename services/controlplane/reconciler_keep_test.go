package controlplane

import (
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// hasSavedTopic reports whether the broker has saved a metadata shard that has a topic.
func (p *peer) hasSavedTopic(name string) (saved bool) {
	p.cl.set(func() {
		for _, state := range p.omitted {
			if state.Vnode != nil {
				_, outcome := state.Vnode.Topic(name)
				saved = saved || outcome == metadata.OutcomeOK
			}
		}
	})
	return saved
}

// The last survivor can hear of the recovery only from brokers that have joined since, and
// restarted.
func TestSurvivorSavesNewerMetadataWhileTheRecoveredBrokerIsDown(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := three(t)
	stale, lost, late := cl.nodes[0], cl.nodes[1:3], cl.add()
	cl.start(late)
	cl.settled(3, 1)
	if _, err := stale.cp.ReadState(t.Context()); err != nil { // so that it knows the survivor
		t.Fatal(err)
	}
	stale.kill()
	cl.agree(map[string]storage.TopicUID{"missed": late.create("missed").UID})
	for _, p := range cl.nodes {
		p.kill()
	}
	done, err := stale.recovered([]storage.BrokerID{lost[0].id, lost[1].id}, true)
	if err != nil || len(done.Recovered) != 5 {
		t.Fatalf("got %+v, %v; want 5 in Recovered", done, err)
	}
	cl.start(stale)
	added := []*peer{cl.add(), cl.add()}
	cl.start(added...)
	testwait.Until(t, "the new brokers know that they vote", func() bool {
		groups := slices.Concat(added[0].cp.RaftGroups(), added[1].cp.RaftGroups())
		for _, g := range groups {
			if len(g.Voters) != 3 {
				return false
			}
		}
		return len(groups) == 2*len(done.Recovered)
	})
	for _, p := range cl.nodes {
		p.kill()
	}

	cl.start(added...)
	cl.start(late)
	cl.agree(nil)
	if !late.hasSavedTopic("missed") {
		t.Error("the last replica of a topic's metadata was replaced without being saved")
	}
	reported, err := late.cp.Reconciler.Numbers(t.Context(), stale.id)
	if err != nil || len(reported.Recoveries) != len(done.Recovered) {
		t.Errorf("the survivor passes on %+v, want one recovery for each group: %v", reported.Recoveries, err)
	}
}

func TestBrokerJoinsARecoveredGroupOnlyWithItsRecoveries(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := three(t)
	for _, p := range cl.nodes {
		p.kill()
	}
	left := cl.nodes[0]
	if _, err := left.recovered(nil, true); err != nil {
		t.Fatal(err)
	}
	cl.start(left)
	added := cl.add()
	isReady := func() bool {
		b, _ := added.cp.CachedState().Broker(added.id)
		return b.Ready()
	}
	cl.set(func() { cl.cut[added.id] = true }) // Raft traffic still flows
	cl.start(added)
	cl.agree(nil)
	if isReady() {
		t.Error("a broker may vote without knowing the recoveries")
	}
	if reported, err := added.cp.Reconciler.Numbers(t.Context(), left.id); err != nil || len(reported.Numbers) > 0 {
		t.Errorf("a broker assigns %v without knowing the recoveries: %v", reported.Numbers, err)
	}
	cl.set(func() { cl.cut[added.id] = false })
	testwait.Until(t, "the broker is ready", isReady)
}

// A survivor can store a recovery before it replaces its replicas, and then be recovered itself.
func TestRecoveryOfAnotherHistoryIsNotPassedOn(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := three(t)
	left := cl.nodes[0]
	other := Recovery{Shard: raft.RootShard, Term: 1, Entry: 1, Replica: 7}
	if err := left.cp.host.AddRecoveries([]Recovery{other}); err != nil {
		t.Fatal(err)
	}
	for _, p := range cl.nodes {
		p.kill()
	}
	done, err := left.recovered(nil, true)
	if err != nil {
		t.Fatal(err)
	}
	cl.start(left)
	added := cl.add()
	cl.start(added)
	cl.agree(nil)
	reported, err := left.cp.Reconciler.Numbers(t.Context(), added.id)
	if err != nil || len(reported.Recoveries) != len(done.Recovered) {
		t.Errorf("the broker passes on %+v, want only its own recoveries: %v", reported.Recoveries, err)
	}
	if err := added.cp.Reconciler.LeaveOmittedHistory(t.Context(), reported); errors.Is(err, ErrOmitted) {
		t.Errorf("a member of the recovered cluster: %v", err)
	}
}

// The recovery may have kept the whole log of brokers that were idle behind a partition.
func TestBrokerThatWasDeclaredLostStopsEvenIfNothingIsOmitted(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := newCluster(t)
	lost := cl.add()
	cl.start(lost)
	reported := Assignment{Removed: true, Recoveries: []Recovery{{Shard: raft.RootShard, Term: 1000, Replica: 7}}}
	if err := lost.cp.Reconciler.LeaveOmittedHistory(t.Context(), reported); !errors.Is(err, ErrSuperseded) {
		t.Errorf("the broker keeps running: %v", err)
	}
}

func TestDecommissionAfterARecoveryEndsWithoutAFailure(t *testing.T) {
	t.Parallel()
	cl := three(t)
	out := cl.nodes[0]
	if err := out.cp.SetBrokerState(t.Context(), out.id, root.BrokerDecommissioning); err != nil {
		t.Fatal(err)
	}
	reported := Assignment{Removed: true, Recoveries: []Recovery{{}}}
	if err := out.cp.Reconciler.LeaveOmittedHistory(t.Context(), reported); !errors.Is(err, ErrRemoved) {
		t.Errorf("got %v, want ErrRemoved", err)
	}
	err := <-out.ran
	out.ran <- err
	if !errors.Is(err, ErrRemoved) {
		t.Errorf("Run: %v", err)
	}
	out.kill()
}
