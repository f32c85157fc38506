package drill

import (
	"errors"
	"maps"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testwait"
)

// Several brokers join and leave concurrently. The last remaining broker is not the founder.
func TestClusterGrowsAndShrinks(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M13", "INV-M14", "INV-M15", "INV-S18", "INV-D1")
	c := newCluster(t, 1)
	c.addJoiners(2)
	if longDrills() {
		c.addJoiners(4)
	}
	all, last, began := c.nodes, c.nodes[len(c.nodes)-1], time.Now()
	begin(all[0])
	u := c.use()
	stage := func(members ...*node) {
		t.Helper()
		t.Logf("%d brokers after %v", len(members), time.Since(began).Round(time.Second))
		u.checkAvailable()
		u.grow(t, 100)
		c.awaitConvergence(members...)
	}
	begin(all[1:3]...)
	c.replicas(all[0], 3)
	stage(all[:3]...)
	if longDrills() {
		begin(all[3:]...)
		stage(all...)
		c.leave(last, all[:4]...)
		stage(all[4:]...)
	}
	c.replicas(last, 1)
	c.leave(last, all[len(all)-3:len(all)-1]...)
	stage(last)
	u.end()
}

// Each replacement has new ports and a new data directory. One broker also moves to new ports with
// its existing directory.
func TestEveryBrokerCanBeReplaced(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M13", "INV-M14", "INV-S18", "INV-D1")
	c := newCluster(t, 3)
	members := c.nodes[:3:3]
	newcomers := c.addJoiners(3)
	moved := c.addJoiners(1)[0]
	begin(members...)
	u := c.use()
	c.awaitConvergence(members...)
	if !longDrills() {
		newcomers = newcomers[:1]
	}
	for _, b := range newcomers {
		begin(b)
		c.leave(b, members[0])
		members = append(members[1:], b)
		u.checkAvailable()
		u.grow(t, 100)
		c.awaitConvergence(members...)
	}
	old := members[0]
	old.Stop()
	if err := os.Rename(old.Data, moved.Data); err != nil {
		t.Fatal(err)
	}
	begin(moved)
	if moved.ID != old.ID {
		t.Errorf("broker %s was moved and is broker %s", old.ID, moved.ID)
	}
	members[0] = moved
	u.checkAvailable()
	u.grow(t, 100)
	c.awaitConvergence(members...)
	u.end()
}

// TestEachDiskIsLostOnce kills one broker after the other and starts it with an empty disk and the
// same configuration.
func TestEachDiskIsLostOnce(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M13", "INV-M14", "INV-M15", "INV-S18", "INV-D1", "INV-D9", "INV-H2")
	c := newCluster(t, 3)
	c.Start()
	u := c.use()
	c.awaitConvergence(c.nodes...)
	victims := c.nodes
	if !longDrills() {
		victims = victims[:1]
	}
	for _, b := range victims {
		old := b.ID
		b.Kill()
		if err := os.RemoveAll(b.Data); err != nil {
			t.Fatal(err)
		}
		u.grow(t, 100)
		begin(b)
		if b.ID == old {
			t.Fatalf("the empty directory is broker %s again", old)
		}
		u.checkAvailable()
		c.decommission(b, old)
		u.grow(t, 100)
		c.awaitConvergence(c.nodes...)
	}
	u.end()
}

// The removal of a deleted topic waits for a lost broker's removal, which must not wait for it in
// turn.
func TestDeletedTopicDoesNotKeepALostBroker(t *testing.T) {
	t.Parallel()
	c, _, stop := underLoad(t, 1, 1, 10)
	stop()
	lost, admin := c.nodes[2], c.client(c.nodes[0]).Admin()
	lost.Kill()
	lost.wipe()
	testwait.Until(t, "the topic is deleted", func() bool {
		_, err := admin.DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: topic})
		return err == nil || connect.CodeOf(err) == connect.CodeNotFound // an earlier attempt succeeded
	})
	old := lost.ID
	begin(lost)
	c.decommission(lost, old)
	c.awaitConvergence(c.nodes...)
	testwait.Until(t, "the topic is removed", func() bool {
		return slices.ContainsFunc(c.nodes, func(b *node) bool {
			return strings.Contains(b.Log.String(), `msg="topic removed"`)
		})
	})
}

