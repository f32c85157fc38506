package drill

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
)

// TestKillEachRole kills the primary, a follower and the leader of the metadata in turn, under
// load, and starts each again.
func TestKillEachRole(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D1", "INV-S8", "INV-S10", "INV-H2")
	c, l, stop := underLoad(t, 4, 6, 300)
	for _, role := range []string{"primary", "follower", "leader"} {
		var victim *node
		switch role {
		case "primary":
			victim = c.primary(topic)
		case "follower":
			p := c.primary(topic)
			victim = c.nodes[p.Number%3] // some other one
		case "leader":
			victim = c.leader()
		}
		t.Logf("kill -9 of a %s: node %d", role, victim.Number)
		victim.Kill()
		l.grow(t, 300)
		victim.Start()
		l.grow(t, 100)
	}
	stop()
	c.check(l)
}

// TestKillAll kills all brokers at once.
func TestKillAll(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D1", "INV-S11")
	c, l, stop := underLoad(t, 4, 6, 500)
	for _, b := range c.nodes {
		b.Signal(syscall.SIGKILL)
	}
	for _, b := range c.nodes {
		b.Wait()
	}
	for _, b := range c.nodes {
		b.Launch()
	}
	for _, b := range c.nodes {
		b.Await()
	}
	l.grow(t, 300)
	stop()
	c.check(l)
	testwait.Until(t, "no range is blocked", func() bool {
		res, err := c.client(c.nodes[0]).Admin().ListBlockedRanges(t.Context(), &v1.ListBlockedRangesRequest{})
		return err == nil && len(res.GetRanges()) == 0
	})
}

// A broker with an empty data directory joins under a new ID and never votes under the old one.
func TestWipedBrokerJoinsWithNewID(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9", "INV-H2")
	c, l, stop := underLoad(t, 2, 4, 300)
	victim := c.nodes[2]
	old := victim.ID
	victim.Kill()
	if err := os.RemoveAll(victim.Data); err != nil {
		t.Fatal(err)
	}
	victim.Start()
	if victim.ID == old {
		t.Fatalf("the empty directory is broker %s again", old)
	}
	l.grow(t, 300)
	stop()
	c.check(l)
	testwait.Until(t, "the cluster knows the new broker, and that the old one is gone", func() bool {
		ids := map[string]bool{}
		for _, b := range c.status(c.nodes[0]).GetBrokers() {
			ids[b.GetId()] = b.GetAlive()
		}
		return len(ids) == 4 && !ids[old] && ids[victim.ID]
	})
}

// Both brokers exit with code 78 without disrupting the cluster.
func TestClonedAndRolledBackDisksAreRejected(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9", "INV-H2")
	c, l, stop := underLoad(t, 2, 4, 200)
	c.ForbidErrors("two processes run with one broker id")
	victim := c.nodes[1]
	victim.Stop()
	clone := c.cloneBroker(victim)
	victim.Start()
	since := time.Now()
	testwait.Until(t, "the cluster has heard how far the original is", func() bool {
		return time.Since(since) > 4*time.Second
	})
	for _, what := range []string{"a clone", "the clone, once more"} {
		refused(t, clone, what, "clone_or_rollback")
	}
	l.grow(t, 100)
	victim.Stop()
	if err := os.RemoveAll(victim.Data); err != nil {
		t.Fatal(err)
	}
	copyDir(t, victim.Data, clone.Data)
	for _, what := range []string{"a folder that was set back", "the same, once more"} {
		refused(t, victim, what, "clone_or_rollback")
	}
	l.grow(t, 200)
	stop()
	c.check(l)
}

// cloneBroker configures a broker on a clone of another's data directory. It is not a cluster
// member.
func (c *cluster) cloneBroker(b *node) *node {
	c.t.Helper()
	members := c.nodes
	clone := c.add(c.nodes[0])
	c.nodes = members
	copyDir(c.t, clone.Data, b.Data)
	return clone
}

func copyDir(t *testing.T, to, from string) {
	t.Helper()
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		t.Fatal(err)
	}
}

