package controlplane

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// ConsumerGroups reads, changes and expires consumer groups.
type ConsumerGroups struct{ core *Core }

// ChangeGroup applies a change to a consumer group and returns the result, or nil if the group was
// deleted. A zero Time defaults to now. Errors: those of package group, storage.ErrConflict (for
// group.ErrOvertaken), storage.ErrTopicNotFound, storage.ErrInvalid, storage.ErrTooLarge,
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c ConsumerGroups) ChangeGroup(ctx context.Context, change metadata.GroupChange) (*group.Group, error) {
	if change.Time == 0 {
		change.Time = c.core.now()
	}
	res, err := c.core.applyRangeCommand(ctx, change.TopicName, &metadata.ChangeGroups{
		Changes: []metadata.GroupChange{change},
	}, storage.RangeID{})
	if err == nil && len(res.Groups) != 1 {
		err = fmt.Errorf("%d results of one change: %w", len(res.Groups), storage.ErrCorrupt)
	}
	if err == nil {
		err = commandError(metadata.Result{Outcome: res.Groups[0].Outcome, Detail: res.Groups[0].Detail})
	}
	if err != nil {
		return nil, err
	}
	view, err := c.core.viewAfterCommand(ctx, change.TopicName)
	if err != nil {
		return nil, err
	}
	return view.Group(metadata.GroupID{Topic: change.Topic, Name: change.Group}), nil
}

// ReadGroup reads a consumer group and its topic with a linearizable read. The group is nil if
// there is none. A Kafka offset from before the topic's last conversion is returned as the start of
// its partition. Errors as ReadTopic.
func (c ConsumerGroups) ReadGroup(ctx context.Context, topic, name string) (*metadata.Topic, *group.Group, error) {
	if err := c.core.CheckContact(topic); err != nil {
		return nil, nil, err // so that members move to another broker without a timeout
	}
	v, t, err := c.core.readTopic(ctx, topic)
	if err != nil {
		return nil, nil, err
	}
	return t, rewindOutdated(t, v.Group(metadata.GroupID{Topic: t.UID, Name: name})), nil
}

// CachedRecentGroup returns a native group and its topic from the cache, if the cache has every
// change that is older than maxAge. Otherwise the group is nil, as it is if the cache lacks it.
func (c ConsumerGroups) CachedRecentGroup(topic, name string, maxAge time.Duration) (*metadata.Topic, *group.Group) {
	r := c.core.routes.Load().find(topic)
	if r == nil || c.core.checkRunning() != nil {
		return nil, nil
	}
	// The monotonic clock stops during a suspend, and the wall clock can jump back.
	confirmed, now := r.confirmed.Load(), time.Now()
	if confirmed == nil || max(now.Sub(*confirmed), now.Sub(confirmed.Round(0))) >= maxAge {
		return nil, nil
	}
	v := r.view.Load()
	t, outcome := v.Topic(topic)
	if outcome != metadata.OutcomeOK {
		return nil, nil
	}
	return t, v.Group(metadata.GroupID{Topic: t.UID, Name: name})
}

// CachedGroup finds a group in what this broker has applied, or nil.
func (c ConsumerGroups) CachedGroup(id metadata.GroupID) *group.Group {
	if t, view, _ := c.core.routes.Load().CachedByUID(id.Topic); t != nil && !t.IsDraining() {
		return view.Group(id)
	}
	return nil
}

// NamedGroup is a consumer group with its name and topic.
type NamedGroup struct {
	Name  string
	Topic *metadata.Topic
	*group.Group
}

// ReadGroups returns up to limit consumer groups of a topic that have a prefix and sort after a
// name, with a linearizable read. Errors as ReadTopic.
func (c ConsumerGroups) ReadGroups(
	ctx context.Context, topic, prefix, after string, limit int,
) (groups []NamedGroup, more bool, err error) {
	v, t, err := c.core.readTopic(ctx, topic)
	if err != nil {
		return nil, false, err
	}
	v.GroupsOf(t.UID, prefix, after, func(name string, g *group.Group) bool {
		if more = len(groups) == limit; !more {
			groups = append(groups, NamedGroup{name, t, g})
		}
		return !more
	})
	return groups, more, nil
}

// CachedGroups calls yield for each group of a vnode, as this broker has applied it, until it
// returns false.
func (c ConsumerGroups) CachedGroups(vnode uint32, yield func(NamedGroup) bool) {
	c.core.routes.Load().List(vnode, (*metadata.View).TopicsWithGroups, func(v *metadata.View, t *metadata.Topic) bool {
		more := true
		v.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
			more = yield(NamedGroup{name, t, g})
			return more
		})
		return more
	})
}

// CachedGroupsOf returns the groups of a topic by name, as this broker has applied them.
func (c ConsumerGroups) CachedGroupsOf(uid storage.TopicUID) []NamedGroup {
	if t, view, _ := c.core.routes.Load().CachedByUID(uid); t != nil && !t.IsDraining() {
		return listGroups(view, t)
	}
	return nil
}

// CachedDrainingGroups returns the groups of a topic by name, if the cache shows it as draining.
// They cannot be stale, because no group changes during a drain.
func (c ConsumerGroups) CachedDrainingGroups(uid storage.TopicUID) (_ []NamedGroup, isDraining bool) {
	if t, view, _ := c.core.routes.Load().CachedByUID(uid); t != nil && t.IsDraining() {
		return listGroups(view, t), true
	}
	return nil, false
}

func listGroups(view *metadata.View, t *metadata.Topic) (groups []NamedGroup) {
	view.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
		groups = append(groups, NamedGroup{name, t, g})
		return true
	})
	return groups
}

// WatchGroupsByTopic is Core.Watch for the topics whose consumer groups change.
func (c ConsumerGroups) WatchGroupsByTopic() *watch.Watcher { return c.core.groupTopicChanges.Watch() }

// WatchGroups is Core.Watch for consumer groups. It reports each one as its metadata.GroupID.Key.
func (c ConsumerGroups) WatchGroups() *watch.Watcher { return c.core.groupChanges.Watch() }

// GroupChanged returns a channel that is signaled after each change of a consumer group, until done
// is called.
func (c ConsumerGroups) GroupChanged(id metadata.GroupID) (changed <-chan struct{}, done func()) {
	return c.core.groupChanges.Wait(id.Key())
}
