package scenarios

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

// usage is a load, and idle topics beside it.
type usage struct {
	*load
	idle idleTopics
}

func (f *fixture) use() usage {
	u := usage{f.startLoad(4), f.createIdleTopics(1)}
	f.awaitSettled()
	return u
}

// checkChange requires that all topics are available after a change, and that the cluster settles.
func (u usage) checkChange() {
	u.f.t.Helper()
	u.idle.checkAvailable(u.f.Client)
	u.grow()
	u.f.awaitSettled()
}

// decommission removes running brokers concurrently, which must then exit without an error. The
// second one is drained first.
func (f *fixture) decommission(brokers ...*world.Broker) {
	f.t.Helper()
	for i, b := range brokers {
		if i == 1 {
			f.setState(idOf(b), "draining")
		}
		f.setState(idOf(b), "decommissioning")
	}
	f.until("the brokers have exited", func() bool { return !slices.ContainsFunc(brokers, (*world.Broker).IsRunning) })
}

// blankDisks kills a broker, starts it with blank disks, and returns its old ID once it is ready.
func (f *fixture) blankDisks(b *world.Broker) (old string) {
	f.t.Helper()
	old = idOf(b)
	b.BlankDisks()
	b.Start()
	f.await("/readyz succeeds", func() error { return f.getReadyz(b) })
	if idOf(b) == old {
		f.t.Fatalf("the blank disk is broker %s again", old)
	}
	return old
}

// isVoter reports whether a broker is a voter of a Raft group, according to another.
func (s *scenario) isVoter(b, witness *world.Broker) bool {
	groups := s.statusAt(witness).GetGroups()
	return len(groups) == 0 ||
		slices.ContainsFunc(groups, func(g *v1.MetadataGroup) bool { return slices.Contains(g.GetVoters(), idOf(b)) })
}

// The records from before the growth are replicated too, so the first broker becomes dispensable.
func TestGrowthReplicatesExistingData(t *testing.T) {
	inv.Covers(t, "INV-M6")
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		first, joiners := f.Brokers()[0], f.addStopped(2)
		u := f.startLoad(2)
		f.start(joiners...)
		f.setReplicas(3)
		f.awaitSettled()
		u.grow()
		f.Kill(first)
		u.grow()
		u.verifyAt(f)
		f.start(first)
		f.setReplicas(1)
		f.until("the sealed segments have one replica", func() bool {
			sealed := f.listSegments(topic, v1.Segment_SEALED)
			return !slices.ContainsFunc(sealed, func(s *v1.Segment) bool { return len(s.GetReplicas()) != 1 })
		})
		u.end()
	})
}

// Several brokers join and leave concurrently. The last one is not the founder.
func TestClusterGrowsAndShrinks(t *testing.T) {
	inv.Covers(t, "INV-M13", "INV-M14", "INV-M15", "INV-S18", "INV-D1")
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.addStopped(6)
		all, u := f.Brokers(), f.use()
		f.start(all[1:3]...)
		f.setReplicas(3)
		u.checkChange()
		f.start(all[3:]...)
		u.checkChange()
		f.decommission(all[:4]...)
		u.checkChange()
		f.setReplicas(1)
		f.decommission(all[4:6]...)
		u.checkChange()
		u.end()
	})
}

// Each replacement has a new address and new disks. One broker then moves to a new address with its
// disks.
func TestEveryBrokerCanBeReplaced(t *testing.T) {
	inv.Covers(t, "INV-M13", "INV-M14", "INV-S18", "INV-D1")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		founders, added := f.Brokers(), f.addStopped(4)
		u := f.use()
		for i, b := range founders {
			f.start(added[i])
			f.decommission(b)
			u.checkChange()
		}
		old, moved := added[0], added[3]
		old.Stop()
		moved.CopyDisksFrom(old)
		f.start(moved)
		if moved.ID() != old.ID() {
			f.t.Errorf("broker %s was moved, and is broker %s", old.ID(), moved.ID())
		}
		u.checkChange()
		u.end()
	})
}

func TestEachDiskIsLostOnce(t *testing.T) {
	inv.Covers(t, "INV-M13", "INV-M14", "INV-M15", "INV-S18", "INV-D1", "INV-D9", "INV-H2")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		u := f.use()
		for _, b := range f.Brokers() {
			u.grow()
			old := f.blankDisks(b)
			u.idle.checkAvailable(f.Client)
			f.until("the old ID is listed as offline, and the new one as alive", func() bool {
				return f.describeBroker(old) != nil && !f.describeBroker(old).GetAlive() &&
					f.describeBroker(idOf(b)).GetAlive()
			})
			f.setState(old, "decommissioning")
			u.grow()
			f.awaitSettled()
		}
		u.end()
	})
}

// The removal of a deleted topic waits for a lost broker's removal, which must not wait for it in
// turn.
func TestDeletedTopicDoesNotKeepALostBroker(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.newLedger(topic, 1, "").writeRounds(10)
		lost := f.pickAny()
		f.Kill(lost)
		f.deleteTopic()
		f.setState(f.blankDisks(lost), "decommissioning")
		f.awaitSettled()
		f.until("the topic is removed", func() bool { return f.hasLogged(nil, "topic removed") })
	})
}

