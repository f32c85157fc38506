package controlplane

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// readTopic also returns the view that it read, even if that lacks the topic.
func (c *Core) readTopic(ctx context.Context, name string) (v *metadata.View, _ *metadata.Topic, err error) {
	var t *metadata.Topic
	err = c.atOwner(ctx, name, func(r *vnodeReplica) (stale bool, err error) {
		if v, err = c.readVnode(ctx, r); err != nil {
			return false, err
		}
		var outcome metadata.Outcome
		if t, outcome = v.Topic(name); outcome == metadata.OutcomeNotFound {
			err = storage.ErrTopicNotFound
		}
		return outcome == metadata.OutcomeStaleRoute, err
	})
	if err != nil {
		return v, nil, fmt.Errorf("topic %.250q: %w", name, err)
	}
	return v, t, nil
}

// viewAfterCommand returns a state that reflects the commands that this broker has completed for a
// name. A split may have moved the name since.
func (c *Core) viewAfterCommand(ctx context.Context, name string) (*metadata.View, error) {
	if view, _ := c.routes.Load().Cached(name); view != nil {
		return view, nil
	}
	view, _, err := c.readTopic(ctx, name)
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		return nil, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return view, nil
}

// ReadAll reads every vnode linearizably, and waits for an arc that is moving. It returns
// storage.ErrUnavailable unless all vnodes respond and together own the whole ring.
func (c *Core) ReadAll(ctx context.Context) (all *metadata.Catalog, err error) {
	var uncovered error
	err = c.awaitRoute(ctx, func() (bool, error) {
		views, err := c.readVnodes(ctx)
		if err != nil {
			return false, err
		}
		all, uncovered = metadata.NewCatalog(views...)
		return uncovered != nil && c.registered.Load(), uncovered
	})
	if errors.Is(err, storage.ErrStaleRoute) {
		err = uncovered
	}
	return all, err
}

// readVnodes omits a new vnode that is not running here yet. The caller checks the arcs.
func (c *Core) readVnodes(ctx context.Context) ([]*metadata.View, error) {
	vnodes := slices.DeleteFunc(c.Vnodes(), func(v uint32) bool {
		return c.registered.Load() && !c.replicaOf(v).started.Load()
	})
	views := make([]*metadata.View, len(vnodes))
	g, ctx := each.WithContext(ctx)
	for i, vnode := range vnodes {
		g.Go(func() (err error) {
			views[i], err = c.ReadVnode(ctx, vnode)
			return err
		})
	}
	return views, g.Wait()
}

// ReadVnode reads one vnode linearizably. Errors: storage.ErrUnavailable.
func (c *Core) ReadVnode(ctx context.Context, vnode uint32) (*metadata.View, error) {
	r := c.routes.Load().vnode(vnode)
	if r == nil || !r.started.Load() {
		return nil, fmt.Errorf("metadata shard %d is not running here: %w", vnode, storage.ErrUnavailable)
	}
	v, err := c.readVnode(ctx, r)
	if err != nil {
		return nil, fmt.Errorf("metadata shard %d: %w", vnode, err)
	}
	return v, nil
}

// ReadState returns the root state with a linearizable read. Errors: storage.ErrUnavailable.
func (c *Core) ReadState(ctx context.Context) (*root.State, error) {
	st, err := c.readRoot(ctx)
	if err != nil {
		return nil, fmt.Errorf("read the cluster's state: %w", err)
	}
	return st, nil
}

// CachedState is root's state as last applied here: brokers, policy, ring, level. It is immutable
// and shared: do not write to it.
func (c *Core) CachedState() *root.State { return c.root.state.Load() }

// readRoot is a linearizable read of root.
func (c *Core) readRoot(ctx context.Context) (*root.State, error) {
	v, err := c.read(ctx, raft.RootShard)
	if err != nil {
		return nil, err
	}
	return v.(*root.State), nil
}

// readVnode is a linearizable read of a vnode.
func (c *Core) readVnode(ctx context.Context, r *vnodeReplica) (*metadata.View, error) {
	began := time.Now()
	v, err := c.read(ctx, r.shard)
	if err != nil {
		return nil, err
	}
	r.confirmed.Store(&began)
	r.stale.Store(false)
	return v.(*metadata.View), nil
}

func (c *Core) read(ctx context.Context, shard uint64) (any, error) {
	if err := c.checkRunning(); err != nil {
		return nil, err
	}
	v, err := c.host.Read(ctx, shard)
	if err != nil {
		if stopped := c.checkRunning(); stopped != nil {
			return nil, stopped
		}
		return nil, err
	}
	return v, nil
}

// Watch begins to collect changes of all topics of this broker's vnodes. The first Take says All.
// Close it when done.
func (c *Core) Watch() *watch.Watcher { return c.changes.Watch() }

// StateChanged returns a channel that is signaled after each change of CachedState, until done is
// called.
func (c *Core) StateChanged() (changed <-chan struct{}, done func()) { return c.roots.Wait() }

// notifyAllWatchers wakes all watchers of topics and consumer groups.
func (c *Core) notifyAllWatchers() {
	c.changes.PublishAll()
	c.groupChanges.PublishAll()
	c.groupTopicChanges.PublishAll()
	c.membershipChanges.PublishAll()
}

// notifyLeaderChanged is notifyAllWatchers for a shard whose topics are unchanged.
func (c *Core) notifyLeaderChanged() {
	c.changes.PublishLeaders()
	c.groupChanges.PublishLeaders()
}

// notifyRerouted announces that topics may have another vnode, and so another coordinator.
func (c *Core) notifyRerouted() {
	c.rerouted.Fire()
	c.notifyAllWatchers()
}
