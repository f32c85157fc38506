package groups

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	sessionCheckInterval = 200 * time.Millisecond
	// clockDriftMargin extends the session on the coordinator's side, because clocks run at
	// different rates.
	clockDriftMargin = 300 * time.Millisecond
)

// Run expires sessions and rebalances after splits and merges, for the groups that this broker
// coordinates, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "group-sessions", s.sessionLoop)
	loops.Start(ctx, "group-progress", s.sampleLoop) // a large sample must not delay evictions
	loops.Wait()
}

func (s *Service) sampleLoop(ctx context.Context) {
	changes := newSampler(s.deps.Records)
	defer changes.close()
	for pause.For(ctx, sampleEvery) == nil {
		s.sampleProgress(ctx, changes)
		s.lastPolls.expire()
	}
}

func (s *Service) sessionLoop(ctx context.Context) {
	seen := coordinatorState{groups: newOccupancy(s.deps.Records)}
	defer seen.groups.queue.Close()
	began := time.Now()
	tick := time.NewTicker(sessionCheckInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		for _, c := range s.dueChanges(ctx, &seen, storage.Time(time.Since(began))) {
			var err error
			if !jobs.Try(ctx, jobs.Topic(c.Topic), func() { _, err = s.deps.Records.ChangeGroup(ctx, c) }) {
				continue
			}
			switch {
			case err == nil && c.Kind == group.Evict:
				s.deps.Logger.InfoContext(ctx, "consumer group member removed after its session timed out",
					"topic", c.TopicName, "group", c.Group, "member", c.Member)
			case err == nil, errors.Is(err, storage.ErrConflict), errors.Is(err, group.ErrNoMember),
				errors.Is(err, group.ErrNoGroup), ctx.Err() != nil:
			default:
				s.deps.Logger.WarnContext(ctx, "a consumer group could not be changed",
					"topic", c.TopicName, "group", c.Group, "error", err)
			}
		}
	}
}

// coordinatorState is what Run remembers between checks.
type coordinatorState struct {
	groups   *occupancy
	sessions group.SessionTracker
	arranged map[*group.Group]*metadata.Topic // immutable group and topic versions known to need no rebalance
}

// dueChanges returns the evictions and rebalances that this broker's groups need.
func (s *Service) dueChanges(
	ctx context.Context, seen *coordinatorState, now storage.Time,
) (out []metadata.GroupChange) {
	of := make(map[*group.Group]controlplane.NamedGroup, len(seen.arranged))
	arranged := make(map[*group.Group]*metadata.Topic, len(seen.arranged))
	add := func(g controlplane.NamedGroup, c group.Change) {
		out = append(out, metadata.GroupChange{TopicName: g.Topic.Name, Topic: g.Topic.UID, Group: g.Name, Change: c})
	}
	evictions, affected := seen.sessions.FindExpired(func(yield func(*group.Group) bool) {
		for _, g := range seen.groups.listLed() {
			jobs.Try(ctx, jobs.Topic(g.Topic.UID), func() {
				if seen.arranged[g.Group] != g.Topic &&
					group.HasFinishedRange(g.Group, metadata.Lineage{Topic: g.Topic}) {
					add(g, group.Change{Kind: group.Rebalance})
				} else {
					arranged[g.Group] = g.Topic
				}
			})
			of[g.Group] = g
			if !yield(g.Group) {
				return
			}
		}
	}, now, storage.Time(clockDriftMargin))
	seen.arranged = arranged
	for i, c := range evictions {
		add(of[affected[i]], c)
	}
	return out
}
