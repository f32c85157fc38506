package scenarios

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

// statefulSet runs the brokers of a cluster as the pods logs-0, logs-1 and so on.
type statefulSet struct {
	*fixture
	replicas     atomic.Int64
	isUnreadable atomic.Bool
}

// simulateStatefulSet bootstraps three pods, and then scales out.
func simulateStatefulSet(t *testing.T, replicas int, test func(*statefulSet)) {
	skipIfShort(t)
	var s *statefulSet
	var pods int
	simulate(t, setup{
		bucket: true,
		configure: func(c *broker.Config) {
			c.StatefulSet, c.Slot, c.StopWait = "logs", fmt.Sprint("logs-", pods), time.Hour
			pods++
		},
		readReplicas: func(context.Context) (int, error) {
			if s == nil || s.isUnreadable.Load() {
				return 0, storage.ErrUnavailable
			}
			return int(s.replicas.Load()), nil
		},
	}, func(f *fixture) {
		defer func() { pods = 0 }() // for the next seed
		s = &statefulSet{fixture: f}
		founder := f.Brokers()[0].Config
		for _, b := range f.addStopped(replicas - 3) {
			b.Config.Founders, b.Config.BootstrapExpect = founder.Founders, founder.BootstrapExpect
		}
		s.scaleOut(replicas)
		test(s)
	})
}

func (s *statefulSet) scaleOut(replicas int) {
	s.t.Helper()
	s.replicas.Store(int64(replicas))
	s.start(s.Brokers()[:replicas]...)
}

// scaleIn does not wait for the pods to stop.
func (s *statefulSet) scaleIn(replicas int) {
	s.replicas.Store(int64(replicas))
	for _, b := range s.Brokers()[replicas:] {
		b.Signal()
	}
}

// listMembers returns the state of each broker, as "ID state".
func (s *statefulSet) listMembers() (members []string) {
	s.t.Helper()
	for _, b := range call(s.fixture, s.admin().GetClusterStatus, &v1.GetClusterStatusRequest{}).GetBrokers() {
		members = append(members, b.GetId()+" "+b.GetAdministrativeState())
	}
	slices.Sort(members)
	return members
}

func (s *statefulSet) awaitMembers(what string, want []string) {
	s.t.Helper()
	s.await(what, func() error {
		if got := s.listMembers(); !slices.Equal(got, want) {
			return fmt.Errorf("got the members %v, want %v", got, want)
		}
		return nil
	})
}

func (s *statefulSet) awaitDecommissioning(b *world.Broker) {
	s.t.Helper()
	s.until("the decommission has begun", func() bool {
		return slices.Contains(s.listMembers(), idOf(b)+" decommissioning")
	})
}

func listFiles(d *world.Disk) (names []string) {
	for name := range d.Files() {
		names = append(names, name)
	}
	return names
}

func TestStatefulSetShrinksAndGrowsAgain(t *testing.T) {
	inv.Covers(t, "INV-Z7", "INV-Z8")
	simulateStatefulSet(t, 6, func(s *statefulSet) {
		all, load := s.Brokers(), s.startLoad(4)
		load.grow()
		s.roll()
		var former []string
		for _, b := range all {
			former = append(former, idOf(b))
		}
		s.must(all[5].Data.FS().MkdirAll("salvage"))
		s.must(vfs.ReplaceWith(all[5].Data.FS(), "salvage/records", []byte("the only copy")))

		s.scaleIn(3)
		s.awaitDecommissioning(all[4])
		s.Kill(all[4]) // its grace period ends
		s.awaitRunning(3)
		if s.describeBroker(former[3]) != nil || s.describeBroker(former[5]) != nil {
			s.t.Error("a broker has stopped before its decommission was complete")
		}
		s.until("the cluster has three members", func() bool { return len(s.listMembers()) == 3 })
		load.grow()

		s.scaleOut(6)
		load.grow()
		for n, b := range all {
			if isNew := idOf(b) != former[n]; isNew != (n >= 3) {
				s.t.Errorf("pod %d has the ID %s, and had %s", n, idOf(b), former[n])
			}
			files := strings.Join(listFiles(b.Data), " ")
			hasSalvage := strings.Contains(files, former[n]+".lost/salvage/records")
			if strings.Contains(files, ".decommissioned") || hasSalvage != (n == 5) ||
				strings.Contains(files, ".lost/") != hasSalvage {
				s.t.Errorf("pod %d has the files %s", n, files)
			}
		}
		if got := s.listMembers(); len(got) != 6 {
			s.t.Errorf("got the members %v, want six", got)
		}
		load.end()
	})
}

