package controlplane

import (
	"context"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// ReadTopic finds a topic by name with a linearizable read, which sees every command
// that completed before the call. Errors: storage.ErrTopicNotFound,
// storage.ErrStaleRoute, storage.ErrUnavailable.
func (c *ControlPlane) ReadTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	_, t, err := c.readTopic(ctx, name)
	return t, err
}

// readTopic also returns the view that it read, even if that lacks the topic.
func (c *ControlPlane) readTopic(ctx context.Context, name string) (v *metadata.View, _ *metadata.Topic, err error) {
	r, err := c.owner(name)
	if err == nil {
		v, err = c.readVnode(ctx, r)
	}
	if err == nil {
		switch t, outcome := v.Topic(name); outcome {
		case metadata.OutcomeOK:
			return v, t, nil
		case metadata.OutcomeStaleRoute:
			err = fmt.Errorf("vnode %d does not own it: %w", r.vnode, storage.ErrStaleRoute)
		default:
			err = storage.ErrTopicNotFound
		}
	}
	return v, nil, fmt.Errorf("topic %.250q: %w", name, err)
}

// ReadAll reads every vnode linearizably. It returns storage.ErrUnavailable
// unless all of them respond and together own the whole ring.
func (c *ControlPlane) ReadAll(ctx context.Context) (*metadata.Catalog, error) {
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
func (c *ControlPlane) ReadVnode(ctx context.Context, vnode uint32) (*metadata.View, error) {
	r := c.routes.Load().vnode(vnode)
	if r == nil || !r.started.Load() {
		return nil, fmt.Errorf("vnode %d is not running here: %w", vnode, storage.ErrUnavailable)
	}
	v, err := c.readVnode(ctx, r)
	if err != nil {
		return nil, fmt.Errorf("vnode %d: %w", vnode, err)
	}
	return v, nil
}

// MaxList bounds one ListTopics.
const MaxList = 10_000

// ListTopics returns, by name, up to limit (at most MaxList) active topics that
// have a prefix and sort after a name; more says that others follow. Errors as
// ReadAll: a list is complete or fails.
func (c *ControlPlane) ListTopics(
	ctx context.Context, prefix, after string, limit int,
) (topics []*metadata.Topic, more bool, err error) {
	all, err := c.ReadAll(ctx)
	if err != nil {
		return nil, false, fmt.Errorf("list topics: %w", err)
	}
	limit = min(limit, MaxList)
	topics = all.List(prefix, after, limit+1)
	return topics[:min(limit, len(topics))], len(topics) > limit, nil
}
