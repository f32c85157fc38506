package controlplane

import (
	"fmt"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// These tests compare the assigned numbers and IDs themselves. That a survivor saves its metadata
// proves nothing about them, because it also does so when its log conflicts with the leader's.

func TestUncomparedRecoverySkipsTheReplicaNumbersOfASurvivor(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := newSplitCluster(t, 4, true)
	voting, others := cl.divideByVote()
	stale, lost, survivor := voting[0], voting[1:], others[0]
	stale.kill()
	for shard := range survivor.replicaNumbers() {
		survivor.renumberReplica(lost[0], shard)
	}
	used := survivor.replicaNumbers()
	cl.recoverUncompared(stale, lost)
	cl.checkNumbersExceed(survivor, used)
}

func TestUncomparedRecoverySkipsTheVnodeIDOfAnOmittedSplit(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := newSplitCluster(t, 4, true)
	voting, others := cl.divideByVote()
	stale, lost, survivor := voting[0], voting[1:], others[0]
	stale.kill()
	omitted := cl.startSplit(survivor)
	cl.recoverUncompared(stale, lost)
	if added := cl.startSplit(stale); added <= omitted {
		t.Errorf("a split adds vnode %d, but the survivor already has vnode %d", added, omitted)
	}
}

// Both recoveries start from the same log, and the survivor has joined the first.
func TestSecondUncomparedRecoverySkipsPastTheFirst(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-F4")
	cl := newSplitCluster(t, 6, true)
	lost, others := cl.divideByVote()
	// Without a surviving voter, the lowest ID recovers.
	first, second, survivor := others[0], others[1], others[2]
	cl.recoverUncompared(first, lost)
	cl.start(survivor)
	cl.agree(cl.topics)
	used := survivor.replicaNumbers()
	omitted := cl.startSplit(first)

	cl.recoverUncompared(second, append(lost, first))
	cl.checkNumbersExceed(survivor, used)
	if added := cl.startSplit(second); added <= omitted {
		t.Errorf("a split adds vnode %d, but one after the first recovery added vnode %d", added, omitted)
	}
}

// divideByVote lets all brokers catch up, and returns the root group's voters and the others, both
// in the order of their IDs.
func (cl *splitCluster) divideByVote() (voting, others []*peer) {
	cl.t.Helper()
	cl.agree(cl.topics)
	ids := cl.nodes[0].cp.RaftGroups()[0].Voters
	for _, p := range cl.nodes {
		if _, err := p.cp.ReadState(cl.t.Context()); err != nil {
			cl.t.Fatal(err)
		}
		if slices.Contains(ids, p.id) {
			voting = append(voting, p)
		} else {
			others = append(others, p)
		}
	}
	return voting, others
}

// replicaNumbers returns the number of the broker's replica in each group.
func (p *peer) replicaNumbers() map[uint64]uint32 {
	numbers := map[uint64]uint32{}
	for _, r := range p.cp.listReplicas() {
		numbers[r.Shard] = p.cp.host.Numbers.Number(r.Shard)
	}
	return numbers
}

// renumberReplica removes the broker's replica from a group, and waits until it has a successor.
func (p *peer) renumberReplica(by *peer, shard uint64) {
	t := p.cl.t
	t.Helper()
	old := p.cp.host.Numbers.Replica(shard)
	removal := voters.Change{Kind: voters.Remove, Replica: old}
	testwait.NoError(t, "the replica is removed", func() error {
		members, err := by.cp.host.Membership(t.Context(), shard)
		if err != nil || members.Number(p.id, 0) > old.Number {
			return err
		}
		return by.cp.host.ChangeMembers(t.Context(), shard, members.Version, removal)
	})
	testwait.Until(t, "the replica has a successor", func() bool {
		return p.cp.host.Numbers.Number(shard) > old.Number
	})
}

// recoverUncompared kills all brokers, recovers both groups on p without positions, and starts p.
func (cl *splitCluster) recoverUncompared(p *peer, lost []*peer) {
	cl.t.Helper()
	for _, running := range cl.running() {
		running.kill()
	}
	var ids []storage.BrokerID
	for _, l := range lost {
		ids = append(ids, l.id)
	}
	if done, err := p.recovered(ids, true); err != nil || !done.Uncompared || len(done.Recovered) != 2 {
		cl.t.Fatalf("got %+v, %v, want an uncompared recovery of both groups", done, err)
	}
	cl.start(p)
}

// checkNumbersExceed checks that each group assigns a stopped survivor a higher number than it has
// used. Only a higher one tells it that its replica is obsolete.
func (cl *splitCluster) checkNumbersExceed(survivor *peer, used map[uint64]uint32) {
	cl.t.Helper()
	var assigned Assignment
	testwait.NoError(cl.t, "every group assigns a number", func() (err error) {
		assigned, err = cl.tell(cl.t.Context(), survivor.id)
		if err == nil && len(assigned.Numbers) != len(used) {
			return fmt.Errorf("the numbers are %v", assigned.Numbers)
		}
		return err
	})
	for shard, last := range used {
		if next := assigned.Numbers[shard]; next <= last {
			cl.t.Errorf("group %s assigns replica number %d, but the survivor has already used %d",
				raft.GroupName(shard), next, last)
		}
	}
}
