package manifests

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// groupBackupInterval is the minimum time between backups of a topic's consumer groups. Each backup
// costs a request per consumed topic.
const groupBackupInterval = 30 * time.Second

// groupPollInterval is how often changed consumer groups are compared with their backup.
const groupPollInterval = 5 * time.Second

// keepGroups is the number of backups kept, for concurrent readers and in case the latest is
// corrupt.
const keepGroups = 2

// groupBackup is the latest known backup of a topic's consumer groups.
type groupBackup struct {
	to      root.Location
	version uint64 // 0 if there is no backup and no group
	at      time.Time
	groups  []controlplane.NamedGroup // as they were then, by name
	changed bool                      // since the backup
}

// isCurrent reports whether a restore from the backup would put each group where a new one would.
func (p *groupBackup) isCurrent(groups []controlplane.NamedGroup) bool {
	return slices.EqualFunc(p.groups, groups, func(old, g controlplane.NamedGroup) bool {
		return old.Name == g.Name && isRestoredAlike(old.Group, g)
	})
}

func isRestoredAlike(old *group.Group, g controlplane.NamedGroup) bool {
	return old == g.Group || (old.Generation == g.Generation &&
		slices.EqualFunc(old.Offsets, g.Offsets, func(a, b group.Offset) bool {
			return a == b || clampOffset(g.Topic, a) == clampOffset(g.Topic, b)
		}) &&
		slices.EqualFunc(old.Positions, g.Positions, func(a, b group.Position) bool {
			return clampToSealed(g.Topic, a.Position) == clampToSealed(g.Topic, b.Position)
		}))
}

// clampToSealed maps all positions within a range's open segment to one, because no restore brings
// that segment back. They stay distinct from the sealed end: a group that has read past it must be
// notified of the loss.
func clampToSealed(t *metadata.Topic, p frontier.Position) frontier.Position {
	if r := t.Range(p.Range); r != nil {
		p.Offset = min(p.Offset, r.SealedEnd.Next()+1)
	}
	return p
}

// clampOffset is clampToSealed for a Kafka group.
func clampOffset(t *metadata.Topic, o group.Offset) group.Offset {
	if p := t.Partition(o.Partition); p != nil && o.Next > p.SealedEnd() {
		return group.Offset{Partition: o.Partition, Next: p.SealedEnd() + 1}
	}
	return o
}

// enqueueChangedGroups queues the topics whose consumer groups differ from their backup. It also
// checks the topics that were scanned, because a seal can outdate a backup, and so can a new policy
// or coordinator.
func (s *Service) enqueueChangedGroups(ctx context.Context, scanned watch.Changes) {
	u := &s.syncer
	if scanned.All {
		u.fullScans++
	}
	for _, uid := range scanned.Topics {
		u.groupChecks.Schedule(uid, workqueue.Again)
	}
	if since := time.Since(u.lastGroupPoll); since >= 0 && since < groupPollInterval {
		return
	}
	u.lastGroupPoll = time.Now()
	changes := u.groupChecks.Take(u.fullScans)
	s.forgetDeletedTopics(changes) // a backup can end after its topic was deleted
	for t := range workqueue.Topics(changes, s.topics, s.topics.All()) {
		if !s.topics.Leads(t.UID) {
			u.forgetTopic(t.UID)
			continue
		}
		if !u.markOutdated(t.UID, s.deps.ControlPlane.CachedGroupsOf(t.UID)) {
			continue
		}
		if p := s.topics.Policy(t); p.Tiering {
			s.syncs.add(ctx, t.UID, s.topics.Location(p.Bucket), s.supervise(s.runSync))
			u.groupChecks.Schedule(t.UID, workqueue.Again) // the backup may be postponed, or fail
		}
	}
}

// markOutdated records and reports whether a topic's consumer groups differ from their backup.
func (u *syncer) markOutdated(uid storage.TopicUID, groups []controlplane.NamedGroup) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	p := u.groups[uid]
	if p == nil {
		return len(groups) > 0
	}
	p.changed = !p.isCurrent(groups)
	return p.changed
}

// syncGroups backs up a topic's consumer groups to its policy's bucket, if they changed and a
// backup is due.
func (s *Service) syncGroups(ctx context.Context, t *metadata.Topic) error {
	p := s.topics.Policy(t)
	if !p.Tiering || s.buckets.ClaimLost(p.Bucket) {
		return nil
	}
	now := time.Now()
	to := s.topics.Location(p.Bucket)
	last := uint64(0)
	u := &s.syncer
	lock := locks.Acquire(&u.mu)
	defer lock.Release()
	if known := u.groups[t.UID]; known != nil && known.to == to {
		since := now.Sub(known.at)
		if since >= 0 && since < s.cfg.RewriteInterval && (!known.changed || since < groupBackupInterval) {
			lock.Release()
			return nil
		}
		last = known.version
	}
	lock.Release()
	version, groups, err := s.putGroups(ctx, to, t, last)
	defer u.groupChecks.Schedule(t.UID, workqueue.Again) // a check in the meantime saw the previous backup
	u.mu.Lock()
	defer u.mu.Unlock()
	// After a failure, the version in the bucket is unknown, and the next attempt looks it up.
	delete(u.groups, t.UID)
	if err == nil {
		u.groups[t.UID] = &groupBackup{to: to, version: version, at: now, groups: groups}
	}
	return err
}

