// Package topics gives the tiered storage jobs a read-only view of the cached metadata: topics,
// their resolved policies, and which work belongs to this broker.
package topics

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// ControlPlane provides the cached metadata.
type ControlPlane interface {
	Vnodes() []uint32
	Leader(vnode uint32) bool
	LeaderOf(vnode uint32) (storage.BrokerID, bool)
	CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool)
	CachedTopics(vnode uint32) []*metadata.Topic
	CachedDeleting(vnode uint32) []*metadata.Topic
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	CachedGroup(metadata.GroupID) *group.Group
	// ObsoleteReason returns why and since when a name is permanently obsolete, or "" if that is
	// not known.
	ObsoleteReason(metadata.Name) (why string, since storage.Time)
	CachedState() *root.State
	Watch() *watch.Watcher
}

// View is one broker's view of the topics. Its fields are set before it is used. It is safe for
// concurrent use.
type View struct {
	ControlPlane
	Self    storage.BrokerID
	Cluster storage.ClusterID
	// Bucket is the URL of the default bucket. If empty, only topics whose policy names a bucket
	// are tiered.
	Bucket string
	// ProducerExpiry is how long a range's latest sealed segment stays local.
	ProducerExpiry time.Duration
	// KeepSmall is how many of a range's newest small segments stay local.
	KeepSmall int
	// PolicyOf returns a topic's policy, without the broker's defaults.
	PolicyOf func(*metadata.Topic) tiering.Policy
	// ClockFault returns the reason to distrust this broker's clock, or "".
	ClockFault func() string
	// IsDown reports whether a broker is down. An unfit broker is not, so checks that protect
	// data still ask it. Use RankWorkers to assign a job.
	IsDown func(storage.BrokerID) bool
	// Unfit, if not nil, reports whether a broker runs but has a broken link, or a hung, full or
	// failed disk.
	Unfit func(storage.BrokerID) bool

	conditions conditionsCache
}

// Now returns the current time as a metadata timestamp.
func (v *View) Now() storage.Time { return storage.Time(time.Now().UnixNano()) }

// Paused reports whether an operator has paused uploads, eviction and retention. Reads are
// unaffected.
func (v *View) Paused() bool { return v.CachedState().TieringPaused }

// Location resolves a bucket URL to its current location.
func (v *View) Location(url string) root.Location { return v.CachedState().Location(url) }

// Policy returns a topic's policy with this broker's defaults applied.
func (v *View) Policy(t *metadata.Topic) tiering.Policy {
	p := v.PolicyOf(t)
	if !p.Resolved && t.IsDraining() {
		// A policy is often deleted right after its last topic, as Terraform does. The drain
		// must go on, but only to a bucket that was chosen for this topic's records.
		if url := t.Drain.Bucket; url != "" {
			p = tiering.Policy{Resolved: true, Tiering: true, Bucket: url}
		}
	}
	if v.NamesSource(t, p.Bucket) { // versions before 0.5.0 restored policies with their buckets
		p.Bucket = cmp.Or(v.CachedState().Policy.TieringBucket, v.Bucket, p.Bucket)
	}
	p = v.WithDefaults(p)
	p.KnownUntil = v.findSettingsTime(t)
	if p.Delay > 0 && (len(t.Compaction.Pending()) > 0 || (p.Compaction && t.WantsPass())) {
		p.Delay = 0 // an operator is waiting for a pass, which needs the uploads
	}
	return p
}

// IsOwnBucket reports whether url is the brokers' bucket or that of the default policy. No restore
// sets those, so the operator has chosen them even if the source cluster used them too.
func (v *View) IsOwnBucket(url string) bool {
	return bucketurl.SameLocation(url, v.Bucket) || bucketurl.SameLocation(url, v.CachedState().Policy.TieringBucket)
}

// NamesSource reports whether url is another cluster's bucket from which a restored topic is read.
func (v *View) NamesSource(t *metadata.Topic, url string) bool {
	if t.RestoreTime == 0 || url == "" {
		return false
	}
	checked := ""
	for _, r := range t.Ranges() {
		for _, seg := range slices.Backward(r.Sealed) {
			at := seg.Location()
			if at == nil {
				continue
			}
			if at.Origin == nil || at.Origin.Cluster == v.Cluster || seg.DeleteTime() != 0 {
				break // ranges are adopted, and expire, from their start
			}
			if at.Bucket != checked && bucketurl.SameLocation(at.Bucket, url) {
				return !v.IsOwnBucket(url)
			}
			checked = at.Bucket
			break
		}
	}
	return false
}

