package manifests

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// settleMost is how many topics are settled at a time whose policies name the same bucket.
const settleMost = 8

// settler sees to it that buckets have what topics are like, and no more: it writes their manifests and removes the objects that the record condemns. A bucket that does not
// answer holds up its own topics, and neither those of others nor retention, which is decided elsewhere.
type settler struct {
	mu      sync.Mutex
	queues  map[root.Place]*queue
	topics  map[storage.TopicUID]*settling              // those in a queue, or at work on
	written map[storage.TopicUID]map[root.Place]written // the newest manifests; who settles a topic alone uses the inner map
	groups  map[storage.TopicUID]*places                // of the topics that this broker leads
	told    time.Time                                   // when it was last said that something could not be done

	looked time.Time // at the groups; Run alone uses it

	// Who settles the cluster's own manifest alone uses these.
	cluster written
	brokers []string // as they were recorded with it
}

type queue struct {
	uids    []storage.TopicUID
	workers int
}

type settling struct {
	now   bool // somebody is at it
	again bool // it has changed since
}

// theCluster stands among topics for what is cluster-wide.
var theCluster storage.TopicUID

// Run settles the topics whose metadata this broker leads, and what is cluster-wide, until ctx ends.
func (s *Service) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	s.topics.Each(ctx, func(ctx context.Context, t *metadata.Topic) {
		if s.topics.Leads(t.UID) {
			s.settleSoon(ctx, t.UID, s.topics.Place(s.topics.Policy(t).Bucket), &running)
		} else {
			s.settler.forget(t.UID)
		}
	}, func(ctx context.Context) {
		if s.leadsCluster() {
			s.settleSoon(ctx, theCluster, s.topics.Place(s.topics.Bucket), &running)
		}
		s.lookAtGroups(ctx, &running)
	}, nil)
}

// settleSoon puts a topic into the queue of its bucket, unless it is there.
func (s *Service) settleSoon(ctx context.Context, uid storage.TopicUID, at root.Place, running *sync.WaitGroup) {
	u := &s.settler
	u.mu.Lock()
	defer u.mu.Unlock()
	if known := u.topics[uid]; known != nil {
		known.again = known.now
		return
	}
	q := u.queues[at]
	if q == nil {
		q = &queue{}
		u.queues[at] = q
	}
	u.topics[uid] = &settling{}
	if q.uids = append(q.uids, uid); q.workers < settleMost {
		q.workers++
		running.Go(func() { s.settleAll(ctx, at, q) })
	}
}

// settleAll settles topics of one queue until it is empty.
func (s *Service) settleAll(ctx context.Context, at root.Place, q *queue) {
	for u := &s.settler; ; {
		u.mu.Lock()
		if len(q.uids) == 0 || ctx.Err() != nil {
			if q.workers--; q.workers == 0 {
				delete(u.queues, at)
			}
			u.mu.Unlock()
			return
		}
		uid := q.uids[0]
		q.uids = q.uids[1:]
		state := u.topics[uid]
		state.now = true
		u.mu.Unlock()

		name, err := s.settle(ctx, uid)

		u.mu.Lock()
		if state.now = false; state.again {
			state.again, q.uids = false, append(q.uids, uid)
		} else {
			delete(u.topics, uid)
		}
		tell := err != nil && ctx.Err() == nil && time.Since(u.told) > pause.WarnInterval
		if tell {
			u.told = time.Now()
		}
		u.mu.Unlock()
		if tell {
			s.log.Log(ctx, s.buckets.Level(), "a bucket does not have what it should yet", "topic", name, "error", err)
		}
	}
}

// settle does what is due for one topic, and stops at the first failure: it is looked at again.
func (s *Service) settle(ctx context.Context, uid storage.TopicUID) (name string, err error) {
	if uid == theCluster {
		return "policies", s.settleCluster(ctx)
	}
	t := s.topics.Active(uid)
	if t == nil || s.topics.Paused() || !s.topics.Leads(uid) {
		return "", nil
	}
	known := s.settler.of(uid)
	if err := s.settleTopic(ctx, t, known); err != nil {
		return t.Name, err
	}
	err = s.settleGroups(ctx, t)
	return t.Name, errors.Join(err, s.deps.Told(ctx, t, func(bucket string, r storage.RangeID) storage.Offset { return known[s.topics.Place(bucket)].starts[r] }))
}

// of are the manifests of a topic that are known to be in buckets.
func (u *settler) of(uid storage.TopicUID) map[root.Place]written {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.written[uid] == nil {
		u.written[uid] = map[root.Place]written{}
	}
	return u.written[uid]
}

// forget is for a topic that another broker leads: that one may write newer manifests.
func (u *settler) forget(uid storage.TopicUID) {
	u.mu.Lock()
	defer u.mu.Unlock()
	delete(u.written, uid)
	delete(u.groups, uid)
}

// startsOf are the starts of a topic's ranges, as a manifest tells them.
func startsOf(t *metadata.Topic) map[storage.RangeID]storage.Offset {
	out := make(map[storage.RangeID]storage.Offset, len(t.Ranges()))
	for _, r := range t.Ranges() {
		out[r.ID] = r.Start
	}
	return out
}
