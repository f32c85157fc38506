package groups

import (
	"context"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
)

const (
	tickInterval  = 100 * time.Millisecond
	adoptInterval = 2 * time.Second
	// A group without members and offsets is deleted after one to two sweepIntervals.
	sweepInterval = 10 * time.Minute
)

// Run expires the sessions and the unused groups that this broker coordinates, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "kafka-group-loading", s.adoptLoop)
	loops.Start(ctx, "kafka-group-expiry", s.sweepLoop)
	loops.Start(ctx, "kafka-group-sessions", s.sessionLoop)
	loops.Wait()
}

func (s *Service) adoptLoop(ctx context.Context) {
	changes := workqueue.NewQueue(s.deps.ControlPlane.WatchKafkaGroups(), 0)
	defer changes.Close()
	var occupied []string
	for pause.For(ctx, adoptInterval) == nil {
		if changes.Take(nil).All {
			occupied = s.listOccupied()
		}
		s.adoptGroups(ctx, occupied)
	}
}

func (s *Service) sweepLoop(ctx context.Context) {
	for unused := map[uint64]bool{}; pause.For(ctx, sweepInterval) == nil; {
		unused = s.sweep(ctx, unused)
	}
}

func (s *Service) sessionLoop(ctx context.Context) {
	var running jobs.Group
	defer running.Wait()
	for pause.For(ctx, tickInterval) == nil {
		for _, found := range s.slots.Range {
			held := found.(*slot)
			select {
			case held.turn <- struct{}{}:
				s.tick(ctx, held, &running)
			default: // the heartbeats that wait for their turn go first
			}
		}
	}
}

// tick applies a group's timeouts, and ends the turn.
func (s *Service) tick(ctx context.Context, held *slot, running *jobs.Group) {
	isUsable, needsStore := false, false
	// After a panic, the group is unloaded, because its state can be half changed.
	jobs.Guard(ctx, func() {
		if !s.isCurrent(held) {
			return
		}
		if expired := held.group.Tick(s.now()); len(expired) > 0 {
			s.deps.Logger.InfoContext(ctx, "Kafka group members removed after their session or rebalance timeout",
				"group", held.name, "members", len(expired), "first", expired[0])
		}
		needsStore = held.group.NeedsStore()
		isUsable = true
	})
	finish := func() {
		keep := false
		defer func() { s.endTurn(held, keep) }()
		keep = isUsable && s.flush(ctx, held) == nil
	}
	if needsStore {
		running.Go(ctx, finish)
	} else {
		jobs.Guard(ctx, finish)
	}
}

// listOccupied returns the names of the groups with members, whichever broker coordinates them.
func (s *Service) listOccupied() (names []string) {
	for name, record := range s.deps.ControlPlane.CachedKafkaGroups {
		if record.CountMembers() > 0 {
			names = append(names, name)
		}
	}
	return names
}

// adoptGroups loads the groups of a former coordinator, so that their sessions expire even if no
// member returns. Nothing announces that locate has another result, so it checks all of names.
func (s *Service) adoptGroups(ctx context.Context, names []string) {
	for _, name := range names {
		if _, loaded := s.slots.Load(name); !loaded && s.locate(name) == s.self {
			jobs.Try(ctx, jobs.Subject{Name: name}, func() {
				_, _, _ = s.inspect(ctx, name) // retried next time
			})
		}
	}
}

// sweep returns the stamps of the groups without members and offsets, and deletes those that the
// previous sweep has found too.
func (s *Service) sweep(ctx context.Context, before map[uint64]bool) map[uint64]bool {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return before
	}
	unused, anyTopic := map[uint64]bool{}, maps.Collect(all.KafkaGroupTopics)
	for name, record := range all.KafkaGroups {
		if record.CountMembers() > 0 || anyTopic[name] != "" {
			continue
		}
		unused[record.Stamp] = true
		if before[record.Stamp] {
			jobs.Try(ctx, jobs.Subject{Name: name}, func() {
				_ = s.deleteRecord(ctx, name) // retried next time
			})
		}
	}
	return unused
}
