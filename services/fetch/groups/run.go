package groups

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
)

const (
	lookEvery = 200 * time.Millisecond
	// moment is what a session is longer for who watches than for who is watched: their clocks do not run alike.
	moment = 300 * time.Millisecond
)

// Run evicts silent members of the groups whose vnode this broker leads, and gives out what splits and merges have changed, until ctx ends.
func (s *Service) Run(ctx context.Context) {
	var seen sights
	began := time.Now()
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	sample := time.NewTicker(sampleEvery)
	defer sample.Stop()
	for {
		select {
		case <-sample.C:
			s.sampleProgress()
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		for _, c := range s.due(&seen, storage.Time(time.Since(began))) {
			_, err := s.deps.Records.ChangeGroup(ctx, c)
			switch {
			case err == nil && c.Kind == group.Evict:
				s.deps.Logger.InfoContext(ctx, "a member of a consumer group was silent for its session", "topic", c.TopicName, "group", c.Group, "member", c.Member)
			case err == nil, errors.Is(err, storage.ErrConflict), errors.Is(err, group.ErrNoMember), errors.Is(err, group.ErrNoGroup), ctx.Err() != nil:
			default:
				s.deps.Logger.WarnContext(ctx, "a consumer group could not be changed", "topic", c.TopicName, "group", c.Group, "error", err)
			}
		}
	}
}

// sights are what Run has seen of the groups.
type sights struct {
	silence  group.SessionTracker
	arranged map[*group.Group]*metadata.Topic // records that fit this state of their topic: neither ever changes
}

// due are the changes that the groups of this broker's vnodes need.
func (s *Service) due(seen *sights, now storage.Time) (out []metadata.GroupChange) {
	of, arranged := make(map[*group.Group]controlplane.NamedGroup, len(seen.arranged)), make(map[*group.Group]*metadata.Topic, len(seen.arranged))
	add := func(g controlplane.NamedGroup, c group.Change) {
		out = append(out, metadata.GroupChange{TopicName: g.Topic.Name, Topic: g.Topic.UID, Group: g.Name, Change: c})
	}
	silent, who := seen.silence.FindExpired(func(yield func(*group.Group) bool) {
		for _, v := range s.deps.Records.Vnodes() {
			if !s.deps.Records.Leader(v) {
				continue
			}
			s.deps.Records.CachedGroups(v, func(g controlplane.NamedGroup) bool {
				if len(g.Members) == 0 {
					return true
				}
				if seen.arranged[g.Group] != g.Topic && group.HasFinishedRange(g.Group, metadata.Lineage{Topic: g.Topic}) {
					add(g, group.Change{Kind: group.Arrange})
				} else {
					arranged[g.Group] = g.Topic
				}
				of[g.Group] = g
				return yield(g.Group)
			})
		}
	}, now, storage.Time(moment))
	seen.arranged = arranged
	for i, c := range silent {
		add(of[who[i]], c)
	}
	return out
}
