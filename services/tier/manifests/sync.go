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

// workersPerBucket is the number of topics synced concurrently per bucket.
const workersPerBucket = 8

// syncer schedules manifest writes and the deletions that follow them. Each bucket has its own
// queue, so an outage blocks neither other buckets nor retention.
type syncer struct {
	mu     sync.Mutex
	queues map[root.Place]*queue
	topics map[storage.TopicUID]*syncState // queued or running
	// Latest manifests; the topic's worker owns the inner map.
	written map[storage.TopicUID]map[root.Place]manifestState
	groups  map[storage.TopicUID]*groupBackup // of the topics that this broker leads

	warnings      pause.Limiter
	lastGroupPoll time.Time // owned by Run

	// Owned by the worker that syncs the cluster manifest.
	cluster  manifestState
	brokers  []string // last written addresses
	enforced bool     // the access mode, when the manifest was last written
	others   map[root.Place]clusterState
}

type queue struct {
	uids    []storage.TopicUID
	workers int
}

type syncState struct {
	running bool
	dirty   bool // changed while running
}

// clusterKey is the queue key for the cluster manifest.
var clusterKey storage.TopicUID

// Run syncs the manifests that this broker is responsible for until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	s.topics.ScanLoop(ctx, func(ctx context.Context, t *metadata.Topic) {
		if s.topics.Leads(t.UID) {
			s.enqueueSync(ctx, t.UID, s.topics.Place(s.topics.Policy(t).Bucket), &running)
		} else {
			s.syncer.forgetTopic(t.UID)
		}
	}, func(ctx context.Context) {
		if s.topics.LeadsCluster() {
			s.enqueueSync(ctx, clusterKey, s.topics.Place(s.topics.Bucket), &running)
		}
		s.enqueueChangedGroups(ctx, &running)
	}, nil)
}

// enqueueSync adds a topic to its bucket's queue, unless it is already queued.
func (s *Service) enqueueSync(ctx context.Context, uid storage.TopicUID, at root.Place, running *sync.WaitGroup) {
	u := &s.syncer
	u.mu.Lock()
	defer u.mu.Unlock()
	if known := u.topics[uid]; known != nil {
		known.dirty = known.running
		return
	}
	q := u.queues[at]
	if q == nil {
		q = &queue{}
		u.queues[at] = q
	}
	u.topics[uid] = &syncState{}
	if q.uids = append(q.uids, uid); q.workers < workersPerBucket {
		q.workers++
		running.Go(func() { s.drainQueue(ctx, at, q) })
	}
}

// drainQueue syncs the topics in q until it is empty.
func (s *Service) drainQueue(ctx context.Context, at root.Place, q *queue) {
	for u := &s.syncer; ; {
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
		state.running = true
		u.mu.Unlock()

		name, err := s.syncEntry(ctx, uid)

		u.mu.Lock()
		if state.running = false; state.dirty {
			state.dirty, q.uids = false, append(q.uids, uid)
		} else {
			delete(u.topics, uid)
		}
		u.mu.Unlock()
		if err != nil && ctx.Err() == nil && u.warnings.Allow("sync") {
			s.log.Log(ctx, s.buckets.LogLevel(), "failed to sync metadata to a bucket", "topic", name, "error", err)
		}
	}
}

// syncEntry syncs one topic, or the cluster manifest for clusterKey. A later scan retries failures.
func (s *Service) syncEntry(ctx context.Context, uid storage.TopicUID) (name string, err error) {
	if uid == clusterKey {
		return "policies", errors.Join(s.syncCluster(ctx), s.syncOtherBuckets(ctx))
	}
	t := s.topics.Active(uid)
	if t == nil || s.topics.Paused() || !s.topics.Leads(uid) {
		return "", nil
	}
	known := s.syncer.knownManifests(uid)
	if err := s.syncTopic(ctx, t, known); err != nil {
		return t.Name, err
	}
	err = s.syncGroups(ctx, t)
	return t.Name, errors.Join(err, s.deps.OnSynced(ctx, t, func(bucket string, r storage.RangeID) storage.Offset {
		return known[s.topics.Place(bucket)].starts[r]
	}))
}

// knownManifests returns the latest known manifest of a topic in each bucket.
func (u *syncer) knownManifests(uid storage.TopicUID) map[root.Place]manifestState {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.written[uid] == nil {
		u.written[uid] = map[root.Place]manifestState{}
	}
	return u.written[uid]
}

// forgetTopic drops a topic's cached state, because its new coordinator may write newer manifests.
func (u *syncer) forgetTopic(uid storage.TopicUID) {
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