func TestStatefulSetDecommissionsNobodyWithoutAScaleIn(t *testing.T) {
	inv.Covers(t, "INV-Z7")
	simulateStatefulSet(t, 4, func(s *statefulSet) {
		all, l := s.Brokers(), s.newLedger(topic, 2, "")
		l.writeRounds(1)
		members := s.listMembers()
		check := func(what string) {
			s.t.Helper()
			if s.hasLogged(nil, "decommissioning this broker") {
				s.t.Fatalf("%s has started a decommission", what)
			}
			s.scaleOut(4)
			s.awaitMembers("the members are unchanged after "+what, members)
		}
		all[3].Stop()
		check("a restart")

		s.scaleIn(2)
		s.awaitRunning(3)
		s.Kill(all[2], all[3]) // one of them may be waiting to stop
		check("a scale to two")

		s.scaleIn(0)
		s.awaitRunning(0)
		check("a scale to zero")

		s.isUnreadable.Store(true)
		s.scaleIn(3)
		s.awaitRunning(3)
		s.isUnreadable.Store(false)
		check("a stop without the scale")

		s.createPolicy("wide", &v1.PolicySettings{ReplicationFactor: new(int32(4))})
		s.scaleIn(3)
		s.awaitRunning(3)
		check("a scale below a replication factor")
		l.verifyAt(s.fixture)
	})
}

func TestScaleOutCancelsOnlyTheDecommissionOfAScaleIn(t *testing.T) {
	inv.Covers(t, "INV-Z7")
	simulateStatefulSet(t, 4, func(s *statefulSet) {
		all, l := s.Brokers(), s.newLedger(topic, 8, "")
		l.writeRounds(1)
		members, last := s.listMembers(), all[3]
		// With a broker down, the replicas have nowhere to go, so the decommission cannot complete.
		s.Kill(all[2])

		s.scaleIn(3)
		s.awaitDecommissioning(last)
		s.replicas.Store(4)
		s.awaitMembers("the pod cancels its decommission", members)
		s.start(all[2])
		s.awaitRunning(3)
		s.scaleOut(4)

		l.writeRounds(1)
		s.Kill(all[2])
		s.scaleIn(3)
		s.awaitDecommissioning(last)
		s.Kill(last)
		s.replicas.Store(4)
		s.start(last)
		s.awaitMembers("the pod that has returned cancels its decommission", members)

		s.setState(idOf(last), "decommissioning")
		s.Kill(last)
		s.start(last)
		s.Sleep(10 * time.Second)
		if got := s.describeBroker(idOf(last)).GetAdministrativeState(); got != "decommissioning" {
			s.t.Errorf("the broker is %q after a restart, want the operator's decommission to continue", got)
		}
		s.start(all[2])
		s.until("the broker is removed", last.IsRemoved)
		l.verifyAt(s.fixture)
	})
}

func TestPodOfALostBrokerKeepsItsVolume(t *testing.T) {
	inv.Covers(t, "INV-Z8")
	simulateStatefulSet(t, 3, func(s *statefulSet) {
		all := s.Brokers()
		s.newLedger(topic, 1, "").writeRounds(1)
		s.Kill(all...)
		s.must(all[0].Recover(s.within(world.Patience), "--lost", idOf(all[1])+","+idOf(all[2]), "--yes").Err())
		s.start(all[0])
		former := idOf(all[1])
		if err := all[1].StartToFail()(); !errors.Is(err, storage.ErrDataDirRefused) {
			s.t.Errorf("got %v, want the start to be refused", err)
		}
		if m, err := datadir.ReadMarker(all[1].Data.FS()); err != nil || m.Broker != former {
			s.t.Errorf("the volume belongs to broker %q (%v), want %s, which was declared lost", m.Broker, err, former)
		}
	})
}

