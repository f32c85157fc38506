package controlplane

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// TopicCache looks up topics in the state that this broker has applied, which may be arbitrarily
// stale. A result never justifies a final error or a deletion; use Topics.ReadTopic for that.
type TopicCache struct{ core *Core }

// CachedTopic looks up a topic by name, without locking or allocating. A miss does not prove that
// the topic does not exist; use ReadTopic for that.
func (c TopicCache) CachedTopic(name string) (*metadata.Topic, bool) {
	view, _ := c.core.routes.Load().Cached(name)
	if view == nil {
		return nil, false
	}
	t, outcome := view.Topic(name)
	return t, outcome == metadata.OutcomeOK
}

// CachedTopicByUID is CachedTopic by uid, over all vnodes. It also finds deleting topics.
func (c TopicCache) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t, _, _ := c.core.routes.Load().CachedByUID(uid)
	return t, t != nil
}

// CachedNameOf returns the name of a topic, even if it was deleted, or "".
func (c TopicCache) CachedNameOf(uid storage.TopicUID) string {
	if t, ok := c.CachedTopicByUID(uid); ok {
		return t.Name
	}
	for _, r := range c.core.routes.Load().vnodes {
		if tombstone := r.view.Load().Tombstone(uid); tombstone != nil {
			return tombstone.Name
		}
	}
	return ""
}

// IsFirstOfPartition is metadata.View.IsFirstOfPartition, or false if the cache lacks the topic.
func (c TopicCache) IsFirstOfPartition(id storage.RangeID) bool {
	t, view, _ := c.core.routes.Load().CachedByUID(id.Topic)
	return t != nil && view.IsFirstOfPartition(id)
}

// CachedActiveTopic finds an active topic by uid. Errors: see metadata.View.ActiveTopic.
func (c TopicCache) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return c.core.routes.Load().ActiveTopic(uid)
}

// CachedTopics returns the active topics of one metadata shard, by name.
func (c TopicCache) CachedTopics(vnode uint32) []*metadata.Topic {
	return c.collect(vnode, (*metadata.View).Topics)
}

// CachedDeleting returns the topics of one metadata shard that are waiting for ForgetTopic, by uid.
func (c TopicCache) CachedDeleting(vnode uint32) []*metadata.Topic {
	return c.collect(vnode, (*metadata.View).Deleting)
}

// CachedTopicsWithDrains is CachedTopics, followed by the draining topics. These are the topics
// whose replicas hold records that the cluster has promised to keep.
func (c TopicCache) CachedTopicsWithDrains(vnode uint32) []*metadata.Topic {
	return c.collect(vnode, (*metadata.View).TopicsWithDrains)
}

func (c TopicCache) collect(vnode uint32, each func(*metadata.View, func(*metadata.Topic) bool)) []*metadata.Topic {
	var out []*metadata.Topic
	c.core.routes.Load().List(vnode, each, func(_ *metadata.View, t *metadata.Topic) bool {
		out = append(out, t)
		return true
	})
	return out
}

// Changed returns a channel that is signaled after each change of the topic, until done is called.
func (c TopicCache) Changed(uid storage.TopicUID) (changed <-chan struct{}, done func()) {
	return c.core.changes.Wait(uid)
}

// WatchTopic wakes w after each change of the topic, until done is called.
func (c TopicCache) WatchTopic(uid storage.TopicUID, w tasks.Waker) (done func()) {
	return c.core.changes.WatchTopic(uid, w)
}

// Await waits until the topic is in the cache and satisfies until. It fails if ctx is done or the
// control plane stops, and with storage.ErrTopicNotFound if the topic is deleted.
func (c TopicCache) Await(
	ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool,
) (*metadata.Topic, error) {
	ch, done := c.core.changes.Wait(uid) // subscribe first, so that no change is missed
	defer done()
	for {
		if t, ok := c.CachedTopicByUID(uid); ok && until(t) {
			return t, nil
		}
		if _, err := c.CachedActiveTopic(uid); errors.Is(err, storage.ErrTopicNotFound) {
			return nil, err
		}
		select {
		case <-ch:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-c.core.stopped:
			return nil, c.core.stopErr
		case <-c.core.closed:
			return nil, storage.ErrClosed
		}
	}
}
