package scenarios

import (
	"bytes"
	"fmt"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// idleSegment is an open segment with ten records, which are in the file of every replica.
type idleSegment struct {
	*fixture
	ledger   *ledger
	segment  *v1.Segment
	replicas []*world.Broker // from the primary
}

func newIdleSegment(f *fixture) *idleSegment {
	f.expectedErrors = append(f.expectedErrors, "replica is damaged")
	s := &idleSegment{fixture: f, ledger: f.newLedger(topic, 1, "")}
	s.ledger.writeRounds(10)
	s.segment = f.listSegments(topic, v1.Segment_OPEN)[0]
	for _, id := range s.segment.GetReplicas() {
		i := slices.IndexFunc(f.Brokers(), func(b *world.Broker) bool { return idOf(b) == id })
		s.replicas = append(s.replicas, f.Brokers()[i])
	}
	f.Sleep(40 * time.Second) // after a checkpoint, a start does not rewrite the files
	for _, b := range s.replicas {
		if n := bytes.Count(readReplica(b, s.segment), batchMagic); n < 10 {
			f.t.Fatalf("the file of %s has %d batches, want 10", b.Name, n)
		}
	}
	return s
}

// replicaDamage changes a broker's file of an idle segment.
type replicaDamage func(*idleSegment, *world.Broker)

func corruptReplica(s *idleSegment, b *world.Broker) {
	s.rewriteReplica(b, s.segment, flipInBatches(3))
}

func truncateReplica(s *idleSegment, b *world.Broker) {
	s.rewriteReplica(b, s.segment, func(data []byte) []byte { return data[:bytes.LastIndex(data, batchMagic)] })
}

func removeReplica(s *idleSegment, b *world.Broker) {
	name := findReplica(b, s.segment)
	s.must(b.Data.FS().Remove(name))
	s.must(b.Data.FS().SyncDir(path.Dir(name)))
}

func (s *idleSegment) restartWith(damage replicaDamage, brokers ...*world.Broker) {
	for _, b := range brokers {
		s.Kill(b)
		damage(s, b)
	}
	s.start(brokers...)
}

func (s *idleSegment) countUnderReplicated(at *world.Broker) int64 {
	copies := s.statusAt(at).GetCopies()
	return copies.GetShortOpen() + copies.GetShortSegments()
}

func (s *idleSegment) isSealed() bool { return len(s.listSegments(topic, v1.Segment_SEALED)) > 0 }

func TestIdleSegmentWithAnUnusableReplicaIsReplaced(t *testing.T) {
	inv.Covers(t, "INV-N2")
	for name, damage := range map[string]replicaDamage{
		"corrupt": corruptReplica, "truncated": truncateReplica, "missing": removeReplica,
	} {
		for victim, role := range []string{"primary", "follower"} {
			for _, restarts := range []bool{true, false} {
				t.Run(fmt.Sprintf("%s/%s/restart=%t", name, role, restarts), func(t *testing.T) {
					if name != "corrupt" || role != "follower" {
						skipIfShort(t)
					}
					simulate(t, setup{}, func(f *fixture) { replaceAfterDamage(f, damage, victim, restarts) })
				})
			}
		}
	}
}

func replaceAfterDamage(f *fixture, damage replicaDamage, victim int, restarts bool) {
	s := newIdleSegment(f)
	limit := 150 * time.Second // the scrubber skips a segment in its first round
	if restarts {
		s.restartWith(damage, s.replicas[victim])
		limit = 30 * time.Second
	} else {
		damage(s, s.replicas[victim])
	}
	f.requireWithin(limit, "the segment is sealed", s.isSealed)
	f.requireWithin(30*time.Second, "the replica is repaired", func() bool { return f.haveSameReplicas(s.segment) })
	f.requireWithin(90*time.Second, "the status has no under-replicated segment", func() bool {
		return s.countUnderReplicated(s.replicas[2]) == 0
	})
	f.Sleep(150 * time.Second)
	// A primary that is down while its segment is replaced misses the next one, which then rolls.
	if open := f.listSegments(topic, v1.Segment_OPEN); len(open) > 0 && path.Base(open[0].GetId()) > "2" {
		f.t.Errorf("the open segment is %s, want at most two rolls", open[0].GetId())
	}
	f.Kill(s.replicas[2])
	s.ledger.writeRounds(1)
	s.ledger.verifyAt(f)
}

func TestUnusableReplicasAreCountedWhileTheirSegmentCannotBeSealed(t *testing.T) {
	inv.Covers(t, "INV-N2")
	simulate(t, setup{}, func(f *fixture) {
		s := newIdleSegment(f)
		s.restartWith(corruptReplica, s.replicas[1:]...)
		f.Sleep(30 * time.Second)
		for _, b := range s.replicas {
			if n := s.countUnderReplicated(b); n != 1 {
				f.t.Errorf("%s counts %d under-replicated segments, want 1", b.Name, n)
			}
			for _, failure := range f.statusAt(b).GetRedundancy().GetBrokers() {
				if failure.GetName() == idOf(s.replicas[0]) && failure.GetCanFail() {
					f.t.Errorf("%s says that the only usable replica can fail", b.Name)
				}
			}
		}
	})
}

func (s *idleSegment) describeBlocked() string {
	blocked := call(s.fixture, s.admin().ListBlockedRanges, &v1.ListBlockedRangesRequest{})
	return fmt.Sprint(blocked.GetRanges())
}

func (s *idleSegment) isUnblocked() bool { return s.describeBlocked() == "[]" }

func (s *idleSegment) requireBlockedByFollowers() {
	s.Sleep(30 * time.Second)
	blocked := s.describeBlocked()
	for _, b := range s.replicas[1:] {
		if !strings.Contains(blocked, "damaged") || !strings.Contains(blocked, idOf(b)) {
			s.t.Fatalf("the blocked ranges are %s, want the damaged replica of %s", blocked, b.Name)
		}
	}
}

func TestRangeWithTwoUnusableReplicasIsBlockedUntilResolved(t *testing.T) {
	inv.Covers(t, "INV-N2")
	for name, damage := range map[string]replicaDamage{
		"corrupt": corruptReplica, "truncated": truncateReplica, "missing": removeReplica,
	} {
		t.Run(name, func(t *testing.T) {
			if name != "truncated" {
				skipIfShort(t)
			}
			simulate(t, setup{}, func(f *fixture) { resolveAfterDamage(f, damage) })
		})
	}
}

// resolveAfterDamage follows the manual. A topic with one replica shows that nothing else is lost.
func resolveAfterDamage(f *fixture, damage replicaDamage) {
	f.createPolicy("single", &v1.PolicySettings{ReplicationFactor: new(int32(1))})
	other := f.newLedger("other", 4, "single")
	other.writeRounds(2)
	s := newIdleSegment(f)
	damaged := s.replicas[1:]
	s.restartWith(damage, damaged...)
	s.requireBlockedByFollowers()

	f.start(f.addStopped(len(damaged))...)
	for _, b := range damaged {
		f.setState(idOf(b), "decommissioning")
	}
	for _, b := range damaged {
		f.until("the decommission waits only for the segment", func() bool {
			// A leaving broker is not asked, because it follows only the shards that it needs.
			status := call(f, f.adminOf(s.replicas[0]).GetClusterStatus, &v1.GetClusterStatusRequest{})
			return slices.ContainsFunc(status.GetBrokers(), func(got *v1.Broker) bool {
				return got.GetId() == idOf(b) &&
					slices.Equal(got.GetWaits(), []string{"open segments with a replica on it: 1"})
			})
		})
	}
	f.Kill(damaged...)
	call(f, f.adminOf(s.replicas[0]).ResolveSegment,
		&v1.ResolveSegmentRequest{Topic: topic, Segment: s.segment.GetId(), GiveUp: true})
	f.until("no range is blocked", s.isUnblocked)

	other.verifyAt(f)
	f.recovered = true // a gap follows the segment, but it hides no record
	s.ledger.writeRounds(1)
	s.ledger.verifyAt(f)
}

func TestReplicasCountAgainAfterAPassingReadError(t *testing.T) {
	inv.Covers(t, "INV-N2")
	simulate(t, setup{}, func(f *fixture) {
		s := newIdleSegment(f)
		s.restartWith(func(s *idleSegment, b *world.Broker) {
			b.Data.SetUnreadable(findReplica(b, s.segment))
		}, s.replicas[1:]...)
		s.requireBlockedByFollowers()

		for _, b := range s.replicas[1:] {
			b.Data.SetUnreadable("")
		}
		f.Sleep(90 * time.Second)
		if n := s.countUnderReplicated(s.replicas[0]); n > 0 || !s.isUnblocked() {
			f.t.Errorf("%d segments are under-replicated, and the blocked ranges are %s", n, s.describeBlocked())
		}
		s.ledger.writeRounds(1)
		s.ledger.verifyAt(f)
	})
}

func TestIntactIdleSegmentStaysOpen(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		s := newIdleSegment(f)
		s.replicas[1].Restart()
		f.must(f.AwaitReady())
		f.Sleep(3 * time.Minute)
		if f.hasLogged(nil, "is unusable") || s.countUnderReplicated(s.replicas[0]) > 0 {
			f.t.Error("an intact replica counts as unusable")
		}
	})
}
