package manifests

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// syncer holds what this broker knows to be in the buckets.
type syncer struct {
	mu sync.Mutex
	// Latest manifests; the topic's worker owns the inner map.
	written map[storage.TopicUID]map[root.Location]manifestState
	// A copy of written after the last sync, for the removal of expired segments.
	synced map[storage.TopicUID]map[root.Location]manifestState
	// The backoff of the topics whose last removal has failed.
	failedRemovals map[storage.TopicUID]*pause.Breaker
	groups         map[storage.TopicUID]*groupBackup // of the topics that this broker leads

	warnings pause.Limiter
	// Set by Run before it starts a worker.
	scanner     topics.Scanner
	groupChecks *workqueue.Queue // the topics whose consumer groups may differ from their backup

	// Owned by Run.
	lastGroupPoll time.Time
	fullScans     uint64

	// Owned by the worker that syncs the cluster manifest.
	cluster     manifestState
	brokers     []string // last written addresses
	access      uint64   // the version of the access state, when the manifest was last written
	others      map[root.Location]clusterState
	users       usersState
	usersAt     time.Time
	usersAccess uint64 // the version of the access state, when the users' bucket last got the rights
	usersRetry  pause.Breaker
	schemas     map[root.Location]manifestState // the last verified backup of the schema registry

	// Owned by the worker that flushes moved buckets.
	flushed map[root.Location]bool // the destinations of moves that have all tombstones
}

// clusterKey is the queue key for the cluster manifest.
var clusterKey storage.TopicUID

// Run syncs the manifests that this broker is responsible for until ctx is done.
func (s *Service) Run(ctx context.Context) {
	s.syncer.scanner = s.topics.NewScanner()
	defer s.syncer.scanner.Close()
	s.syncer.groupChecks = workqueue.NewQueue(s.deps.ControlPlane.WatchGroupsByTopic(), 0)
	defer s.syncer.groupChecks.Close()
	defer s.moves.workers.Wait()
	defer s.removals.workers.Wait()
	defer s.syncs.workers.Wait()
	s.syncer.scanner.Run(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
		if s.topics.Leads(t.UID) {
			s.syncs.add(ctx, t.UID, s.topics.Location(s.topics.Policy(t).Bucket), s.supervise(s.runSync))
		} else {
			s.syncer.forgetTopic(t.UID)
		}
		return storage.Never // runSync schedules it
	}, func(ctx context.Context, scanned watch.Changes) {
		if s.topics.LeadsCluster() {
			s.syncs.add(ctx, clusterKey, s.topics.Location(s.topics.Bucket), s.supervise(s.runSync))
			s.moves.add(ctx, clusterKey, root.Location{}, s.supervise(s.flushMovedBuckets))
		}
		s.enqueueChangedGroups(ctx, scanned)
		s.forgetDeletedTopics(scanned)
	}, nil)
}

// supervise returns a job for a workQueue, which schedules its topic again after a panic.
func (s *Service) supervise(job func(context.Context, storage.TopicUID)) func(context.Context, storage.TopicUID) {
	return func(ctx context.Context, uid storage.TopicUID) {
		if !jobs.Try(ctx, jobs.Topic(uid), func() { job(ctx, uid) }) {
			s.syncer.scanner.Schedule(uid, workqueue.Again)
		}
	}
}

const syncFailure = "failed to sync metadata to a bucket"