// A clone that cannot reach a peer must not join Raft groups under the original's ID.
func TestCloneWaitsForPeerVerification(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9", "INV-H2")
	c, l, stop := underLoad(t, 2, 4, 200)
	c.ForbidErrors("two processes run with one broker id")
	original, others := c.nodes[1], []*node{c.nodes[0], c.nodes[2]}
	original.Stop()
	clone := c.cloneBroker(original)
	original.Start()
	l.grow(t, 100)
	for _, b := range others {
		b.Signal(syscall.SIGSTOP)
	}
	clone.Launch()
	since := time.Now()
	testwait.Until(t, "the copy has asked in vain", func() bool { return time.Since(since) > 4*time.Second })
	for _, b := range others {
		b.Signal(syscall.SIGCONT)
	}
	testwait.Until(t, "the copy exits", func() bool {
		if log := clone.Log.String(); strings.Contains(log, "waiting for a quorum of a metadata group") {
			t.Fatalf("the copy has started its Raft replicas:\n%s", log)
		}
		return !clone.Running()
	})
	clone.awaitRejection(0, "a copy", "clone_or_rollback")
	if !original.Running() {
		t.Fatalf("the clone caused the original to exit:\n%s", original.Log.String())
	}
	l.grow(t, 200)
	stop()
	c.check(l)
}

// The original is paused until its clone has been admitted. It must then exit and log the reason.
func TestPausedBrokerYieldsToClone(t *testing.T) {
	skipUnlessLong(t)
	inv.Covers(t, "INV-D9")
	c, l, stop := underLoad(t, 2, 4, 200)
	c.ForbidErrors("two processes run with one broker id", "clone_or_rollback")
	original := c.nodes[1]
	original.Signal(syscall.SIGSTOP)
	clone := c.add(c.nodes[0])
	copyDir(t, clone.Data, original.Data)
	clone.Start()
	from := len(original.Log.String())
	original.Signal(syscall.SIGCONT)
	original.awaitRejection(from, "the original", "clone_or_rollback")
	l.grow(t, 200)
	stop()
	c.check(l)
}

// refused starts a node that must end with exit code 78 and say why.
func refused(t *testing.T, b *node, what, why string) {
	t.Helper()
	from := len(b.Log.String())
	b.Launch()
	b.awaitRejection(from, what, why)
}

// awaitRejection waits for a rejected node to exit, and checks its log from the given offset.
func (b *node) awaitRejection(from int, what, why string) {
	t := b.t
	t.Helper()
	if code := b.Wait(); code != 78 {
		t.Errorf("%s ends with exit code %d:\n%s", what, code, b.Log.String()[from:])
	}
	if said := b.Log.String()[from:]; !strings.Contains(said, why) {
		t.Errorf("%s was given no reason: %s", what, said)
	}
}

// One sealed replica has a flipped byte, one is truncated and one is deleted. Soon after startup,
// all must be identical to the other brokers' replicas.
func TestCorruptReplicasAreRepaired(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-R1", "INV-S3", "INV-H2")
	c := newCluster(t, 3)
	c.Start()
	c.create(1)
	age := func(d time.Duration) {
		t.Helper()
		testcluster.Call(t, c.client().Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
			Settings: &v1.PolicySettings{SegmentMaxAge: durationpb.New(d)},
		})
	}
	age(time.Second)
	l := newLedger()
	stop := c.load(l, 4)
	testwait.Until(t, "three segments are sealed", func() bool { return len(sealed(c.segments(topic))) >= 3 })
	age(time.Hour)
	stop()
	victim := c.nodes[1]
	segs := sealed(c.segments(topic))[:3]
	file := func(b *node, s *v1.Segment) string { return segmentFile(t, b, s.GetId()) }
	testwait.Until(t, "all copies are finished", func() bool { return same(c, segs, file) })
	victim.Stop()
	spoil(t, file(victim, segs[0]), func(b []byte) []byte { b[len(b)/2] ^= 0x40; return b })
	spoil(t, file(victim, segs[1]), func(b []byte) []byte { return b[:len(b)/3] })
	if err := os.Remove(file(victim, segs[2])); err != nil {
		t.Fatal(err)
	}
	if same(c, segs, file) {
		t.Fatal(errNoFault)
	}
	victim.Start()
	testwait.Until(t, "the copies are byte-identical again", func() bool { return same(c, segs, file) })
	c.check(l)
}

func sealed(all []*v1.Segment) (out []*v1.Segment) {
	for _, s := range all {
		if s.GetState() == v1.Segment_SEALED {
			out = append(out, s)
		}
	}
	slices.SortFunc(out, func(a, b *v1.Segment) int { return strings.Compare(a.GetId(), b.GetId()) })
	return out
}