func TestPodReportsThatItsJoinWasRefused(t *testing.T) {
	simulateStatefulSet(t, 3, func(s *statefulSet) {
		// The volume is a snapshot of another pod's, from before that pod joined.
		pod := s.addStopped(1)[0]
		dir, err := datadir.Open(pod.Data.FS(), rand.Reader)
		s.must(err)
		_, err = dir.Update(func(m *datadir.Marker) { m.Broker = idOf(s.Brokers()[0]) })
		s.must(errors.Join(err, dir.Close()))
		s.requireRefusal(pod.StartToFail()(), "refuses this broker")
	})
}

func TestPodKeepsRecordsThatWereDeclaredLost(t *testing.T) {
	inv.Covers(t, "INV-Z8")
	simulateStatefulSet(t, 4, func(s *statefulSet) {
		s.setReplicas(1)
		s.newLedger(topic, 16, "").writeRounds(1)
		last := s.Brokers()[3]
		former := idOf(last)
		stranded := slices.DeleteFunc(s.listSegments(topic, v1.Segment_OPEN), func(seg *v1.Segment) bool {
			return seg.GetReplicas()[0] != former
		})
		if len(stranded) == 0 {
			s.t.Fatal("the last pod has no segment")
		}
		// The other brokers see the same after a scale-in that is cut off at once.
		s.Kill(last)
		s.setState(former, "decommissioning")
		for _, seg := range stranded {
			req := &v1.ResolveSegmentRequest{Topic: topic, Segment: seg.GetId()}
			s.until("the advice is to start the broker", func() bool {
				res, err := s.admin().ResolveSegment(s.ctx, req)
				return err == nil && strings.HasPrefix(res.GetAdvice(), "broker "+former+" stopped before")
			})
			req.GiveUp = true
			call(s.fixture, s.admin().ResolveSegment, req)
		}
		s.until("the broker is removed", func() bool { return len(s.listMembers()) == 3 })

		s.scaleOut(4)
		if files := strings.Join(listFiles(last.Data), " "); !strings.Contains(files, former+".lost/segments/") {
			s.t.Fatalf("got the files %s, want the replicas of broker %s", files, former)
		}
		s.until("the pod warns", func() bool { return s.hasLogged(last, "may hold records that were declared lost") })
	})
}

func TestDecommissionedFounderJoinsInsteadOfBootstrapping(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{readReplicas: func(context.Context) (int, error) { return 4, nil }}, func(f *fixture) {
		first := f.Brokers()[0]
		f.start(f.addStopped(1)...)
		former, cluster := idOf(first), f.statusAt(first).GetClusterId()
		f.setState(former, "decommissioning")
		f.until("the broker is removed", func() bool { return first.IsRemoved() && !first.IsRunning() })

		// These are the settings of a pod that was installed alone.
		own := first.Config.Founders[:1]
		c := &first.Config
		c.StatefulSet, c.Slot, c.StopWait = "logs", "logs-0", time.Hour
		c.Founders, c.BootstrapExpect, c.Join, first.ExactJoin = own, 1, own, true
		f.start(first)
		if got := f.statusAt(first).GetClusterId(); got != cluster || idOf(first) == former {
			f.t.Errorf("got broker %s of cluster %s, want a new broker of cluster %s", idOf(first), got, cluster)
		}
	})
}

func TestThreeFoundersLoseTheirVolumesOneAtATime(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{slots: true}, func(f *fixture) {
		all := f.Brokers()
		cluster := f.statusAt(all[0]).GetClusterId()
		for n, b := range all {
			b.BlankDisks()
			b.ExactJoin, b.Config.Join = true, b.Config.Founders
			b.Start()
			f.await("the pod is ready", func() error { return f.getReadyz(b) })
			if got := f.statusAt(b).GetClusterId(); got != cluster {
				f.t.Fatalf("pod %d is in cluster %s, want %s", n, got, cluster)
			}
		}
	})
}
