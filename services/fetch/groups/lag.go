package groups

import (
	"context"
	"hash/maphash"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
)

const (
	// Lag is measured every lagInterval, or after lagIdleFactor times the last round's duration if
	// that is longer.
	lagInterval   = 10 * time.Second
	lagIdleFactor = 10
	// lagIdleTimeout is how long measuring continues after the last call to Lags.
	lagIdleTimeout = 5 * time.Minute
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

// lagCache holds lags that are measured in the background, because that needs calls to other
// brokers.
type lagCache struct {
	lastRequested atomic.Int64 // in Unix nanoseconds
	latest        atomic.Pointer[[]Lag]
	wake          chan struct{} // signaled on a cache miss
}

// lagInputs identifies everything that a group's backlog depends on.
type lagInputs struct {
	topic *metadata.Topic // immutable, like group
	group *group.Group
	stamp uint64 // of a Kafka group's membership
	ends  uint64 // see hashEnds
}

// Lags returns recently measured lags for the groups that this broker coordinates. The first call
// after an idle period returns nil. Groups with an unavailable range are omitted.
func (s *Service) Lags() []Lag {
	s.lags.lastRequested.Store(s.deps.Now().UnixNano())
	if now := s.lags.latest.Load(); now != nil {
		return *now
	}
	select {
	case s.lags.wake <- struct{}{}:
	default:
	}
	return nil
}

// RunLagLoop measures lags periodically while Lags is being called, until ctx is done.
func (s *Service) RunLagLoop(ctx context.Context) {
	seen := map[metadata.GroupID]*lagReport{}
	due := time.NewTimer(lagInterval)
	defer due.Stop()
	for {
		select {
		case <-due.C:
		case <-s.lags.wake:
		case <-ctx.Done():
			return
		}
		began := s.deps.Now()
		if began.Sub(time.Unix(0, s.lags.lastRequested.Load())) > lagIdleTimeout {
			if s.lags.latest.Swap(nil) != nil {
				for _, lag := range seen {
					lag.inputs = lagInputs{} // or old versions of the metadata would stay in memory
				}
			}
			due.Reset(lagInterval)
			continue
		}
		seen = s.measureAllLags(ctx, seen)
		due.Reset(max(lagInterval, lagIdleFactor*s.deps.Now().Sub(began)))
	}
}

// measureAllLags measures each group whose inputs have changed. It reads the oldest record only if
// that may have changed, because it may be in a bucket.
func (s *Service) measureAllLags(
	ctx context.Context, before map[metadata.GroupID]*lagReport,
) map[metadata.GroupID]*lagReport {
	var all []controlplane.NamedGroup
	for _, v := range s.deps.Records.Vnodes() {
		if s.deps.Records.Leader(v) {
			s.deps.Records.CachedGroups(v, func(g controlplane.NamedGroup) bool {
				all = append(all, g)
				return true
			})
		}
	}
	for _, g := range s.listUncommitted() {
		if v, ok := s.deps.Records.VnodeOfTopic(g.Topic.UID); ok && s.deps.Records.Leader(v) {
			all = append(all, g)
		}
	}
	ends := s.deps.Fetch.ReadEnds(ctx, listTopics(all)...)
	seen, out := make(map[metadata.GroupID]*lagReport, len(all)), make([]Lag, 0, len(all))
	add := func(g controlplane.NamedGroup, lag *lagReport) {
		if id := (metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}); seen[id] == nil {
			seen[id] = lag // a deletion can put a group in both lists
			out = append(out, Lag{g.Topic.Name, g.Name, lag.total.Records, s.computeAge(lag.oldest), lag.total.Expired})
		}
	}
	var changed []controlplane.NamedGroup
	var inputs []lagInputs
	hashes := s.hashEnds(ends)
	for _, g := range all {
		in := lagInputs{topic: g.Topic, group: g.Group, ends: hashes[g.Topic.UID]}
		if g.IsKafka() {
			in.stamp = s.deps.Records.CachedKafkaGroup(g.Name).Stamp
		}
		lag := before[metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}]
		if lag != nil && lag.inputs == in && (lag.total.Records == 0 || !lag.oldest.IsZero()) {
			add(g, lag)
		} else {
			changed, inputs = append(changed, g), append(inputs, in)
		}
	}
	for i, shown := range s.present(changed) {
		g := changed[i]
		id := metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}
		lag := measureGroup(g.Topic, shown, ends)
		if lag.total.Incomplete {
			continue
		}
		if _, err := s.measureAge(ctx, g.Topic, lag, before[id]); err == nil {
			add(g, &lagReport{at: lag.at, total: lag.total, oldest: lag.oldest, inputs: inputs[i]})
		}
	}
	if ctx.Err() == nil {
		s.lags.latest.Store(&out)
	}
	return seen
}

// hashEnds returns a hash of each topic's ends. It also changes if an end becomes unavailable.
func (s *Service) hashEnds(ends wire.Ends) map[storage.TopicUID]uint64 {
	type segmentEnd struct {
		id  storage.SegmentID
		end storage.End
	}
	hashes := map[storage.TopicUID]uint64{}
	for id, end := range ends {
		if end.Err == nil {
			hashes[id.Range.Topic] += maphash.Comparable(s.progress.seed, segmentEnd{id, end.Committed})
		}
	}
	return hashes
}

// listTopics returns the topics of groups, without repeating one.
func listTopics(groups []controlplane.NamedGroup) (topics []*metadata.Topic) {
	listed := map[*metadata.Topic]bool{}
	for _, g := range groups {
		if !listed[g.Topic] {
			listed[g.Topic], topics = true, append(topics, g.Topic)
		}
	}
	return topics
}
