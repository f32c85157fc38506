package controlplane

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// openRoot starts root's replica and founds the cluster where that is due.
func (c *Core) openRoot(ctx context.Context) error {
	if err := c.host.Start(raft.RootShard, c.id.Bootstrapping, c.id.Bootstrapping, c.root.create); err != nil {
		return fmt.Errorf("start root: %w", err)
	}
	c.root.started.Store(true)
	c.Reconciler.RefreshSnapshots(ctx) // before this replica can lead
	st, err := c.awaitRoot(ctx)
	if err != nil {
		return fmt.Errorf("read root: %w", err)
	}
	if !st.Founded() {
		if st, err = c.bootstrapCluster(ctx); err != nil {
			return err
		}
	}
	if st.Cluster != c.id.Cluster {
		return fmt.Errorf("the folder belongs to cluster %s, not %s: %w", st.Cluster, c.id.Cluster, storage.ErrDataDirRefused)
	}
	if st.WasRemoved(c.id.Broker) {
		return fmt.Errorf("broker %s was removed from the cluster: %w", c.id.Broker, storage.ErrDataDirRefused)
	}
	if n := len(st.Ring.Vnodes); n != c.cfg.Vnodes {
		c.log.InfoContext(ctx, "the recorded ring counts, not the configuration", "recorded_vnodes", n, "configured_vnodes", c.cfg.Vnodes)
	}
	return nil
}

// awaitRoot reads root as soon as it has a quorum.
func (c *Core) awaitRoot(ctx context.Context) (st *root.State, err error) {
	err = c.Reconciler.WithRejoin(ctx, func(ctx context.Context) error {
		return c.retryUntilQuorum(ctx, "root", func() error {
			st, err = c.readRoot(ctx)
			return err
		})
	})
	return st, err
}

