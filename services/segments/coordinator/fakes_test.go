package coordinator

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/segments/repair"
	"github.com/malachilog/malachi/storage"
)

const (
	brokerA = fakecluster.BrokerA
	brokerB = fakecluster.BrokerB
	brokerC = fakecluster.BrokerC
	brokerD = fakecluster.BrokerD
)

// world adds this package's helpers to a fake cluster.
type world struct{ *fakecluster.Cluster }

func newWorld(t testing.TB, ids ...storage.BrokerID) *world {
	return &world{fakecluster.New(t, ids...)}
}

// coordinator returns a coordinator whose background tasks run until the test ends.
func (w *world) coordinator() *Coordinator {
	c := New(Config{Self: w.Self, Boot: 1}, w.deps())
	ctx, cancel := context.WithCancel(context.WithoutCancel(w.T.Context()))
	g := c.startGroup(ctx)
	w.T.Cleanup(func() {
		cancel()
		g.Wait()
	})
	return c
}

func (w *world) deps() Deps {
	return Deps{
		ControlPlane: w, Local: w, Store: w, Logger: slog.New(slog.DiscardHandler), Brokers: w.Candidates,
		Rates: w.Rates,
		Replicas: func(b storage.BrokerID) Replicas {
			if f := w.Brokers[b]; f != nil {
				return f
			}
			return nil
		},
	}
}

// after advances virtual time.
func after(d time.Duration) { <-time.After(d) }

// repair returns the repair service that works with c.
func (w *world) repair(c *Coordinator) *repair.Service {
	return repair.New(repair.Config{Self: w.Self, Boot: 1}, repair.Deps{
		ControlPlane: w, Coordinator: c, Healer: w, Local: w, Store: w, Logger: slog.New(slog.DiscardHandler),
		Absent: w.AbsentFor, Brokers: w.Candidates,
		CheckObject: func(context.Context, *metadata.Segment) error { return w.ObjectErr },
		Replicas:    func(b storage.BrokerID) repair.Replicas { return w.Brokers[b] },
	})
}