// segmentFile returns the path of a replica, given the segment ID <topic>/<range>/<seq>.
func segmentFile(t *testing.T, b *node, id string) string {
	t.Helper()
	at := strings.LastIndexByte(id, '/')
	var seq uint32
	if _, err := fmt.Sscan(id[at+1:], &seq); err != nil {
		t.Fatal(err)
	}
	found, err := filepath.Glob(filepath.Join(b.Data, "segments", id[:at], fmt.Sprintf("%010d*", seq)))
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range found {
		if !strings.HasSuffix(f, ".heal") && !strings.HasSuffix(f, ".tmp") {
			return f
		}
	}
	return filepath.Join(b.Data, "segments", id[:at], fmt.Sprintf("%010d.none", seq))
}

func spoil(t *testing.T, path string, how func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err == nil {
		err = os.WriteFile(path, how(b), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// same reports whether every broker has the same bytes of each segment.
func same(c *cluster, segs []*v1.Segment, file func(*node, *v1.Segment) string) bool {
	for _, s := range segs {
		var first []byte
		for i, b := range c.nodes {
			got, err := os.ReadFile(file(b, s))
			if err != nil || i > 0 && !bytes.Equal(first, got) {
				return false
			}
			first = got
		}
	}
	return true
}

// The test grows a cluster from one broker to three, raises the replication factor, waits for the
// open segments to roll onto three brokers, and kills one.
func TestGrowthReplicatesExistingData(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M6")
	c := newCluster(t, 1)
	first := c.nodes[0]
	first.bootstrapAlone()
	for range 2 {
		c.add(first)
	}
	first.Start()
	c.create(2)
	l := newLedger()
	stop := c.load(l, 4)
	l.grow(t, 200)
	for _, b := range c.nodes[1:] {
		b.Start()
	}
	copies := func(n int) {
		t.Helper()
		testwait.Until(t, fmt.Sprintf("what is sealed has %d copies", n), func() bool {
			closed := sealed(c.segments(topic))
			return len(closed) >= 2 && !slices.ContainsFunc(closed, func(s *v1.Segment) bool {
				return len(s.GetReplicas()) != n
			})
		})
	}
	c.replicas(first, 3)
	testwait.Until(t, "every head has three replicas", func() bool {
		heads := 0
		for _, s := range c.segments(topic) {
			if s.GetState() == v1.Segment_OPEN {
				if len(s.GetReplicas()) != 3 {
					return false
				}
				heads++
			}
		}
		return heads == 2
	})
	copies(3) // including segments written before the cluster grew
	testwait.Until(t, "the status says that no copy is missing", func() bool {
		n := c.status(first).GetCopies()
		return n != nil && n.GetShortSegments() == 0 && n.GetComing() == 0 && n.GetShortOpen() == 0
	})
	c.AwaitThreeVoters(first.Broker)
	l.grow(t, 200)
	first.Kill() // it held the only replica of the early records
	l.grow(t, 300)
	acknowledged := l.count() // more is written while they are read
	if got, err := c.read(c.nodes[1], 500); err != nil || len(got) < acknowledged {
		t.Errorf("without the first broker %d records are read of %d that were acknowledged: %v",
			len(got), acknowledged, err)
	}
	first.Start()
	stop()
	c.check(l)
	c.replicas(first, 1)
	copies(1)
	c.check(l)
}

// After a drained broker is reactivated, ranges return to three replicas immediately, so killing
// the primary does not block them.
func TestActivationRestoresReplication(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-S16")
	c, l, stop := underLoad(t, 4, 6, 300)
	drained := c.primary(topic)
	other := c.nodes[drained.Number%3]
	state := func(to string, replicas int) {
		t.Helper()
		testcluster.Call(t, c.client(other).Admin().SetBrokerState, &v1.SetBrokerStateRequest{
			Broker: drained.ID, State: to,
		})
		testwait.Until(t, fmt.Sprintf("%s: each range has %d replicas", to, replicas), func() bool {
			open := 0
			for _, s := range c.segmentsAt(other, topic) {
				if s.GetState() == v1.Segment_OPEN && len(s.GetReplicas()) == replicas {
					open++
				}
			}
			return open == 4
		})
	}
	state("draining", 2)
	l.grow(t, 300)
	state("active", 3)
	l.grow(t, 300)
	victim := c.primary(topic)
	victim.Kill()
	l.grow(t, 1000)
	victim.Start()
	stop()
	c.check(l)
}