// runSync syncs one topic, or the cluster manifest for clusterKey. A later scan retries failures.
func (s *Service) runSync(ctx context.Context, uid storage.TopicUID) {
	if uid == clusterKey {
		s.warn(ctx, syncFailure, "policies", errors.Join(s.syncCluster(ctx), s.syncOtherBuckets(ctx)))
		s.warn(ctx, syncFailure, "users", s.syncUsers(ctx))
		s.warn(ctx, syncFailure, "schemas", s.syncSchemas(ctx))
		return
	}
	t := s.findOwnTopic(uid)
	if t == nil {
		return
	}
	known := s.syncer.knownManifests(uid)
	next, err := s.syncTopic(ctx, t, known)
	defer func() { s.syncer.scanner.Schedule(uid, next) }()
	s.failures.observe(backup{kind: ofManifest, topic: uid}, err)
	if err != nil {
		s.warn(ctx, syncFailure, t.Name, err)
		return
	}
	if slices.ContainsFunc(t.Ranges(), hasExpired) {
		next = workqueue.Again
		s.syncer.mu.Lock()
		s.syncer.synced[uid] = maps.Clone(known)
		s.syncer.mu.Unlock()
		s.removals.add(ctx, uid, s.topics.Location(s.topics.Policy(t).Bucket), s.supervise(s.runRemoval))
	}
	err = s.syncGroups(ctx, t)
	s.failures.observe(backup{kind: ofGroups, topic: uid}, err)
	next = min(next, s.findGroupsDue(uid))
	if err != nil {
		s.warn(ctx, syncFailure, t.Name, err)
		next = workqueue.Again
	}
}

func hasExpired(r *metadata.Range) bool { return len(r.Sealed) > 0 && r.Sealed[0].DeleteTime() != 0 }

func (s *Service) runRemoval(ctx context.Context, uid storage.TopicUID) {
	s.syncer.mu.Lock()
	known, synced := s.syncer.synced[uid]
	delete(s.syncer.synced, uid)
	backoff := cmp.Or(s.syncer.failedRemovals[uid], &pause.Breaker{})
	s.syncer.mu.Unlock()
	t := s.findOwnTopic(uid)
	if t == nil || !synced || backoff.IsOpen(time.Now()) {
		return
	}
	err := s.deps.OnSynced(ctx, t, func(bucket string, r storage.RangeID) storage.Offset {
		return known[s.topics.Location(bucket)].starts[r]
	})
	s.warn(ctx, "failed to delete the objects of expired segments; will retry", t.Name, err)
	s.syncer.mu.Lock()
	defer s.syncer.mu.Unlock()
	delete(s.syncer.failedRemovals, uid)
	if err != nil {
		backoff.Trip(time.Now(), err)
		s.syncer.failedRemovals[uid] = backoff
	}
}

// findOwnTopic returns a topic if this broker is to work on it now, or nil.
func (s *Service) findOwnTopic(uid storage.TopicUID) *metadata.Topic {
	if s.topics.Paused() || !s.topics.Leads(uid) {
		return nil
	}
	return s.topics.Active(uid)
}

func (s *Service) warn(ctx context.Context, message, topic string, err error) {
	if err != nil && ctx.Err() == nil && s.syncer.warnings.Allow(message) {
		s.log.Log(ctx, s.buckets.LogLevel(), message, "topic", topic, "error", err)
	}
}

// forgetDeletedTopics drops the state of the deleted topics among those that were due.
func (s *Service) forgetDeletedTopics(scanned watch.Changes) {
	u, uids := &s.syncer, scanned.Topics
	if scanned.All {
		u.mu.Lock()
		uids = slices.Collect(maps.Keys(u.written))
		u.mu.Unlock()
	}
	for _, uid := range uids {
		if s.topics.Active(uid) == nil {
			u.forgetTopic(uid)
		}
	}
}

// knownManifests returns the latest known manifest of a topic in each bucket.
func (u *syncer) knownManifests(uid storage.TopicUID) map[root.Location]manifestState {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.written[uid] == nil {
		u.written[uid] = map[root.Location]manifestState{}
	}
	return u.written[uid]
}

// forgetTopic drops a topic's cached state, because its new coordinator may write newer manifests.
func (u *syncer) forgetTopic(uid storage.TopicUID) {
	u.mu.Lock()
	defer u.mu.Unlock()
	delete(u.written, uid)
	delete(u.synced, uid)
	delete(u.failedRemovals, uid)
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