// retryUntilQuorum repeats a read at the start of a broker while its group has no quorum: the other brokers may start later than this one,
// so only ctx ends the wait.
func (c *Core) retryUntilQuorum(ctx context.Context, group string, read func() error) error {
	for warned := false; ; {
		err := read()
		if err == nil || ctx.Err() != nil || c.checkRunning() != nil || !errors.Is(err, storage.ErrUnavailable) {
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
		return nil, fmt.Errorf("root knows no cluster, and this start may not found one: %w", storage.ErrDataDirRefused)
	}
	nonce, err := c.NewNonce()
	if err != nil {
		return nil, err
	}
	res, err := c.proposeRoot(ctx, &root.Found{Cluster: c.id.Cluster, Vnodes: c.cfg.Vnodes, Broker: c.id.Broker, Level: c.deps.Level,
		Nonce: nonce, Brokers: c.initialBrokerCount()})
	if err != nil {
		return nil, fmt.Errorf("found the cluster: %w", err)
	}
	if res.Outcome != root.OutcomeOK {
		return nil, fmt.Errorf("found the cluster: %s: %w", res.Detail, storage.ErrDataDirRefused)
	}
	st, err := c.readRoot(ctx)
	if err != nil {
		return nil, fmt.Errorf("read root: %w", err)
	}
	c.log.InfoContext(ctx, "cluster founded", "cluster", c.id.Cluster, "broker", c.id.Broker, "vnodes", len(st.Ring.Vnodes))
	return st, nil
}

// initialBrokerCount is 0 for one, which is what a log of before there were more says.
func (c *Core) initialBrokerCount() int {
	if c.cfg.InitialBrokers == 1 {
		return 0
	}
	return c.cfg.InitialBrokers
}

// Register announces this start of the broker to root, then starts this broker's replicas of all vnodes, and returns when each answers; one whose group
// has no quorum is left to Run after a while, and keeps nothing but its own topics away. boot
// must have been raised and synced on the broker's disk before; journalGroup is the last durable group of its journal; addresses
// ("api", "ops", "rpc") are for others to find it. It may be called again after an error that is not final.
//
// Errors: storage.ErrFolderRefused (root knows a higher boot or journal group of this broker, so its disk was cloned or rolled back;
// or a vnode's replica is missing), storage.ErrUnavailable, storage.ErrOutcomeUnknown, storage.ErrNewerFormat.
func (c *Core) Register(ctx context.Context, boot storage.Boot, journalGroup uint64, addresses map[string]string) error {
	all := map[string]string{"raft": c.host.Address}
	for k, v := range addresses {
		all[k] = v
	}
	if storage.Boot(c.boot.Load()) != boot || boot == 0 {
		register := &root.RegisterBroker{ID: c.id.Broker, Boot: boot, JournalGroup: journalGroup, Nonce: c.start,
			Addresses: all, Attributes: c.deps.Attributes, AdvertisedLevel: c.deps.Level, Time: c.now()}
		err := c.retryUntilQuorum(ctx, "root", func() error {
			res, err := c.proposeRoot(ctx, register)
			if errors.Is(err, storage.ErrOutcomeUnknown) {
				return fmt.Errorf("%w: %w", storage.ErrUnavailable, err) // the same again is the same intent
			}
			if err != nil {
				return err
			}
			return rootError(res)
		})
		if err != nil {
			return fmt.Errorf("register broker %s: %w", c.id.Broker, err)
		}
		c.boot.Store(uint64(boot))
	}
	if err := c.startVnodes(ctx); err != nil {
		return fmt.Errorf("register broker %s: %w", c.id.Broker, err)
	}
	c.registered.Store(true)
	return nil
}

// becomeReady tells root that all replicas have caught up. In this order: once root knows, leaders of an older build may give one of them a vote.
func (c *Core) becomeReady(ctx context.Context) error {
	b, known := c.root.state.Load().Broker(c.id.Broker)
	if !known || b.Ready() {
		return nil
	}
	if err := c.host.Numbers.Complete(); err != nil {
		return err
	}
	if err := c.host.DropOld(); err != nil {
		return err
	}
	return c.applyRoot(ctx, &root.BrokerReady{ID: c.id.Broker, Boot: storage.Boot(c.boot.Load()), Generation: b.Generation})
}

// startVnodes starts the replicas of all vnodes, and waits for each to answer, for as long as a group needs to find a leader.
func (c *Core) startVnodes(ctx context.Context) error {
	st := c.root.state.Load()
	rt := c.routes.Load()
	for _, rec := range st.Ring.Vnodes {
		r := rt.vnode(rec.ID)
		if r == nil || r.started.Load() {
			continue
		}
		founded := !rec.Confirmed && slices.Contains(rec.Members, c.id.Broker)
		if err := c.host.Start(r.shard, founded, len(st.Brokers) <= 1, r.create); err != nil {
			return fmt.Errorf("start vnode %d: %w", rec.ID, err)
		}
		r.started.Store(true)
		c.Reconciler.Invalidate(r.shard)
	}
	c.Reconciler.RefreshSnapshots(ctx)
	err := c.Reconciler.WithRejoin(ctx, func(ctx context.Context) error {
		patience, cancel := ctx, context.CancelFunc(func() {})
		if !c.id.Bootstrapping { // a founding is whole, or goes on at the next start
			patience, cancel = context.WithTimeout(ctx, startupElections*c.cfg.ElectionTimeout)
		}
		defer cancel()
		err := c.awaitVnodes(patience)
		if patience.Err() != nil && ctx.Err() == nil {
			c.log.WarnContext(ctx, "metadata groups without a quorum: their topics can't be used until it is back", "err", err)
			return nil
		}
		return err
	})
	return err
}

// startupElections is for how many election timeouts a start waits for groups that don't answer.
const startupElections = 10

// awaitVnodes waits until the replicas of all vnodes answer, all at once, and tells root.
func (c *Core) awaitVnodes(ctx context.Context) error {
	st := c.root.state.Load()
	g, all := errgroup.WithContext(ctx)
	for _, r := range c.routes.Load().vnodes {
		i := slices.IndexFunc(st.Ring.Vnodes, func(v root.Vnode) bool { return v.ID == r.vnode })
		if r.settled.Load() || i < 0 {
			continue
		}
		g.Go(func() error {
			if err := c.awaitVnode(all, st, st.Ring.Vnodes[i], r); err != nil {
				return fmt.Errorf("vnode %d: %w", r.vnode, err)
			}
			r.settled.Store(true)
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return c.becomeReady(ctx)
}

func (c *Core) awaitVnode(ctx context.Context, st *root.State, rec root.Vnode, r *vnodeReplica) error {
	var v *metadata.View
	err := c.retryUntilQuorum(ctx, fmt.Sprintf("vnode %d", rec.ID), func() (err error) {
		v, err = c.readVnode(ctx, r)
		return err
	})
	if err != nil {
		return err
	}
	if !v.Initialized() {
		res, err := c.proposeVnode(ctx, r, &metadata.InitVnode{Cluster: st.Cluster, Vnode: rec.ID, RingVersion: st.Ring.Version,
			Arcs: rec.Arcs}, storage.RangeID{})
		if err != nil {
			return err
		}
		if res.Outcome != metadata.OutcomeOK {
			return fmt.Errorf("give it its arcs: %s: %w", res.Detail, storage.ErrDataDirRefused)
		}
	}
	if rec.Confirmed {
		return nil
	}
	return c.applyRoot(ctx, &root.ConfirmVnode{Vnode: rec.ID})
}

// awaitVnodesLoop goes on where Register has left groups without a quorum.
func (c *Core) awaitVnodesLoop(ctx context.Context) error {
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.stopped:
			return nil
		case <-t.C:
		}
		if !c.registered.Load() { // awaitVnodes writes files, so it must not overlap with Register
			continue
		}
		if err := c.awaitVnodes(ctx); err != nil && ctx.Err() == nil && c.checkRunning() == nil {
			c.log.WarnContext(ctx, "not every replica of the metadata is complete; trying again", "err", err)
		}
	}
}
