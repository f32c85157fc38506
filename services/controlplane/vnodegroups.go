package controlplane

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft"
)

// startGroups starts the local replicas of the vnodes that are not running yet.
func (c *Core) startGroups() error {
	st := c.root.state.Load()
	for _, rec := range st.Ring.Vnodes {
		r := c.replicaOf(rec.ID)
		if r.started.Load() {
			continue
		}
		start := c.host.Start
		if rec.Split != nil {
			start = c.host.StartAdded
		}
		mayBootstrap := !rec.Confirmed && slices.Contains(rec.Members, c.id.Broker)
		if err := start(r.shard, mayBootstrap, len(st.Brokers) <= 1, r.create); err != nil {
			return fmt.Errorf("start metadata shard %d: %w", rec.ID, err)
		}
		r.started.Store(true)
		c.Reconciler.Invalidate(r.shard)
		c.rerouted.Fire()
	}
	return nil
}

// followRing starts the replicas of the vnodes that splits add, and deletes those of canceled
// splits, until ctx is done.
func (c *Core) followRing(ctx context.Context) {
	rerouted, done := c.rerouted.Wait()
	defer done()
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-rerouted:
		case <-t.C:
		}
		if !c.registered.Load() { // Register starts replicas too
			continue
		}
		err := c.startGroups()
		if err == nil {
			err = c.deleteCanceledGroups(ctx)
		}
		if err != nil && ctx.Err() == nil && c.checkRunning() == nil {
			c.log.WarnContext(ctx, "failed to start or delete a metadata replica; will retry", "err", err)
		}
	}
}

// deleteCanceledGroups deletes the replicas of the splits that were canceled, or that a recovery
// has left out.
func (c *Core) deleteCanceledGroups(ctx context.Context) error {
	ring := c.root.state.Load().Ring
	var unsaved error
	err := c.host.DeleteGroups(ctx, func(shard uint64) bool {
		if shard < raft.VnodeShard || !ring.WasCanceled(uint32(shard-raft.VnodeShard)) {
			return false
		}
		err := c.Reconciler.keepOmittedSplit(ctx, shard)
		unsaved = errors.Join(unsaved, err)
		return err == nil
	})
	return errors.Join(err, unsaved)
}