// Two of three disks are lost. The recovered survivor serves its data, reports the losses and
// accepts two new brokers. The lost directories are rejected when they reappear.
func TestRecoveryAfterQuorumLoss(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M14", "INV-M15", "INV-S18", "INV-D9", "INV-H2")
	c := newCluster(t, 3)
	lost, left := c.nodes[:2], c.nodes[2]
	instead := c.addJoiners(2)
	begin(c.nodes[:3]...)
	u := c.use()
	single := c.createUnreplicatedTopics()
	c.awaitConvergence(c.nodes[:3]...)
	u.end()
	u.checkAvailable()
	three := cluster{Cluster: c.Cluster, t: t, nodes: c.nodes[:3]}
	testwait.Until(t, "all copies hold the same", func() bool {
		return same(&three, c.segments(topic), func(b *node, s *v1.Segment) string {
			return segmentFile(t, b, s.GetId())
		})
	})

	gone := c.topicsOnlyOn(single, lost)
	if len(gone) == 0 {
		t.Fatal(errNoFault)
	}
	for _, b := range lost {
		b.Kill()
		if err := os.Rename(b.Data, b.Data+".aside"); err != nil {
			t.Fatal(err)
		}
	}
	left.Kill()
	out, err := exec.Command(c.binary, "cluster", "recover", "--yes", "--config", left.ConfigFile()).CombinedOutput()
	if err != nil {
		t.Fatalf("recover: %v\n%s", err, out)
	}
	for _, word := range append(slices.Collect(maps.Values(gone)), "declared lost: "+lost[0].ID,
		"declared lost: "+lost[1].ID) {
		if !strings.Contains(string(out), word) {
			t.Errorf("the recovery does not name %q:\n%s", word, out)
		}
	}
	begin(left)
	u.read()
	c.expectGaps(gone)
	begin(instead...)
	u.checkAvailable()
	members := []*node{left, instead[0], instead[1]}
	c.awaitConvergence(members...)
	stop := c.load(u.ledger, 3)
	u.grow(t, 200)
	for _, b := range lost { // together they were a quorum
		if err := os.Rename(b.Data+".aside", b.Data); err != nil {
			t.Fatal(err)
		}
		b.Launch()
	}
	for _, b := range lost {
		b.awaitRejection(0, "recovery declared it lost", "was removed from the cluster")
	}
	u.grow(t, 200)
	stop()
	c.awaitConvergence(members...)
	c.check(u.ledger)
}

// A broker is offline until it has been replaced as a voter, and its only configured peer is dead.
// It must rejoin both a running cluster and one that restarts in any order after a power failure.
func TestBrokerRejoinsAfterLongOutage(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M13", "INV-M14", "INV-M15", "INV-S18", "INV-D1", "INV-H2")
	c := newCluster(t, 4)
	members := c.nodes[:4:4]
	dead := c.add()
	for _, b := range members {
		b.ReplaceAfter = 3 * time.Second
	}
	begin(members...)
	u := c.use()
	c.awaitConvergence(members...)
	cases := []string{"it starts first"}
	if longDrills() {
		cases = append(cases, "the others run", "it starts last", "all start at once")
	}
	for _, how := range cases {
		late := c.voter(members)
		others := slices.DeleteFunc(slices.Clone(members), func(b *node) bool { return b == late })
		t.Logf("%s: node %d", how, late.Number)
		late.Kill()
		late.joinOnly(dead)
		testwait.Until(t, "its votes are given to others", func() bool { return c.votes(others, late) == 0 })
		u.grow(t, 100)
		if how != "the others run" {
			for _, b := range others {
				b.Signal(syscall.SIGKILL)
			}
			for _, b := range others {
				b.Wait()
			}
		}
		switch how {
		case "it starts first":
			late.Launch()
			testwait.Until(t, "it says that it waits", func() bool {
				err := late.Ready()
				_, unreachable := errors.AsType[*url.Error](err)
				return err != nil && !unreachable
			})
			begin(others...)
		case "it starts last":
			begin(others...)
			late.Launch()
		case "all start at once":
			for _, b := range members {
				b.Launch()
			}
		default:
			late.Launch()
		}
		for _, b := range members {
			b.Await()
		}
		u.checkAvailable()
		u.grow(t, 100)
		c.awaitConvergence(members...)
	}
	u.end()
}
