package broker

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/jobs"
)

func (b *Broker) newSupervisor() *jobs.Supervisor {
	return jobs.NewSupervisor(
		jobs.Config{ExitOnPanic: b.deps.UnderTest && b.deps.InterceptJob == nil},
		jobs.Deps{Logger: b.log, Intercept: b.deps.InterceptJob},
	)
}

// startEarlyJob starts a job that the broker needs before Run. Its error stops the broker.
func (b *Broker) startEarlyJob(name string, loop func(context.Context) error) {
	b.background.Go(func() error { return jobs.RunUntilError(b.backgroundCtx, name, loop) })
}

// startJobs starts the jobs that last as long as Run. An error in loops stops the broker.
func (b *Broker) startJobs(ctx context.Context, loops *errgroup.Group) {
	// Replication is not supervised, because it cannot continue after a panic.
	loops.Go(func() error { return b.replicas.Run(ctx) })

	// These services name their own jobs.
	loops.Go(func() error { return b.coord.Run(ctx) })
	loops.Go(func() error { return b.repair.Run(ctx) })
	loops.Go(func() error { return b.cp.Run(ctx) })
	for _, run := range []func(context.Context){
		b.router.Run, b.monitorHealth, b.tier.Run, b.transactions.Run, b.keyIndex.Run, b.groups.Run, b.pages.Run,
		b.autoresize.Run,
	} {
		loops.Go(func() error { run(ctx); return nil })
	}

	start := func(name string, loop func(context.Context)) {
		loops.Go(func() error { jobs.Run(ctx, name, loop); return nil })
	}
	loops.Go(func() error { return jobs.RunUntilError(ctx, "broker-registration", b.refreshLoop) })
	start("traffic-reports", b.rates.Run)
	start("recovery-check", b.watchRecoveries)
	start("decommission", b.decommission.Run)
	start("slot-takeover", b.slot.Run)
	start("level-raise", b.levelRaise.Run)
	start("partition-history", b.former.Run)
	start("disk-space", b.space.Run)
	start("schema-refresh", b.schemas.Run)
	start("group-expiry", b.expireGroups)
	start("timestamp-index", b.indexTimestamps)
	start("health-metrics", b.healthWatch.Run)
	start("group-lag", b.groups.RunLagLoop)
	start("stream-authorization", b.watchAccess)
	start("sealing-keys", b.users.RunSealing)
	start("shortage-log", b.logShortages)
	if b.deps.ReloadRepairRate != nil {
		start("config-reload", b.reloadRepairRate)
	}
	start("heap-trim", func(ctx context.Context) {
		b.deps.TrimHeap(ctx, func() uint64 { return b.store.Stats().Appended })
	})
}
