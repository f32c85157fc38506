package controlplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/storage"
)

// openRoot starts the root replica, and bootstraps the cluster if necessary.
func (c *Core) openRoot(ctx context.Context) error {
	if err := c.host.Start(raft.RootShard, c.id.Bootstrapping, c.id.Bootstrapping, c.root.create); err != nil {
		return fmt.Errorf("start root: %w", err)
	}
	c.root.started.Store(true)
	st, err := c.awaitRoot(ctx)
	if err != nil {
		return fmt.Errorf("read root: %w", err)
	}
	if !st.Bootstrapped() {
		if st, err = c.bootstrapCluster(ctx); err != nil {
			return err
		}
	}
	if st.Cluster != c.id.Cluster {
		return fmt.Errorf("the Raft directory belongs to cluster %s, not %s: %w",
			st.Cluster, c.id.Cluster, storage.ErrDataDirRefused)
	}
	if st.WasRemoved(c.id.Broker) {
		return fmt.Errorf("broker %s was removed from the cluster: %w", c.id.Broker, storage.ErrDataDirRefused)
	}
	initial := slices.DeleteFunc(slices.Clone(st.Ring.Vnodes), func(v root.Vnode) bool { return v.Split != nil })
	if n := len(st.Ring.Vnodes); n != c.cfg.Vnodes && len(initial) != c.cfg.Vnodes {
		c.log.InfoContext(ctx, "ignoring the vnodes setting, which applies only at bootstrap",
			"recorded_vnodes", n, "configured_vnodes", c.cfg.Vnodes)
	}
	return nil
}

// awaitRoot reads root as soon as it has a quorum.
func (c *Core) awaitRoot(ctx context.Context) (st *root.State, err error) {
	err = c.Reconciler.WithRejoin(ctx, func(ctx context.Context) error {
		return c.RetryUntilQuorum(ctx, "root", func() error {
			st, err = c.readRoot(ctx)
			return err
		})
	})
	return st, err
}

// RetryUntilQuorum repeats an idempotent step of a broker's start while its group has no quorum:
// the other brokers may start later than this one, so only ctx ends the wait.
func (c *Core) RetryUntilQuorum(ctx context.Context, group string, step func() error) error {
	for warned := false; ; {
		err := step()
		noQuorum := errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrOutcomeUnknown)
		if !noQuorum || ctx.Err() != nil || c.checkRunning() != nil {
			return err
		}
		if !warned {
			c.log.WarnContext(ctx, "waiting for a quorum of a metadata group", "group", group, "err", err)
			warned = true
		}
	}
}

func (c *Core) bootstrapCluster(ctx context.Context) (*root.State, error) {
	if !c.id.Bootstrapping {
		return nil, fmt.Errorf("the root group has no cluster, and this start may not bootstrap one: %w",
			storage.ErrDataDirRefused)
	}
	nonce, err := c.NewNonce()
	if err != nil {
		return nil, err
	}
	found := &root.Found{
		Cluster: c.id.Cluster,
		Vnodes:  c.cfg.Vnodes,
		Broker:  c.id.Broker,
		Level:   cmp.Or(c.cfg.InitialLevel, c.deps.Level),
		Nonce:   nonce,
		Brokers: c.initialBrokerCount(),
	}
	if c.cfg.Enforce {
		if _, err := io.ReadFull(c.deps.Rand, found.AccessSecret[:]); err != nil {
			return nil, fmt.Errorf("generate the token secret: %w", err)
		}
	}
	res, err := c.proposeRoot(ctx, found)
	if err != nil {
		return nil, fmt.Errorf("bootstrap the cluster: %w", err)
	}
	if res.Outcome != root.OutcomeOK {
		return nil, fmt.Errorf("bootstrap the cluster: %s: %w", res.Detail, storage.ErrDataDirRefused)
	}
	st, err := c.readRoot(ctx)
	if err != nil {
		return nil, fmt.Errorf("read root: %w", err)
	}
	c.log.InfoContext(ctx, "cluster bootstrapped",
		"cluster", c.id.Cluster, "broker", c.id.Broker, "vnodes", len(st.Ring.Vnodes))
	return st, nil
}

// initialBrokerCount encodes a single broker as 0, for compatibility with older logs.
func (c *Core) initialBrokerCount() int {
	if c.cfg.InitialBrokers == 1 {
		return 0
	}
	return c.cfg.InitialBrokers
}

