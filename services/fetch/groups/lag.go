package groups

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

const (
	// countEvery is how often lags are counted, and countShare the part of the time that this may take where there are many groups.
	countEvery = 10 * time.Second
	countShare = 10
	// countFor is for how long they are counted after somebody has looked at them.
	countFor = 5 * time.Minute
)

// Lag is how far a group is behind.
type Lag struct {
	Topic, Group string
	Records      uint64
	// Oldest is for how long the first record is there that the group has not worked off.
	Oldest time.Duration
	// Expired counts the records that retention deleted before the group committed them.
	Expired uint64
}

// lags are counted apart from who asks for them: that takes calls to other brokers.
type lags struct {
	asked atomic.Int64 // when somebody looked last
	now   atomic.Pointer[[]Lag]
	wake  chan struct{} // has a token when somebody has found nothing
}

// Lags are those of the groups whose vnode this broker leads, as counted some seconds ago. Where nobody has asked for a while there are none at first. A group with a range
// that does not answer is left out.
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

// Count counts lags until ctx ends, while somebody looks at them.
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

// count looks at each group once. It reads a record only for a group that has moved, or has begun to be behind: it may lie in a bucket.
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
