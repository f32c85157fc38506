package split

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"
	"sort"
	"sync/atomic"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Router finds the local state of a topic. A broker applies the root group, the source and the
// target at independent speeds, so the ring only says where to start: a vnode that has not loaded
// its arc defers to its source. Cached lookups therefore never go back in time.
//
// It is safe for concurrent use and its lookups do not allocate. The zero value knows no vnodes.
type Router struct {
	byID, byArc []*node
	// hints holds, by a hash of the UID, the index in byID at which a topic was last found. A UID
	// does not name its vnode, so a search starts there.
	hints []atomic.Uint32
}

type node struct {
	*root.Vnode
	source *node
	view   func() *metadata.View
}

// NewRouter indexes a ring. viewOf returns the function that loads a vnode's latest local view.
func NewRouter(ring root.Ring, viewOf func(vnode uint32) func() *metadata.View) Router {
	r := Router{hints: make([]atomic.Uint32, 1<<14)}
	for i := range ring.Vnodes {
		n := &node{Vnode: &ring.Vnodes[i], view: viewOf(ring.Vnodes[i].ID)}
		if n.Split != nil {
			n.source = r.findByID(n.Split.Source)
		}
		r.byID = append(r.byID, n)
	}
	r.byArc = slices.SortedFunc(slices.Values(r.byID), func(a, b *node) int {
		return cmp.Compare(a.Arc().First, b.Arc().First)
	})
	return r
}

func (r *Router) findByID(id uint32) *node {
	i := sort.Search(len(r.byID), func(i int) bool { return r.byID[i].ID >= id })
	if i == len(r.byID) || r.byID[i].ID != id {
		return nil
	}
	return r.byID[i]
}

func (r *Router) findByName(name string) *node {
	hash := metadata.HashName(name)
	i := sort.Search(len(r.byArc), func(i int) bool { return r.byArc[i].Arc().Last >= hash })
	if i == len(r.byArc) {
		return nil
	}
	return r.byArc[i]
}

// Route returns the vnode for the commands and linearizable reads of a name, or false before the
// ring is known. If that vnode returns a stale route, the caller waits and routes again.
func (r *Router) Route(name string) (vnode uint32, ok bool) {
	n := r.findByName(name)
	if n == nil {
		return 0, false
	}
	if n.IsSplitTarget() && !n.view().Initialized() {
		n = n.source
	}
	return n.ID, true
}

// IsStaleRoute reports whether a command for one topic reached a vnode that does not own the topic.
// That is not a rejection: the same command must be sent to the owner.
func IsStaleRoute(res metadata.Result) bool {
	return res.Outcome == metadata.OutcomeStaleRoute ||
		(len(res.Groups) > 0 && res.Groups[0].Outcome == metadata.OutcomeStaleRoute)
}

// Cached returns the newest local state that holds a name, or nil. frozen means that the state is
// an outgoing arc, which has no coordinator.
func (r *Router) Cached(name string) (view *metadata.View, frozen bool) {
	for n := r.findByName(name); n != nil; n = n.source {
		view := n.view()
		if view.Owns(name) {
			return view, false
		}
		if part := view.Outgoing(); part != nil && part.Owns(name) {
			return part, true
		}
		if view.Initialized() {
			break // the source's state is older than what this broker has served
		}
	}
	return nil, false
}

// Views yields all local states, including outgoing arcs. Several may hold one topic, so they prove
// only facts that are never undone.
func (r *Router) Views(yield func(*metadata.View) bool) {
	for _, n := range r.byID {
		view := n.view()
		if !yield(view) || (view.Outgoing() != nil && !yield(view.Outgoing())) {
			return
		}
	}
}

// CachedByUID finds a topic in any state, or nil. The other results are those of Cached.
func (r *Router) CachedByUID(uid storage.TopicUID) (t *metadata.Topic, view *metadata.View, frozen bool) {
	if len(r.byID) == 0 {
		return nil, nil, false
	}
	hint := &r.hints[int(binary.LittleEndian.Uint16(uid[len(uid)-2:]))%len(r.hints)]
	if t, view, frozen = r.findThrough(r.byID[hint.Load()], uid); t != nil {
		return t, view, frozen
	}
	for i, n := range r.byID {
		if t, view, frozen = r.findThrough(n, uid); t != nil {
			hint.Store(uint32(i))
			return t, view, frozen
		}
	}
	return nil, nil, false
}

// findThrough returns the newest state of a topic that a vnode or its outgoing arc holds, or nil.
func (r *Router) findThrough(n *node, uid storage.TopicUID) (t *metadata.Topic, view *metadata.View, frozen bool) {
	own := n.view()
	for _, holder := range [...]*metadata.View{own, own.Outgoing()} {
		if holder == nil {
			break
		}
		if t = holder.TopicByUID(uid); t == nil {
			continue
		}
		if view, frozen = r.Cached(t.Name); view != holder {
			t = nil
			if view != nil {
				t = view.TopicByUID(uid)
			}
		}
		if t != nil {
			return t, view, frozen
		}
	}
	return nil, nil, false
}

// ActiveTopic is metadata.View.ActiveTopic over all vnodes.
func (r *Router) ActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	if t, _, _ := r.CachedByUID(uid); t != nil && t.State == metadata.TopicActive {
		return t, nil // the append path does not search tombstones
	}
	for view := range r.Views {
		if _, err := view.ActiveTopic(uid); errors.Is(err, storage.ErrTopicNotFound) {
			return nil, err
		}
	}
	return nil, metadata.ErrNotApplied
}

// List yields the topics that each selects from the local state of a vnode, with that state. It
// omits those that a newer state holds. A target that has not loaded its arc lists the frozen one.
func (r *Router) List(
	vnode uint32, each func(*metadata.View, func(*metadata.Topic) bool),
	yield func(*metadata.View, *metadata.Topic) bool,
) {
	n := r.findByID(vnode)
	if n == nil {
		return
	}
	view := n.view()
	if !view.Initialized() && n.source != nil {
		view = cmp.Or(outgoingTo(n.Vnode, n.source.view()), view)
	}
	exclusive := slices.Equal(view.Arcs(), n.Arcs)
	each(view, func(t *metadata.Topic) bool {
		if !exclusive {
			if newest, _ := r.Cached(t.Name); newest == nil || newest.Vnode() != vnode {
				return true
			}
		}
		return yield(view, t)
	})
}