// WithDefaults applies this broker's defaults to p.
func (v *View) WithDefaults(p tiering.Policy) tiering.Policy {
	p.ProducerExpiry = v.ProducerExpiry
	p.Bucket = cmp.Or(p.Bucket, v.Bucket)
	if p.Bucket == "" {
		p.Tiering = false
	}
	return p
}

// All iterates over the active topics.
func (v *View) All() iter.Seq[*metadata.Topic] { return v.list(func(uint32) bool { return true }) }

// Led iterates over the active topics of the metadata shards that this broker leads.
func (v *View) Led() iter.Seq[*metadata.Topic] { return v.list(v.Leader) }

func (v *View) list(wanted func(vnode uint32) bool) iter.Seq[*metadata.Topic] {
	return func(yield func(*metadata.Topic) bool) {
		for _, vnode := range v.Vnodes() {
			if !wanted(vnode) {
				continue
			}
			for _, t := range v.CachedTopics(vnode) {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// SealedSegments iterates over a topic's sealed, abandoned and folded entries, range by range.
func SealedSegments(t *metadata.Topic) iter.Seq[*metadata.Segment] {
	return func(yield func(*metadata.Segment) bool) {
		for _, r := range t.Ranges() {
			for _, seg := range r.Sealed {
				if !yield(seg) {
					return
				}
			}
		}
	}
}

// Active returns the topic if it is active, or nil.
func (v *View) Active(uid storage.TopicUID) *metadata.Topic {
	t, _ := v.CachedActiveTopic(uid)
	return t
}

// Draining returns the topic if it is deleted and draining, or nil.
func (v *View) Draining(uid storage.TopicUID) *metadata.Topic {
	if t, ok := v.CachedTopicByUID(uid); ok && t.IsDraining() {
		return t
	}
	return nil
}

// ListDraining returns the draining topics among those that are due.
func (v *View) ListDraining(due watch.Changes) (out []*metadata.Topic) {
	if due.All {
		for _, vnode := range v.Vnodes() {
			out = append(out, v.CachedDeleting(vnode)...)
		}
		return slices.DeleteFunc(out, (*metadata.Topic).IsDiscarded)
	}
	for _, uid := range due.Topics {
		if t := v.Draining(uid); t != nil {
			out = append(out, t)
		}
	}
	return out
}

// Leads reports whether this broker is the topic's coordinator.
func (v *View) Leads(uid storage.TopicUID) bool {
	b, ok := v.CoordinatorOf(uid)
	return ok && b == v.Self
}

// LeadsCluster reports whether this broker leads the first metadata shard, and so runs cluster-wide
// jobs.
func (v *View) LeadsCluster() bool {
	vs := v.Vnodes()
	return len(vs) > 0 && v.Leader(slices.Min(vs))
}

// FindClusterLeader returns the broker for which LeadsCluster is true, as far as this one knows.
func (v *View) FindClusterLeader() (_ storage.BrokerID, known bool) {
	if vs := v.Vnodes(); len(vs) > 0 {
		return v.LeaderOf(slices.Min(vs))
	}
	return 0, false
}

// RankWorkers yields the live brokers among candidates in the order in which they should take a
// job. Unfit ones come last, because they may be unable to seal their replica or record the result.
func (v *View) RankWorkers(candidates []storage.BrokerID) iter.Seq[storage.BrokerID] {
	return func(yield func(storage.BrokerID) bool) {
		var last []storage.BrokerID
		for _, b := range candidates {
			switch {
			case b != v.Self && v.IsDown(b):
			case v.Unfit != nil && v.Unfit(b):
				last = append(last, b)
			case !yield(b):
				return
			}
		}
		slices.Values(last)(yield)
	}
}

// ChooseWorker returns the first broker of RankWorkers, or 0.
func (v *View) ChooseWorker(candidates []storage.BrokerID) storage.BrokerID {
	for b := range v.RankWorkers(candidates) {
		return b
	}
	return 0
}

// FirstLiveReplica returns the first live broker in a segment's replica set, or 0.
func (v *View) FirstLiveReplica(seg *metadata.Segment) storage.BrokerID {
	for _, b := range seg.Replicas {
		if b == v.Self || !v.IsDown(b) {
			return b
		}
	}
	return 0
}
