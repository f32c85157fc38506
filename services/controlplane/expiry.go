package controlplane

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// ExpireGroups applies group_max_idle once to the topics whose metadata this
// broker leads. It stops at the first error; the caller retries periodically.
func (c ConsumerGroups) ExpireGroups(ctx context.Context) error {
	if !slices.ContainsFunc(c.core.CachedState().Policies, func(p root.NamedPolicy) bool { return p.GroupMaxIdle.On }) {
		return nil
	}
	for _, r := range c.core.routes.Load().vnodes {
		if !c.core.Leader(r.vnode) {
			continue
		}
		view := r.view.Load()
		for t := range view.Topics {
			var err error
			jobs.Try(ctx, jobs.Topic(t.UID), func() { err = c.expireTopicGroups(ctx, view, t) })
			if err != nil {
				return fmt.Errorf("expire consumer groups of topic %s: %w", t.Name, err)
			}
		}
	}
	return nil
}

func (c ConsumerGroups) expireTopicGroups(ctx context.Context, view *metadata.View, t *metadata.Topic) error {
	cached, _ := c.core.root.state.Load().PolicyOf(t)
	if !cached.GroupMaxIdle.On {
		return nil
	}
	cmd := &metadata.ExpireGroups{TopicName: t.Name, Topic: t.UID, Policy: t.Policy, Time: c.core.now(),
		MaxIdle: storage.Time(cached.GroupMaxIdle.Value)}
	c.findAbandoned(ctx, view, cmd)
	marked, deleted := view.PreviewExpiry(cmd)
	if marked+deleted == 0 {
		return nil
	}
	st, err := c.core.readRoot(ctx) // a cached policy justifies no deletion
	if err != nil {
		return err
	}
	if fresh, _ := st.PolicyOf(t); fresh.GroupMaxIdle != cached.GroupMaxIdle {
		return nil
	}
	err = c.core.applyCommand(ctx, t.Name, cmd)
	if err == nil && deleted > 0 {
		c.core.log.InfoContext(ctx, "idle consumer groups expired", "topic", t.Name, "groups", deleted)
	}
	return err
}