// findGroupsDue returns when an unchanged backup of a topic's consumer groups is written again.
func (s *Service) findGroupsDue(uid storage.TopicUID) storage.Time {
	s.syncer.mu.Lock()
	defer s.syncer.mu.Unlock()
	known := s.syncer.groups[uid]
	if known == nil || known.version == 0 || !s.isRecent(known.at) {
		return storage.Never // the topic has no groups, or is no longer backed up
	}
	return storage.Time(known.at.Add(s.cfg.RewriteInterval).UnixNano())
}

// putGroups backs up a topic's consumer groups from a linearizable read. last is the version that
// this broker wrote before, or 0.
func (s *Service) putGroups(
	ctx context.Context, to root.Location, t *metadata.Topic, last uint64,
) (version uint64, groups []controlplane.NamedGroup, err error) {
	b, err := s.buckets.Get(ctx, to.URL)
	if err != nil {
		return 0, nil, err
	}
	read := func() (out []manifest.GroupPosition, err error) {
		groups, out, err = s.readGroupPositions(ctx, t)
		if err == nil && len(groups) > 0 && !b.ManifestRanges.HasRoles(groups[0].Topic) {
			err = s.updateManifest(ctx, b, t)
		}
		for i := range out { // a copy of the bucket can receive the manifest later
			out[i].Transactional = groups[0].Topic.Transactions.Has(topicconfig.Input)
		}
		return out, err
	}
	for range 3 { // the coordinator and a flush may write concurrently
		version, err = manifest.WriteGroups(ctx, b, s.buckets.Cluster, t.UID, last, read)
		last = 0 // a retry must look up the highest version
		if !errors.Is(err, storage.ErrConflict) {
			break
		}
	}
	if err != nil {
		return 0, nil, fmt.Errorf("back up consumer groups: %w", err)
	}
	s.deleteOldGroupBackup(ctx, b, t.UID, version)
	return version, groups, nil
}

// deleteOldGroupBackup deletes the backup keepGroups versions back. The sweep removes any
// leftovers.
func (s *Service) deleteOldGroupBackup(ctx context.Context, b *buckets.Bucket, topic storage.TopicUID, version uint64) {
	if version <= keepGroups || s.topics.ClockFault() != "" {
		return
	}
	old := manifest.Ref{Cluster: s.buckets.Cluster, Topic: topic, Version: version - keepGroups, Groups: true}
	if err := errors.Join(b.Delete(ctx, []string{old.Key()})...); err != nil {
		s.log.DebugContext(ctx, "failed to delete an old consumer group backup", "object", old.Key(), "error", err)
	}
}

// readGroups returns the current consumer groups of an active or draining topic.
func (s *Service) readGroups(ctx context.Context, t *metadata.Topic) ([]controlplane.NamedGroup, error) {
	if groups, isDraining := s.deps.ControlPlane.CachedDrainingGroups(t.UID); isDraining {
		return groups, nil
	}
	groups, _, err := s.deps.ControlPlane.ReadGroups(ctx, t.Name, "", "", math.MaxInt)
	if err != nil {
		return nil, buckets.ClusterError{Err: err}
	}
	// The read has updated the cache. If another topic has the name, its groups must not replace
	// the backup, even if there are none.
	if _, err := s.topics.CachedActiveTopic(t.UID); err != nil {
		return nil, fmt.Errorf("topic %s: %w", t.Name, err)
	}
	return groups, nil
}

// readGroupPositions reads a topic's consumer groups and converts them to manifest form.
func (s *Service) readGroupPositions(
	ctx context.Context, t *metadata.Topic,
) (groups []controlplane.NamedGroup, out []manifest.GroupPosition, err error) {
	groups, err = s.readGroups(ctx, t)
	if err != nil {
		return nil, nil, err
	}
	for _, g := range groups {
		at := PositionOf(t.UID, g.Name, g.Group)
		if g.IsKafka() { // tells a restore that its consumers have joined
			at.Generation = uint64(s.deps.ControlPlane.CachedKafkaGroup(g.Name).Generation)
		}
		out = append(out, at)
	}
	return groups, out, nil
}

// PositionOf converts a group's committed position to its manifest form.
func PositionOf(topic storage.TopicUID, name string, g *group.Group) manifest.GroupPosition {
	f := group.SelectPositions(g, func(*group.Position) bool { return true })
	f.Topic = topic
	at := manifest.Group{Name: name, Generation: g.Generation, Frontier: f}
	return manifest.GroupPosition{Group: at, Committed: g.Committed, Offsets: g.Offsets}
}
