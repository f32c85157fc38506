package controlplane

import (
	"context"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// readTopic also returns the view that it read, even if that lacks the topic.
func (c *Core) readTopic(ctx context.Context, name string) (v *metadata.View, _ *metadata.Topic, err error) {
	r, err := c.findShard(name)
	if err == nil {
		v, err = c.readVnode(ctx, r)
	}
	if err == nil {
		switch t, outcome := v.Topic(name); outcome {
		case metadata.OutcomeOK:
			return v, t, nil
		case metadata.OutcomeStaleRoute:
			err = fmt.Errorf("metadata shard %d does not own it: %w", r.vnode, storage.ErrStaleRoute)
		default:
			err = storage.ErrTopicNotFound
		}
	}
	return v, nil, fmt.Errorf("topic %.250q: %w", name, err)
}

// ReadAll reads every vnode linearizably. It returns storage.ErrUnavailable
// unless all of them respond and together own the whole ring.
func (c *Core) ReadAll(ctx context.Context) (*metadata.Catalog, error) {
	vnodes := c.routes.Load().vnodes
	views := make([]*metadata.View, len(vnodes))
	g, ctx := errgroup.WithContext(ctx)
	for i, r := range vnodes {
		g.Go(func() (err error) {
			views[i], err = c.ReadVnode(ctx, r.vnode)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	return metadata.NewCatalog(views...)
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
	v, err := c.read(ctx, r.shard)
	if err != nil {
		return nil, err
	}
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

// notifyAllWatchers wakes all watchers of topics and consumer groups.
func (c *Core) notifyAllWatchers() {
	c.changes.PublishAll()
	c.groupChanges.PublishAll()
}
