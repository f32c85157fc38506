package groups

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

const (
	// Lag is measured every lagInterval, or after lagIdleFactor times the last round's duration if that is longer.
	countEvery = 10 * time.Second
	countShare = 10
	// countFor is how long measuring continues after the last call to Lags.
	countFor = 5 * time.Minute
)

// Lag is how far a group is behind.
type Lag struct {
	Topic, Group string
	Records      uint64
	// Oldest is the age of the oldest uncommitted record.
	Oldest time.Duration
	// Expired counts the records that retention deleted before the group committed them.
	Expired uint64
}

// lags holds lags that are measured in the background, because that needs calls to other brokers.
type lags struct {
	asked atomic.Int64 // in Unix nanoseconds
	now   atomic.Pointer[[]Lag]
	wake  chan struct{} // signaled on a cache miss
}

// Lags returns recently measured lags for the groups that this broker coordinates. The first call after an idle period returns none. Groups with an unavailable range are omitted.
func (s *Service) Lags() []Lag {
	s.lags.asked.Store(s.deps.Now().UnixNano())
	if now := s.lags.now.Load(); now != nil {
		return *now
	}
	select {
	case s.lags.wake <- struct{}{}:
	default:
	}
	return nil
}

// Count measures lags periodically while Lags is being called, until ctx is done.
func (s *Service) Count(ctx context.Context) {
	seen := map[metadata.GroupID]*lagReport{}
	due := time.NewTimer(countEvery)
	defer due.Stop()
	for {
		select {
		case <-due.C:
		case <-s.lags.wake:
		case <-ctx.Done():
			return
		}
		began := s.deps.Now()
		if began.Sub(time.Unix(0, s.lags.asked.Load())) > countFor {
			s.lags.now.Store(nil)
			due.Reset(countEvery)
			continue
		}
		seen = s.count(ctx, seen)
		due.Reset(max(countEvery, countShare*s.deps.Now().Sub(began)))
	}
}

// count measures each group once. It reads the oldest record only if that may have changed, because it may be in a bucket.
func (s *Service) count(ctx context.Context, before map[metadata.GroupID]*lagReport) map[metadata.GroupID]*lagReport {
	var all []controlplane.NamedGroup
	for _, v := range s.deps.Records.Vnodes() {
		if s.deps.Records.Leader(v) {
			s.deps.Records.CachedGroups(v, func(g controlplane.NamedGroup) bool {
				all = append(all, g)
				return true
			})
		}
	}
	seen, out := make(map[metadata.GroupID]*lagReport, len(all)), make([]Lag, 0, len(all))
	for _, g := range all {
		id := metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}
		lag := s.measureLag(ctx, g.Topic, whole(g.Topic, g.Group))
		if lag.total.Incomplete {
			continue
		}
		age, err := s.measureAge(ctx, g.Topic, lag, before[id])
		if err != nil {
			continue
		}
		seen[id] = &lagReport{at: lag.at, total: lag.total, oldest: lag.oldest}
		out = append(out, Lag{g.Topic.Name, g.Name, lag.total.Records, age, lag.total.Expired})
	}
	if ctx.Err() == nil {
		s.lags.now.Store(&out)
	}
	return seen
}
