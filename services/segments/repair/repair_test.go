package repair

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/segments/coordinator"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

const (
	brokerA = fakecluster.BrokerA
	brokerB = fakecluster.BrokerB
	brokerC = fakecluster.BrokerC
	brokerD = fakecluster.BrokerD

	replaceAfter = fakecluster.ReplaceAfter
)

// world adds this package's helpers to a fake cluster.
type world struct{ *fakecluster.Cluster }

func newWorld(t testing.TB, ids ...storage.BrokerID) *world {
	return &world{fakecluster.New(t, ids...)}
}

// service returns a repair service with a real coordinator. Neither is running.
func (w *world) service() *Service {
	c := coordinator.New(coordinator.Config{Self: w.Self, Boot: 1}, coordinator.Deps{
		Rates:        w.Rates,
		ControlPlane: w, Local: w, Store: w, Logger: slog.New(slog.DiscardHandler), Brokers: w.Candidates,
	})
	return New(Config{Self: w.Self, Boot: 1}, Deps{
		ControlPlane: w, Coordinator: c, Healer: w, Local: w, Store: w, Logger: slog.New(slog.DiscardHandler),
		Absent: w.AbsentFor, Brokers: w.Candidates,
		CheckObject: func(context.Context, *metadata.Segment) error { return w.ObjectErr },
		TierPolicy: func(t *metadata.Topic) tiering.Policy {
			policy, _ := w.CachedPolicyOf(t)
			tiers := policy.Tiers()
			tiers.Bucket = policy.TieringBucket
			return tiers
		},
		Replicas: func(b storage.BrokerID) Replicas { return w.Brokers[b] },
	})
}

func TestReplicasOnFailedStorageMoveAfterDelay(t *testing.T) {
	inv.Covers(t, "INV-S19")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.Brokers[brokerB].Failed = true
		s := w.service()
		go func() { _ = s.deps.Coordinator.(*coordinator.Coordinator).Run(t.Context()) }()
		go func() { _ = s.Run(t.Context()) }()
		<-time.After(5 * time.Second)
		if !s.Upkeep.Settled() {
			t.Error("Run did not check the local replicas")
		}
		if s.shouldEvacuate(brokerB, s.brokersByID()) {
			t.Error("replicas move immediately")
		}
		<-time.After(2 * replaceAfter)
		if !s.shouldEvacuate(brokerB, s.brokersByID()) {
			t.Error("replicas never move")
		}
	})
}