// Register registers this start with the root group, and brings the cluster to storage.FloorLevel,
// for which it can wait indefinitely: see DescribeFloorWait. It then starts the local replicas of
// all shards, and waits until they are readable. A shard without a quorum is left to Run after a
// timeout, and affects only its own topics. boot must already be incremented and fsynced.
// journalGroup is the journal's last durable commit group, and addresses are the advertised ones.
// Register may be retried after a temporary error.
//
// Errors: storage.ErrDataDirRefused (the disk was cloned or rolled back, a shard's replica is
// missing, or a policy is invalid at the floor), storage.ErrUnavailable, storage.ErrOutcomeUnknown,
// storage.ErrNewerFormat.
func (c *Core) Register(
	ctx context.Context, boot storage.Boot, journalGroup uint64, addresses map[string]string,
) error {
	all := map[string]string{"raft": c.host.Address}
	for k, v := range addresses {
		all[k] = v
	}
	if storage.Boot(c.boot.Load()) != boot || boot == 0 {
		register := &root.RegisterBroker{ID: c.id.Broker, Boot: boot, JournalGroup: journalGroup, Nonce: c.start,
			Addresses: all, Attributes: c.deps.Attributes, AdvertisedLevel: c.deps.Level, Time: c.now()}
		if err := c.RetryUntilQuorum(ctx, "root", func() error { return c.applyRoot(ctx, register) }); err != nil {
			return fmt.Errorf("register broker %s: %w", c.id.Broker, err)
		}
		c.boot.Store(uint64(boot))
	}
	// The shards start afterwards, because the leader of a shard must serve its topics.
	if err := c.Reconciler.WithRejoin(ctx, c.reachFloor); err != nil {
		return fmt.Errorf("register broker %s: %w", c.id.Broker, err)
	}
	if err := c.startVnodes(ctx); err != nil {
		return fmt.Errorf("register broker %s: %w", c.id.Broker, err)
	}
	c.registered.Store(true)
	c.rerouted.Fire()
	return nil
}

// becomeReady marks the replicas as complete on disk and then in the root group. The order matters:
// once the root group knows, they can become voters.
func (c *Core) becomeReady(ctx context.Context) error {
	b, known := c.root.state.Load().Broker(c.id.Broker)
	if !known || b.Ready() {
		return nil
	}
	if err := c.Reconciler.awaitRecoveries(ctx); err != nil {
		return err
	}
	if err := c.host.Numbers.Complete(); err != nil {
		return err
	}
	if err := c.host.DeleteRemovedReplicas(); err != nil {
		return err
	}
	return c.applyRoot(ctx, &root.BrokerReady{
		ID: c.id.Broker, Boot: storage.Boot(c.boot.Load()), Generation: b.Generation,
	})
}

// startVnodes starts the replicas of all shards, and waits up to startupElections for them.
func (c *Core) startVnodes(ctx context.Context) error {
	if err := c.startGroups(); err != nil {
		return err
	}
	err := c.Reconciler.WithRejoin(ctx, func(ctx context.Context) error {
		waitCtx, cancel := ctx, context.CancelFunc(func() {})
		if !c.id.Bootstrapping { // a bootstrap must complete, or resume at the next start
			waitCtx, cancel = context.WithTimeout(ctx, startupElections*c.cfg.ElectionTimeout)
		}
		defer cancel()
		err := c.awaitVnodes(waitCtx)
		if waitCtx.Err() != nil && ctx.Err() == nil {
			c.log.WarnContext(ctx, "some metadata groups have no quorum; their topics are unavailable", "err", err)
			return nil
		}
		return err
	})
	return err
}

// startupElections is how many election timeouts a start waits for shards without a quorum.
const startupElections = 10

// awaitVnodes waits until all shards are readable, and then reports this broker as ready.
func (c *Core) awaitVnodes(ctx context.Context) error {
	st := c.root.state.Load()
	g, all := each.WithContext(ctx)
	for _, r := range c.routes.Load().vnodes {
		i := slices.IndexFunc(st.Ring.Vnodes, func(v root.Vnode) bool { return v.ID == r.vnode })
		// A split that is preparing may never get a quorum, and must not delay this broker.
		if r.settled.Load() || i < 0 || st.Ring.Vnodes[i].IsPreparing() || !r.started.Load() {
			continue
		}
		g.Go(func() error {
			if err := c.RetryUntilQuorum(all, fmt.Sprintf("vnode %d", r.vnode), func() error {
				return c.settleVnode(all, st, st.Ring.Vnodes[i], r)
			}); err != nil {
				return fmt.Errorf("metadata shard %d: %w", r.vnode, err)
			}
			r.settled.Store(true)
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return c.RetryUntilQuorum(ctx, "root", func() error { return c.becomeReady(ctx) })
}

// settleVnode reads a shard, and initializes and confirms it if necessary.
func (c *Core) settleVnode(ctx context.Context, st *root.State, rec root.Vnode, r *vnodeReplica) error {
	v, err := c.readVnode(ctx, r)
	if err != nil {
		return err
	}
	if first := split.InitCommand(st, &rec); first != nil && !v.Initialized() {
		res, err := c.proposeVnode(ctx, r, first, storage.RangeID{})
		if err != nil {
			return err
		}
		if res.Outcome != metadata.OutcomeOK {
			return fmt.Errorf("initialize the shard: %s: %w", res.Detail, storage.ErrDataDirRefused)
		}
	}
	if rec.Confirmed {
		return nil
	}
	return c.applyRoot(ctx, &root.ConfirmVnode{Vnode: rec.ID})
}

// awaitVnodesLoop keeps waiting for the shards that had no quorum during Register.
func (c *Core) awaitVnodesLoop(ctx context.Context) {
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.stopped:
			return
		case <-t.C:
		}
		if !c.registered.Load() { // awaitVnodes writes files, so it must not overlap with Register
			continue
		}
		if err := c.awaitVnodes(ctx); err != nil && ctx.Err() == nil && c.checkRunning() == nil {
			c.log.WarnContext(ctx, "some metadata replicas have not caught up; will retry", "err", err)
		}
	}
}
