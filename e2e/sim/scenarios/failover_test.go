package scenarios

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// The victims include primaries, followers and the leader of each Raft group.
func TestKillEachBroker(t *testing.T) {
	inv.Covers(t, "INV-D1", "INV-S8", "INV-S10")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		u := f.startLoad(4)
		for _, b := range f.Brokers() {
			f.Kill(b)
			u.grow()
			f.start(b)
			u.grow()
		}
		u.end()
	})
}

func TestKillAll(t *testing.T) {
	inv.Covers(t, "INV-D1", "INV-S11")
	simulate(t, setup{}, func(f *fixture) {
		u := f.startLoad(4)
		f.Kill(f.Brokers()...)
		f.start(f.Brokers()...)
		u.grow()
		u.end()
		f.awaitSettled()
	})
}

// Every range must become readable and then writable, during and after each fault. A broker that no
// host reaches looks like a paused one.
func TestIdleRangesRecoverWithoutWrites(t *testing.T) {
	inv.Covers(t, "INV-S18", "INV-S19", "INV-S11")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		idle := f.createIdleTopics(8)
		for _, inject := range []func(*world.Broker){
			func(b *world.Broker) { f.Kill(b) },
			func(b *world.Broker) { f.PowerLoss(b) },
			(*world.Broker).Stop,
			func(b *world.Broker) { b.Data.SetFull(true) },
			func(b *world.Broker) {
				f.isolate([]*world.Broker{b}, without(f.Brokers(), b))
				f.Net.Cut(b.Host, f.ClientHost)
			},
		} {
			victim := f.pickAny()
			others := f.newClient(without(f.Brokers(), victim)...)
			inject(victim)
			idle.checkAvailable(others)
			f.Net.Heal()
			victim.Data.SetFull(false)
			f.start(victim)
			idle.checkAvailable(f.Client)
		}
	})
}

// After a drained broker is reactivated, ranges return to three replicas, so the loss of a primary
// does not block them.
func TestActivationRestoresReplication(t *testing.T) {
	inv.Covers(t, "INV-S16")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		u, drained := f.startLoad(4), f.pickPrimary()
		for i, state := range []string{"draining", "active"} {
			f.setState(idOf(drained), state)
			f.until("the ranges have followed the state "+state, func() bool {
				open := f.listSegments(topic, v1.Segment_OPEN)
				return len(open) == 4 &&
					!slices.ContainsFunc(open, func(s *v1.Segment) bool { return len(s.GetReplicas()) != 2+i })
			})
			u.grow()
		}
		f.Kill(f.pickPrimary())
		u.grow()
		u.end()
	})
}

// requireRefusal takes the error with which a broker has exited.
func (s *scenario) requireRefusal(exit error, reason string) {
	s.t.Helper()
	if !errors.Is(exit, storage.ErrDataDirRefused) || !strings.Contains(exit.Error(), reason) {
		s.t.Fatalf("want a refusal because of %q: %v", reason, exit)
	}
}

// cloneBroker returns a stopped broker with a copy of a running one's disks.
func (f *fixture) cloneBroker(original *world.Broker) *world.Broker {
	f.expectedErrors = append(f.expectedErrors, "two processes run with one broker id")
	clone := f.NewBroker("")
	original.Stop()
	clone.CopyDisksFrom(original)
	f.start(original)
	return clone
}

func TestClonedAndRolledBackDisksAreRejected(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-H2")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		u, original := f.startLoad(2), f.pickAny()
		clone := f.cloneBroker(original)
		f.Sleep(4 * time.Second) // the cluster learns how far the original is
		for _, b := range []*world.Broker{clone, original} {
			b.Stop()
			if b == original {
				b.CopyDisksFrom(clone)
			}
			for range 2 {
				f.requireRefusal(b.StartToFail()(), "clone_or_rollback")
			}
			u.grow()
		}
		u.end()
	})
}

// The other brokers accept connections and do not respond, as paused ones do. The clone must not
// join Raft groups under the original's ID meanwhile.
func TestCloneWaitsForPeerVerification(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-H2")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		u, original := f.startLoad(2), f.pickAny()
		clone, others := f.cloneBroker(original), without(f.Running(), original)
		f.Kill(others...)
		for _, b := range others {
			silent := b.Host.StartProcess()
			_, err := silent.Listen(f.ctx, b.Config.RPC)
			f.must(err)
			time.AfterFunc(4*time.Second, silent.Kill)
		}
		awaitExit := clone.StartToFail()
		f.Sleep(5 * time.Second)
		for _, b := range others {
			b.Start()
		}
		f.requireRefusal(awaitExit(), "clone_or_rollback")
		if f.hasLogged(clone, "waiting for a quorum") {
			f.t.Error("the clone has started its Raft replicas")
		}
		u.grow()
		u.end()
	})
}

// No peer can verify these starts at first, and no Raft group contacts the brokers later.
func TestRefusedBrokerExitsOnceItReachesAPeer(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-M15")
	skipIfShort(t)
	simulate(t, setup{brokers: 4}, func(f *fixture) {
		u, removed := f.startLoad(2), f.pickAny()
		f.Kill(removed)
		f.setState(idOf(removed), "decommissioning")
		f.awaitSettled()
		clone := f.cloneBroker(f.pickAny())
		for i, b := range []*world.Broker{clone, removed} {
			f.isolate([]*world.Broker{b}, f.Running())
			awaitExit := b.StartToFail()
			f.until("the broker waits", func() bool { return f.hasLogged(b, "waiting for a quorum") })
			f.Net.Heal()
			f.requireRefusal(awaitExit(), []string{"clone_or_rollback", "was removed from the cluster"}[i])
			u.grow()
		}
		u.end()
	})
}

// The metadata lists the follower throughout, so only the primary knows that the segment has lost
// it. No new segment could be placed during the failure, so the open one must keep taking writes.
func TestOpenSegmentRegainsAFollowerWhoseDiskFailed(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.expectedErrors = []string{"simulated disk failure"}
		f.setDefaults(&v1.PolicySettings{MinReplicas: new(int32(3))})
		l := f.newLedger(topic, 1, "")
		l.writeRounds(1)
		follower := without(f.Brokers(), f.pickPrimary())[0]
		follower.SetDiskFailing(true)
		for range 4 {
			l.writeRounds(1)
			f.Sleep(5 * time.Second)
		}
		f.Kill(follower)
		follower.SetDiskFailing(false)
		f.start(follower)
		l.writeRounds(1)
		f.awaitSettled()
		l.verifyAt(f)
	})
}
