package controlplane

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// TopicCache looks up topics in the state that this broker has applied, which may be arbitrarily stale. A result never justifies a final error or a deletion; use Topics.ReadTopic for that.
type TopicCache struct{ core *Core }

// CachedTopic finds a topic by name in what this broker has applied, without a lock, an allocation or a message. False: not known
// here, which does not mean that there is none; ask ReadTopic.
func (c TopicCache) CachedTopic(name string) (*metadata.Topic, bool) {
	r := c.core.routes.Load().find(name)
	if r == nil {
		return nil, false
	}
	t, outcome := r.view.Load().Topic(name)
	return t, outcome == metadata.OutcomeOK
}

// CachedTopicByUID is CachedTopic by uid, over all vnodes. It also finds deleting topics.
func (c TopicCache) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	for _, r := range c.core.routes.Load().vnodes {
		if t := r.view.Load().TopicByUID(uid); t != nil {
			return t, true
		}
	}
	return nil, false
}

// CachedActiveTopic finds an active topic by uid. Errors: see metadata.View.ActiveTopic.
func (c TopicCache) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	if t, ok := c.CachedTopicByUID(uid); ok && t.State == metadata.TopicActive {
		return t, nil // the append path does not search tombstones
	}
	for _, r := range c.core.routes.Load().vnodes {
		if t, err := r.view.Load().ActiveTopic(uid); !errors.Is(err, metadata.ErrNotApplied) {
			return t, err
		}
	}
	return nil, metadata.ErrNotApplied
}

// CachedTopics are the active topics of one vnode in what this broker has applied, by name.
func (c TopicCache) CachedTopics(vnode uint32) []*metadata.Topic {
	r := c.core.routes.Load().vnode(vnode)
	if r == nil {
		return nil
	}
	v := r.view.Load()
	active, _ := v.Len()
	out := make([]*metadata.Topic, 0, active)
	v.Topics(func(t *metadata.Topic) bool {
		out = append(out, t)
		return true
	})
	return out
}

// CachedDeleting are the topics of one vnode that wait for ForgetTopic, in what this broker has applied, by uid.
func (c TopicCache) CachedDeleting(vnode uint32) []*metadata.Topic {
	r := c.core.routes.Load().vnode(vnode)
	if r == nil {
		return nil
	}
	var out []*metadata.Topic
	r.view.Load().Deleting(func(t *metadata.Topic) bool {
		out = append(out, t)
		return true
	})
	return out
}

// Changed returns a channel that has a token after each change of the topic, until done is called.
func (c TopicCache) Changed(uid storage.TopicUID) (changed <-chan struct{}, done func()) {
	return c.core.changes.Wait(uid)
}

// Await returns the topic as soon as until is true of it in the local view: at once, or after a change. Errors: ctx's; a stop's;
// storage.ErrTopicNotFound when its deletion is recorded. A topic that is not applied here yet is waited for.
func (c TopicCache) Await(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error) {
	ch, done := c.core.changes.Wait(uid) // before the first look, so that no change falls between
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
