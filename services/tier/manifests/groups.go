package manifests

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/tiering/manifest"
)

// groupsEvery is the minimum time between backups of a topic's consumer groups. Each backup costs a request per consumed topic.
const groupsEvery = 30 * time.Second

// groupsLook is how often consumer groups are checked for changes.
const groupsLook = 5 * time.Second

// keepGroups is the number of backups kept, for concurrent readers and in case the latest is corrupt.
const keepGroups = 2

// places is the latest known backup of a topic's consumer groups.
type places struct {
	to      root.Place
	version uint64 // 0 if there is no backup and no group
	at      time.Time
	groups  []controlplane.NamedGroup // as they were then, by name
	changed bool                      // since the backup
}

// tells reports whether the backup has g's current position.
func (p *places) tells(g controlplane.NamedGroup) bool {
	i, there := slices.BinarySearchFunc(p.groups, g.Name, func(old controlplane.NamedGroup, name string) int { return strings.Compare(old.Name, name) })
	if !there {
		return false
	}
	old := p.groups[i].Group
	return old == g.Group || old.Generation == g.Generation && old.Committed == g.Committed &&
		slices.EqualFunc(old.Positions, g.Positions, func(a, b group.Position) bool { return a.Position == b.Position })
}

// lookAtGroups queues the topics whose consumer groups differ from their backup.
func (s *Service) lookAtGroups(ctx context.Context, running *sync.WaitGroup) {
	u := &s.settler
	if since := time.Since(u.looked); since >= 0 && since < groupsLook {
		return
	}
	u.looked = time.Now()
	count, due := map[storage.TopicUID]int{}, map[storage.TopicUID]bool{}
	u.mu.Lock()
	for _, vnode := range s.topics.Vnodes() {
		if !s.topics.Leader(vnode) {
			continue
		}
		s.deps.ControlPlane.CachedGroups(vnode, func(g controlplane.NamedGroup) bool {
			uid := g.Topic.UID
			count[uid]++
			if p := u.groups[uid]; p == nil || !p.tells(g) {
				due[uid] = true
			}
			return true
		})
	}
	for uid, p := range u.groups {
		if len(p.groups) != count[uid] { // some were deleted
			due[uid] = true
		}
		p.changed = due[uid]
	}
	u.mu.Unlock()
	for uid := range due {
		t := s.topics.Active(uid)
		if t == nil {
			s.settler.forget(uid)
		} else if p := s.topics.Policy(t); p.Tiering {
			s.settleSoon(ctx, uid, s.topics.Place(p.Bucket), running)
		}
	}
}

// settleGroups backs up a topic's consumer groups to its policy's bucket, if they changed and a backup is due.
func (s *Service) settleGroups(ctx context.Context, t *metadata.Topic) error {
	p := s.topics.Policy(t)
	if !p.Tiering || s.buckets.Lost(p.Bucket) {
		return nil
	}
	now, to, last := time.Now(), s.topics.Place(p.Bucket), uint64(0)
	u := &s.settler
	u.mu.Lock()
	if known := u.groups[t.UID]; known != nil && known.to == to {
		since := now.Sub(known.at)
		if since >= 0 && since < s.cfg.Again && (!known.changed || since < groupsEvery) {
			u.mu.Unlock()
			return nil
		}
		last = known.version
	}
	u.mu.Unlock()
	version, groups, err := s.putGroups(ctx, to, t, last)
	u.mu.Lock()
	defer u.mu.Unlock()
	if delete(u.groups, t.UID); err == nil {
		u.groups[t.UID] = &places{to: to, version: version, at: now, groups: groups}
	}
	return err
}

// putGroups backs up a topic's consumer groups from a linearizable read. last is the version that this broker wrote before, or 0.
func (s *Service) putGroups(ctx context.Context, to root.Place, t *metadata.Topic, last uint64) (version uint64, groups []controlplane.NamedGroup, err error) {
	b, err := s.buckets.Get(ctx, to.URL)
	if err != nil {
		return 0, nil, err
	}
	read := func() (out []manifest.GroupPlace, err error) {
		groups, out, err = s.places(ctx, t)
		return out, err
	}
	for range 3 { // the coordinator and a flush may write concurrently
		version, err = manifest.WriteGroups(ctx, b, s.buckets.Cluster, t.UID, last, read)
		if last = 0; !errors.Is(err, storage.ErrConflict) {
			break
		}
	}
	if err != nil {
		return 0, nil, fmt.Errorf("back up consumer groups: %w", err)
	}
	s.dropGroups(ctx, b, t.UID, version)
	return version, groups, nil
}

// dropGroups deletes the backup keepGroups versions back. The sweep removes any leftovers.
func (s *Service) dropGroups(ctx context.Context, b *buckets.Bucket, topic storage.TopicUID, version uint64) {
	if version <= keepGroups || s.topics.Clock() != "" {
		return
	}
	old := manifest.Ref{Cluster: s.buckets.Cluster, Topic: topic, Version: version - keepGroups, Groups: true}
	if err := errors.Join(b.Delete(ctx, []string{old.Key()})...); err != nil {
		s.log.DebugContext(ctx, "failed to delete an old consumer group backup", "object", old.Key(), "error", err)
	}
}

// places reads a topic's consumer groups and converts them to manifest form.
func (s *Service) places(ctx context.Context, t *metadata.Topic) (groups []controlplane.NamedGroup, out []manifest.GroupPlace, err error) {
	groups, _, err = s.deps.ControlPlane.ReadGroups(ctx, t.Name, "", "", math.MaxInt)
	if err != nil {
		return nil, nil, err
	}
	for _, g := range groups {
		if g.Topic.UID != t.UID {
			return nil, nil, fmt.Errorf("topic %s was deleted and recreated: %w", t.Name, storage.ErrTopicNotFound)
		}
		out = append(out, PlaceOf(g.Name, g.Group))
	}
	if level := s.topics.CachedState().Level; level < manifest.LevelChunks && manifest.NeedsChunks(out) {
		tooLow := &controlplane.LevelError{Needs: manifest.LevelChunks, Cluster: level}
		return nil, nil, fmt.Errorf("back up %d consumer groups of topic %s: %w", len(out), t.Name, tooLow)
	}
	return groups, out, nil
}

// PlaceOf converts a group's committed position to its manifest form.
func PlaceOf(name string, g *group.Group) manifest.GroupPlace {
	f := group.SelectPositions(g, func(*group.Position) bool { return true })
	at := manifest.Group{Name: name, Generation: g.Generation, Frontier: f}
	return manifest.GroupPlace{Group: at, Committed: g.Committed}
}
