package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// ErrNotApplied means that a view has neither the topic nor its deletion. The
// view may be stale, so the error is retryable: it is a storage.ErrStaleRoute.
var ErrNotApplied = fmt.Errorf("the topic is not in this broker's metadata yet: %w", storage.ErrStaleRoute)

// ActiveTopic finds an active topic by uid. It is safe on a stale view: it
// returns storage.ErrTopicNotFound only for a recorded deletion, which is never
// undone, and ErrNotApplied for any other miss.
func (v *View) ActiveTopic(uid storage.TopicUID) (*Topic, error) {
	t := v.st.topic(uid)
	switch {
	case t != nil && t.State == TopicActive:
		return t, nil
	case t != nil && t.State == TopicDeleting, v.st.hasTombstone(uid):
		return nil, fmt.Errorf("the topic was deleted: %w", storage.ErrTopicNotFound)
	}
	return nil, ErrNotApplied
}

// HasCreated reports whether a CreateTopic with this name and nonce was applied.
func (v *View) HasCreated(name string, nonce Nonce) bool {
	return v.st.nonces.Has(nonceEntry{name: name, nonce: nonce})
}

// Catalog holds every topic of the cluster, from linearizable reads. Code that
// concludes "no topic uses this" takes a Catalog, which cached lookups never
// return.
type Catalog struct {
	views []*View // by vnode id
}

// NewCatalog combines fresh views, ordered by vnode id. It returns
// storage.ErrUnavailable unless the arcs that they own cover the ring.
func NewCatalog(views ...*View) (*Catalog, error) {
	var arcs []Arc
	for _, v := range views {
		arcs = append(arcs, v.Arcs()...)
	}
	slices.SortFunc(arcs, func(a, b Arc) int { return cmp.Compare(a.First, b.First) })
	uncovered := uint64(0)
	for _, arc := range arcs {
		if arc.First > uncovered {
			break
		}
		if arc.Last == math.MaxUint64 {
			return &Catalog{views}, nil
		}
		uncovered = max(uncovered, arc.Last+1)
	}
	return nil, fmt.Errorf("no metadata shard owns hash %#x yet: %w", uncovered, storage.ErrUnavailable)
}

// owns reports whether view i decides about a name. Where arcs overlap, the
// vnode with the higher id does.
func (c *Catalog) owns(i int, name string) bool {
	hash := HashName(name)
	return !slices.ContainsFunc(c.views[i+1:], func(v *View) bool {
		return slices.ContainsFunc(v.Arcs(), func(a Arc) bool { return a.Holds(hash) })
	})
}

// FindTopic returns the topic with a UID, or nil if it is unknown or was deleted.
func (c *Catalog) FindTopic(uid storage.TopicUID) (found *Topic, deleted bool) {
	for _, v := range c.views { // after a split, the last view that has the topic is the current one
		t := v.st.topic(uid)
		if v.st.hasTombstone(uid) || (t != nil && t.State == TopicDeleting) {
			return nil, true
		}
		found = cmp.Or(t, found)
	}
	return found, false
}

// Topics yields the topics that are active or being imported.
func (c *Catalog) Topics() iter.Seq[*Topic] {
	return c.selectTopics(func(t *Topic) bool { return t.State != TopicDeleting })
}

// TopicsWithDrains is like Topics, and also yields the deleted topics that are still draining.
func (c *Catalog) TopicsWithDrains() iter.Seq[*Topic] {
	return c.selectTopics(func(t *Topic) bool { return !t.IsDiscarded() })
}

func (c *Catalog) selectTopics(isSelected func(*Topic) bool) iter.Seq[*Topic] {
	return func(yield func(*Topic) bool) {
		more := true
		for i := 0; more && i < len(c.views); i++ {
			c.views[i].st.byUID.Ascend(func(e uidEntry) bool {
				if isSelected(e.topic) && c.owns(i, e.topic.Name) {
					more = yield(e.topic)
				}
				return more
			})
		}
	}
}

// List returns, by name, up to limit active topics that have a prefix, sort
// after a name and pass visible, unless that is nil. It omits the staging topic.
func (c *Catalog) List(prefix, after string, limit int, visible func(string) bool) []*Topic {
	var topics []*Topic
	for i, v := range c.views {
		full := len(topics) + limit
		v.st.byName.AscendGreaterOrEqual(nameEntry{name: max(prefix, after)}, func(e nameEntry) bool {
			if !strings.HasPrefix(e.name, prefix) {
				return false
			}
			isListable := e.name != after && !e.topic.IsStaging()
			if isListable && (visible == nil || visible(e.name)) && c.owns(i, e.name) {
				topics = append(topics, e.topic)
			}
			return len(topics) < full
		})
	}
	slices.SortFunc(topics, func(a, b *Topic) int { return strings.Compare(a.Name, b.Name) })
	return topics[:min(limit, len(topics))]
}

// TopicsWithGroups yields, in no particular order, the active topics that have consumer groups,
// each with the view that holds its groups.
func (c *Catalog) TopicsWithGroups() iter.Seq2[*Topic, *View] {
	return func(yield func(*Topic, *View) bool) {
		more := true
		for i := 0; more && i < len(c.views); i++ {
			c.views[i].TopicsWithGroups(func(t *Topic) bool {
				if t.State == TopicActive && c.owns(i, t.Name) {
					more = yield(t, c.views[i])
				}
				return more
			})
		}
	}
}
