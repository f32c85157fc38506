package broker

import (
	"context"
	"errors"
	"fmt"
	"time"

	"connectrpc.com/grpchealth"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage"
)

// refreshInterval is how often the journal's last durable commit group is reported to the root
// group. The first report comes after refreshFirst, so that a clone taken at startup is soon
// detectable.
const (
	refreshInterval = 30 * time.Second
	refreshFirst    = 2 * time.Second
)

// Run serves until ctx is done and then shuts down: it fails readiness, ends streams, waits up to
// DrainGrace for requests, and checkpoints the journal. It returns nil after a graceful shutdown.
// storage.ErrNewerFormat means exit code 78, ErrRestart that the broker must be reopened, and
// ErrRemoved that it was decommissioned. After a storage failure, it continues to serve reads.
// With StopWait, the shutdown begins only when it would block no writes.
func (b *Broker) Run(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, b.close()) }()
	// Shut down in this order: requests, services, store.
	storeCtx, stopStore := context.WithCancel(context.WithoutCancel(ctx))
	defer stopStore()
	storeDone := make(chan error, 1)
	go func() { storeDone <- b.store.Run(storeCtx) }()

	loopsCtx, stopLoops := context.WithCancel(context.WithoutCancel(ctx))
	defer stopLoops()
	loops, loopsCtx := errgroup.WithContext(loopsCtx)
	b.startJobs(b.supervisor.Attach(loopsCtx), loops)
	<-b.coord.Running()
	loops.Go(func() error { b.serveKafka(b.supervisor.Attach(loopsCtx)); return nil })
	b.setHealth(grpchealth.StatusServing)
	close(b.frontend.running)
	b.ready.Store(true)

	mayStop := make(chan struct{})
	loops.Go(func() error { b.delayStop(ctx, loopsCtx); close(mayStop); return nil })
	b.awaitStop(mayStop, loopsCtx.Done())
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
	} else if errors.Is(err, controlplane.ErrSuperseded) {
		b.requestRestart()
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
func (b *Broker) awaitStop(mayStop, loopEnded <-chan struct{}) {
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
		case <-mayStop:
		case <-b.restart:
		case <-loopEnded:
		case <-b.backgroundCtx.Done():
		}
		return
	}
}

// handOver moves Raft leaderships and primaries to other brokers, using at most half of DrainGrace.
// The leaderships go first, so that the seals run on brokers that stay and can complete them.
func (b *Broker) handOver(ctx context.Context) {
	others := false
	for _, o := range b.listPlacementBrokers() {
		others = others || (o.ID != b.self && !o.Absent && !o.Draining)
	}
	if !others {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, b.cfg.DrainGrace/2)
	defer cancel()
	first, cancelFirst := context.WithTimeout(ctx, b.cfg.DrainGrace/10)
	defer cancelFirst()
	_ = b.cp.Reconciler.HandOver(first) // it is repeated below
	if left := b.coord.HandOver(ctx); left > 0 {
		b.log.WarnContext(ctx, "not every primary was handed over in time; the other brokers will take them over. "+
			"With many ranges, raise drain_grace", "segments", left)
	}
	if err := b.cp.Reconciler.HandOver(ctx); err != nil {
		b.log.InfoContext(ctx, "not every metadata group was handed over", "error", err)
	}
}

// refreshLoop reports the journal position for rollback detection, and runs the periodic clock
// checks.
func (b *Broker) refreshLoop(ctx context.Context) error {
	due := time.NewTimer(refreshFirst)
	defer due.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-due.C:
			due.Reset(refreshInterval)
		}
		b.clock.WarnIfSteppedBack()
		if err := b.dir.KeepSpare(); err != nil {
			b.log.WarnContext(ctx, "failed to reserve space for starting on a full disk", "error", err)
		}
		err := b.cp.Refresh(ctx, b.store.Stats().LastGroup)
		switch {
		case errors.Is(err, storage.ErrDataDirRefused):
			return b.node.ExplainRejection(ctx, err) // another process has this identity: one of the two must stop
		case err != nil && ctx.Err() == nil:
			b.log.WarnContext(ctx, "failed to report the journal position", "error", err)
			if err := b.node.CheckNotReplaced(ctx); err != nil {
				return err
			}
			due.Reset(refreshFirst)
		}
		if err := b.clock.CompensateJump(ctx); err != nil && ctx.Err() == nil {
			b.log.WarnContext(ctx, "failed to correct timestamps after a clock jump; retention is suspended",
				"error", err)
		}
		if err := b.clock.SaveTime(); err != nil {
			b.log.WarnContext(ctx, "failed to save the current time in the data directory", "error", err)
		}
	}
}

// describeKeyMismatch says why no other broker is seen by gossip.
func describeKeyMismatch(at string) string {
	return "gossip sees no other broker: messages from " + at +
		" cannot be decrypted, because gossip_keys differs or is missing on one side"
}

// ErrRemoved is returned by Run when a decommission has completed. It is not a failure.
var ErrRemoved = controlplane.ErrRemoved
