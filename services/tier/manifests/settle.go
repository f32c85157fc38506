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

// settleMost is the number of topics synced concurrently per bucket.
const settleMost = 8

// settler schedules manifest writes and the deletions that follow them. Each bucket has its own queue, so an outage blocks neither other buckets nor retention.
type settler struct {
	mu      sync.Mutex
	queues  map[root.Place]*queue
	topics  map[storage.TopicUID]*settling              // queued or running
	written map[storage.TopicUID]map[root.Place]written // latest manifests; the topic's worker owns the inner map
	groups  map[storage.TopicUID]*places                // of the topics that this broker leads
	told    time.Time

	looked time.Time // owned by Run

	// Owned by the worker that syncs the cluster manifest.
	cluster written
	brokers []string // last written addresses
}

type queue struct {
	uids    []storage.TopicUID
	workers int
}

type settling struct {
	now   bool
	again bool // changed while running
}

// theCluster is the queue key for the cluster manifest.
var theCluster storage.TopicUID

// Run syncs the manifests that this broker is responsible for until ctx is done.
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

// settleSoon adds a topic to its bucket's queue, unless it is already queued.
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

// settleAll syncs the topics in q until it is empty.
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
			s.log.Log(ctx, s.buckets.Level(), "failed to sync metadata to a bucket", "topic", name, "error", err)
		}
	}
}

// settle syncs one topic, or the cluster manifest for clusterKey. A later scan retries failures.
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

// of returns the latest known manifest of a topic in each bucket.
func (u *settler) of(uid storage.TopicUID) map[root.Place]written {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.written[uid] == nil {
		u.written[uid] = map[root.Place]written{}
	}
	return u.written[uid]
}

// forget drops a topic's cached state, because its new coordinator may write newer manifests.
func (u *settler) forget(uid storage.TopicUID) {
	u.mu.Lock()
	defer u.mu.Unlock()
	delete(u.written, uid)
	delete(u.groups, uid)
}

// startsOf returns the start offset of each range.
func startsOf(t *metadata.Topic) map[storage.RangeID]storage.Offset {
	out := make(map[storage.RangeID]storage.Offset, len(t.Ranges()))
	for _, r := range t.Ranges() {
		out[r.ID] = r.Start
	}
	return out
}