// A broker is offline until it has been replaced as a voter, and its only configured peer is dead.
// It must rejoin a running cluster, and one that restarts in any order after a power loss.
func TestBrokerRejoinsAfterLongOutage(t *testing.T) {
	inv.Covers(t, "INV-M13", "INV-M14", "INV-M15", "INV-S18", "INV-D1", "INV-H2")
	skipIfShort(t)
	cluster := setup{brokers: 4, configure: func(c *broker.Config) { c.ReplaceAfter = 3 * time.Second }}
	simulate(t, cluster, func(f *fixture) {
		all, dead, u := f.Brokers(), f.NewBroker(""), f.use()
		for _, order := range []string{"first", "alone", "last", "together"} {
			late := all[slices.IndexFunc(all, func(b *world.Broker) bool { return f.isVoter(b, b) })]
			others := without(all, late)
			f.Kill(late)
			late.ExactJoin = true
			late.Config.BootstrapExpect, late.Config.Founders, late.Config.Join = 0, nil, []string{dead.Config.RPC}
			f.until("its votes have moved", func() bool { return !f.isVoter(late, others[0]) })
			u.grow()
			if order != "alone" {
				f.PowerLoss(others...)
			}
			switch order {
			case "first":
				late.Start()
				f.Sleep(5 * time.Second)
				if err := f.getReadyz(late); !strings.Contains(fmt.Sprint(err), "quorum") {
					f.t.Error("the broker does not say that it waits:", err)
				}
			case "last":
				f.start(others...)
			}
			f.start(all...)
			u.checkChange()
		}
		u.end()
	})
}

// The sole founder restarts with blank disks, and is still configured to bootstrap. It must join
// under a new ID, even if the other brokers start later.
func TestFounderLosesItsDisk(t *testing.T) {
	inv.Covers(t, "INV-M11", "INV-M15", "INV-H2")
	skipIfShort(t)
	for name, c := range map[string]struct{ stopped, bucket bool }{
		"others run": {}, "others are stopped": {stopped: true}, "only the bucket knows them": {true, true},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: c.bucket}, func(f *fixture) { f.loseFounder(c.stopped, c.bucket) })
		})
	}
}

func (f *fixture) loseFounder(stopOthers, bucket bool) {
	founder, others := f.Brokers()[0], f.addStopped(2)
	f.start(others...)
	f.awaitSettled()
	f.createTopic(topic, 1, "")
	cluster, old := f.statusAt(founder).GetClusterId(), founder.ID()
	namesOthers := func(text string) bool {
		return strings.Contains(text, others[0].Config.RPC) && strings.Contains(text, others[1].Config.RPC)
	}
	f.until("the bucket lists the brokers", func() bool {
		return !bucket || namesOthers(string(f.readObject(cluster+"/BROKERS")))
	})
	founder.BlankDisks()
	founder.ExactJoin = bucket
	founder.Config.Bootstrap, founder.Config.BootstrapExpect, founder.Config.Founders = true, 0, nil
	if stopOthers {
		f.Kill(others...)
		founder.Start()
		f.until("the founder says for whom it waits", func() bool {
			reason := fmt.Sprint(f.getReadyz(founder))
			return namesOthers(reason) &&
				strings.Contains(reason, "malachi cluster init --ignore-unreachable "+founder.Config.RPC)
		})
	}
	f.start(f.Brokers()...)
	if got := f.statusAt(founder).GetClusterId(); got != cluster || founder.ID() == old {
		f.t.Errorf("the founder was broker %s of cluster %s, and is %s of %s", old, cluster, founder.ID(), got)
	}
	call(f, f.adminOf(founder).DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	if said := founder.DescribeCluster(); !strings.HasPrefix(said, cluster+", which it joined at ") {
		f.t.Errorf("the founder says that it is in cluster %s", said)
	}
}

// A disk seems lost, and a new broker takes over its slot. The disk has the only replica of a
// topic, and turns up again.
func TestPredecessorWithTheOnlyReplicaIsKept(t *testing.T) {
	inv.Covers(t, "INV-Z2", "INV-Z3")
	skipIfShort(t)
	cluster := setup{slots: true, configure: func(c *broker.Config) { c.ReplaceAfter = time.Minute }}
	simulate(t, cluster, func(f *fixture) {
		f.setReplicas(1)
		l := f.newLedger(topic, 1, "")
		l.writeRounds(1)
		old, segment, next := f.pickPrimary(), f.listSegments(topic, v1.Segment_OPEN)[0], f.NewBroker("")
		f.Kill(old)
		witness := f.pickAny()
		next.Config.Slot = old.Config.Slot
		next.Start()
		f.until("the votes have moved", func() bool { return !f.isVoter(old, witness) })
		if f.getReadyz(next) == nil {
			f.t.Error("the new broker is ready, although a segment exists only on the old one")
		}
		if b := f.describeBroker(idOf(old)); b.GetAdministrativeState() != "active" || b.GetSlot() != old.Config.Slot ||
			len(b.GetAttributes()) > 0 || !strings.Contains(strings.Join(b.GetWaits(), ";"), "its replacement by") {
			f.t.Errorf("the old broker is %v", b)
		}
		f.until("declaring the segment lost is refused", func() bool {
			_, err := f.admin().ResolveSegment(f.ctx,
				&v1.ResolveSegmentRequest{Topic: topic, Segment: segment.GetId(), GiveUp: true})
			if err == nil {
				f.t.Fatal("the segment was declared lost, although no operator has decommissioned its broker")
			}
			return strings.Contains(err.Error(), "may hold more data")
		})
		f.start(old)
		f.await("the new broker is ready", func() error { return f.getReadyz(next) })
		for _, b := range []*world.Broker{old, next} {
			f.until("both brokers warn", func() bool { return f.hasLogged(b, "online with the same slot") })
		}
		l.verifyAt(f)
		f.Kill(old)
		f.until("the new broker asks for an operator", func() bool {
			return f.hasLogged(next, "is not decommissioned automatically")
		})
		if b := f.describeBroker(idOf(old)); b.GetAdministrativeState() != "active" {
			f.t.Errorf("a broker that comes and goes is %v", b)
		}
	})
}
