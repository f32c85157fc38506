// Package topics is what the jobs of the tiers know of the cluster's topics: the record as it was applied on this broker, what policies say of it, and which part of the work is this
// broker's. It changes nothing, and keeps nothing that a crash could lose.
package topics

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// ControlPlane is the metadata as it was last applied here.
type ControlPlane interface {
	Vnodes() []uint32
	Leader(vnode uint32) bool
	CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool)
	CachedTopics(vnode uint32) []*metadata.Topic
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	// Condemned is the fact by which a name is of nothing that lives, for ever; empty: none is known.
	Condemned(metadata.Name) (why string, since storage.Time)
	CachedState() *root.State
	Watch() *watch.Watcher
}

// View is one broker's view of the topics. Its fields are set before it is used. It is safe for concurrent use.
type View struct {
	ControlPlane
	Self storage.BrokerID
	// Bucket is the URL of the bucket of all topics whose policy names none. Empty: those are not tiered.
	Bucket string
	// ProducerExpiry is how long the newest sealed segment of a range keeps its local copies.
	ProducerExpiry time.Duration
	// PolicyOf is a topic's policy; ProducerExpiry is filled in here.
	PolicyOf func(*metadata.Topic) tiering.Policy
	// Clock says why this broker's clock is not to be trusted, or nothing.
	Clock func() string
	// Gone reports whether a broker is not there now.
	Gone func(storage.BrokerID) bool
}

// Time is the time as the record has it.
func (v *View) Time() storage.Time { return storage.Time(time.Now().UnixNano()) }

// Paused reports whether uploads, evictions and retention are stopped by an operator. Reads go on.
func (v *View) Paused() bool { return v.CachedState().TieringPaused }

// Place is where the bucket of a URL lies now.
func (v *View) Place(url string) root.Place { return v.CachedState().Place(url) }

// Policy is a topic's policy with this broker's values where it names none.
func (v *View) Policy(t *metadata.Topic) tiering.Policy { return v.Whole(v.PolicyOf(t)) }

// Whole is a policy with this broker's values where it names none.
func (v *View) Whole(p tiering.Policy) tiering.Policy {
	p.ProducerExpiry = v.ProducerExpiry
	p.Bucket = cmp.Or(p.Bucket, v.Bucket)
	if p.Bucket == "" {
		p.Tiering = false
	}
	return p
}

// All are the topics that live.
func (v *View) All() iter.Seq[*metadata.Topic] {
	return func(yield func(*metadata.Topic) bool) {
		for _, vnode := range v.Vnodes() {
			for _, t := range v.CachedTopics(vnode) {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// Closed are the closed segments of a topic, range by range.
func Closed(t *metadata.Topic) iter.Seq[*metadata.Segment] {
	return func(yield func(*metadata.Segment) bool) {
		for _, r := range t.Ranges() {
			for _, seg := range r.Closed {
				if !yield(seg) {
					return
				}
			}
		}
	}
}

// Active is a topic that lives, or nil.
func (v *View) Active(uid storage.TopicUID) *metadata.Topic {
	t, _ := v.CachedActiveTopic(uid)
	return t
}

// Leads reports whether this broker decides about a topic.
func (v *View) Leads(uid storage.TopicUID) bool {
	b, ok := v.CoordinatorOf(uid)
	return ok && b == v.Self
}

// LeadsCluster reports whether this broker does what one broker does for all: it leads the first vnode.
func (v *View) LeadsCluster() bool {
	vs := v.Vnodes()
	return len(vs) > 0 && v.Leader(slices.Min(vs))
}

// Holder is the first broker with a copy of a segment that is there; 0: there is none.
func (v *View) Holder(seg *metadata.Segment) storage.BrokerID {
	for _, b := range seg.Replicas {
		if b == v.Self || !v.Gone(b) {
			return b
		}
	}
	return 0
}

// LookEvery is how often changes are looked at.
const LookEvery = time.Second

// FullEvery is how often all topics are looked at, changed or not: time passes.
const FullEvery = 30 * time.Second

// Each calls fn for every topic that changed since the last look, and now and then for all, until ctx ends. It looks every LookEvery, so that a topic that changes all the time is
// planned once for many changes. also, if not nil, is called after each look, and when wake says so.
func (v *View) Each(ctx context.Context, fn func(context.Context, *metadata.Topic), also func(context.Context), wake <-chan struct{}) {
	w := v.Watch()
	defer w.Close()
	tick := time.NewTicker(LookEvery)
	defer tick.Stop()
	var last time.Time
	var policies uint64
	for {
		select {
		case <-ctx.Done():
			return
		case <-wake:
			also(ctx)
			continue
		case <-tick.C:
		}
		st := v.CachedState()
		now, version := time.Now(), st.PolicyVersion+st.TieringVersion
		if changes := w.Take(); changes.All || version != policies || now.Sub(last) >= FullEvery || now.Before(last) {
			last, policies = now, version
			for t := range v.All() {
				if fn(ctx, t); ctx.Err() != nil {
					return
				}
			}
		} else {
			for _, uid := range changes.Topics {
				if t := v.Active(uid); t != nil {
					fn(ctx, t)
				}
			}
		}
		if also != nil {
			also(ctx)
		}
	}
}
