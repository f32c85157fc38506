package broker

import (
	"context"
	"errors"
	"fmt"
	"time"

	"connectrpc.com/grpchealth"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/reconciler"
	"github.com/malachilog/malachi/storage"
)

// refreshEvery is how often root is told the journal's last durable group, refreshFirst when for the first time: a copy made at the start is told from
// the original from then on.
const (
	refreshEvery = 30 * time.Second
	refreshFirst = 2 * time.Second
)

// Run serves until ctx ends, then drains: readiness off, streams ended with a reason, calls under way finished within the grace, what was
// journaled written out. It returns nil after a drain, and the failure that ended it otherwise; storage.ErrNewerFormat means exit 78, ErrRestart that
// the broker is to be opened again, ErrRemoved that it was decommissioned. A storage failure does not end it: reads go on.
func (b *Broker) Run(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, b.close()) }()
	// Three circles, ended from the outside in: first the calls, then what serves them, last the store.
	storeCtx, stopStore := context.WithCancel(context.WithoutCancel(ctx))
	defer stopStore()
	storeDone := make(chan error, 1)
	go func() { storeDone <- b.store.Run(storeCtx) }()

	loopsCtx, stopLoops := context.WithCancel(context.WithoutCancel(ctx))
	defer stopLoops()
	loops, loopsCtx := errgroup.WithContext(loopsCtx)
	loops.Go(func() error { return b.coord.Run(loopsCtx) })
	loops.Go(func() error { return b.repair.Run(loopsCtx) })
	loops.Go(func() error { return b.cp.Run(loopsCtx) })
	loops.Go(func() error { return b.replicas.Run(loopsCtx) })
	loops.Go(func() error { b.router.Run(loopsCtx); return nil })
	loops.Go(func() error { return b.refreshLoop(loopsCtx) })
	loops.Go(func() error { b.decommission.Run(loopsCtx); return nil })
	loops.Go(func() error { b.monitorHealth(loopsCtx); return nil })
	loops.Go(func() error { b.tier.Run(loopsCtx); return nil })
	loops.Go(func() error { b.expireGroups(loopsCtx); return nil })
	loops.Go(func() error { b.groups.Run(loopsCtx); return nil })
	loops.Go(func() error { b.groups.RunLagLoop(loopsCtx); return nil })
	b.setHealth(grpchealth.StatusServing)
	close(b.frontend.running)
	b.ready.Store(true)

	b.awaitStop(ctx, loopsCtx.Done())
	b.ready.Store(false)
	b.setHealth(grpchealth.StatusNotServing)
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), b.cfg.DrainGrace)
	defer cancel()
	b.handOver(grace)
	close(b.closing)
	b.drainAPI(grace)
	stopLoops()
	if err := b.frontend.ops.Close(); err != nil {
		b.log.WarnContext(ctx, "close ops", "error", err)
	}
	err = loops.Wait()
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	stopStore()
	if serr := <-storeDone; serr != nil {
		err = errors.Join(err, serr)
	}
	select {
	case <-b.restart:
		err = fmt.Errorf("%w: %w", ErrRestart, err)
	default:
	}
	return err
}

// awaitStop returns when the broker must stop. Until then it reports a
// half-working broker to gRPC health checks, without touching a disk.
func (b *Broker) awaitStop(ctx context.Context, loopEnded <-chan struct{}) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for reported := grpchealth.StatusServing; ; {
		select {
		case <-tick.C:
			status := grpchealth.StatusServing
			if b.health.DiskHung() || b.health.Reason(b.self) != "" || !b.cp.Status().Ready {
				status = grpchealth.StatusNotServing
			}
			if status != reported {
				b.setHealth(status)
				reported = status
			}
			continue
		case <-ctx.Done():
		case <-b.restart:
		case <-loopEnded:
		case <-b.backgroundCtx.Done():
		}
		return
	}
}

// handOver gives what this broker leads to others, while it still serves: at most half of the grace.
func (b *Broker) handOver(ctx context.Context) {
	others := false
	for _, o := range b.listPlacementBrokers() {
		others = others || o.ID != b.self && !o.Absent && !o.Draining
	}
	if !others {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, b.cfg.DrainGrace/2)
	defer cancel()
	b.coord.HandOver(ctx)
	if err := b.cp.Reconciler.HandOver(ctx); err != nil {
		b.log.InfoContext(ctx, "not every metadata group was handed over", "error", err)
	}
}

// refreshLoop tells root how far the journal is, so that a disk which is rolled back is noticed at the next start.
func (b *Broker) refreshLoop(ctx context.Context) error {
	due := time.NewTimer(refreshFirst)
	defer due.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-due.C:
			due.Reset(refreshEvery)
		}
		b.clock.WarnIfSteppedBack()
		if err := b.dir.KeepSpare(); err != nil {
			b.log.WarnContext(ctx, "no room is kept for a start on a full disk", "error", err)
		}
		err := b.cp.Refresh(ctx, b.store.Stats().LastGroup)
		switch {
		case errors.Is(err, storage.ErrDataDirRefused):
			return b.node.ExplainRejection(ctx, err) // another process has this identity: one of the two must stop
		case err != nil && ctx.Err() == nil:
			b.log.WarnContext(ctx, "journal group not reported", "error", err)
			if err := b.node.CheckNotReplaced(ctx); err != nil {
				return err
			}
			due.Reset(refreshFirst)
		}
		if err := b.clock.CompensateJump(ctx); err != nil && ctx.Err() == nil {
			b.log.WarnContext(ctx, "the times of records are not corrected yet: nothing expires", "error", err)
		}
		if err := b.clock.SaveTime(); err != nil {
			b.log.WarnContext(ctx, "time not noted in the folder", "error", err)
		}
	}
}

// describeKeyMismatch says why no other broker is seen by gossip.
func describeKeyMismatch(at string) string {
	return "no other broker is seen by gossip: gossip with " + at + " can't be read, as the gossip_keys of the two sides differ, or one has none"
}

// ErrRemoved ends a broker that was decommissioned, once the cluster has removed it: nothing is wrong, and nothing is left to do.
var ErrRemoved = reconciler.ErrRemoved
