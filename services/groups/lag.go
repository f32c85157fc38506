package groups

import (
	"context"
	"hash/maphash"
	"slices"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	// Lag is measured every lagInterval, or after lagIdleFactor times the last round's duration if
	// that is longer, up to maxLagInterval.
	lagInterval    = 10 * time.Second
	lagIdleFactor  = 10
	maxLagInterval = 30 * time.Second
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
	Members int
	// StuckRange is the range that has most of an old lag, or nil. It is read-only.
	StuckRange *v1.RangeNumber
}

// lagCache holds lags that are measured in the background, because that needs calls to other
// brokers.
type lagCache struct {
	lastRequested atomic.Int64 // in Unix nanoseconds
	latest        atomic.Pointer[[]Lag]
	wake          chan struct{} // signaled on a cache miss
	ends          wire.Ends     // the last known ones; only the loop uses them
}

// lagInputs identifies everything that a group's backlog depends on.
type lagInputs struct {
	topic *metadata.Topic // immutable, like group
	group *group.Group
	stamp uint64 // of a Kafka group's membership
	ends  uint64 // see hashEnds
}

// Lags returns recently measured lags for the groups that this broker coordinates. The first call
// after an idle period returns nil. An unavailable range counts up to its last known end. The most
// active groups come first, because only a limited number get their own metrics.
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
	defer s.lags.latest.Store(nil) // or a recurring panic would freeze the metrics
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
		due.Reset(min(max(lagInterval, lagIdleFactor*s.deps.Now().Sub(began)), maxLagInterval))
	}
}

// groupLag is a group and its backlog.
type groupLag struct {
	controlplane.NamedGroup
	report *lagReport
}

// measureAllLags measures each group whose inputs have changed, and publishes the lags of all.
func (s *Service) measureAllLags(
	ctx context.Context, before map[metadata.GroupID]*lagReport,
) map[metadata.GroupID]*lagReport {
	all := s.countLags(ctx, s.listCoordinated(), before)
	seen := make(map[metadata.GroupID]*lagReport, len(all))
	var undated []groupLag
	for _, g := range all {
		seen[metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}] = g.report
		if g.report.needsRead() {
			undated = append(undated, g)
		}
	}
	// The counts must not wait for a slow replica. The first round has no recent ages to go with
	// them.
	if len(undated) > 0 && s.lags.latest.Load() != nil {
		s.publishLags(ctx, all)
	}
	s.readAges(ctx, undated)
	s.publishLags(ctx, all)
	return seen
}

func (s *Service) publishLags(ctx context.Context, all []groupLag) {
	out := make([]Lag, len(all))
	for i, g := range all {
		total := g.report.total
		out[i] = Lag{
			Topic: g.Topic.Name, Group: g.Name, Records: total.Records, Expired: total.Expired,
			Oldest: s.computeAge(g.report.chooseOldest()), Members: s.countMembers(g.NamedGroup),
		}
		out[i].StuckRange = g.report.findStuck(out[i].Oldest, out[i].Members)
	}
	if ctx.Err() == nil {
		s.lags.latest.Store(&out)
	}
}

func (s *Service) countMembers(g controlplane.NamedGroup) int {
	if g.IsKafka() {
		return s.deps.Records.CachedKafkaGroup(g.Name).CountMembers()
	}
	return len(g.Members)
}

// listCoordinated returns the groups of the topics that this broker coordinates, by activity.
func (s *Service) listCoordinated() []controlplane.NamedGroup {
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
	// Coarse classes keep the order stable, so that groups do not gain and lose their series.
	var joined, lastHour, lastDay, idle []controlplane.NamedGroup
	listed, now := make(map[metadata.GroupID]bool, len(all)), s.deps.Now()
	for _, g := range all {
		id := metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}
		sinceCommit := now.Sub(time.Unix(0, int64(g.Committed)))
		switch {
		case listed[id]: // a deletion can put a group in both lists
		case s.countMembers(g) > 0:
			joined = append(joined, g)
		case sinceCommit < time.Hour:
			lastHour = append(lastHour, g)
		case sinceCommit < 24*time.Hour:
			lastDay = append(lastDay, g)
		default:
			idle = append(idle, g)
		}
		listed[id] = true
	}
	return slices.Concat(joined, lastHour, lastDay, idle)
}

// countLags counts the backlogs of groups, in their order, without reading a record. It omits those
// whose offsets have no meaning, or whose measurement has panicked.
func (s *Service) countLags(
	ctx context.Context, groups []controlplane.NamedGroup, before map[metadata.GroupID]*lagReport,
) []groupLag {
	ends := s.deps.Fetch.ReadEnds(ctx, listTopics(groups)...)
	hashes := s.hashEnds(ends)
	unavailable := s.lags.updateEnds(ends)
	all := make([]groupLag, len(groups))
	var changed []controlplane.NamedGroup
	var slots []*groupLag
	var inputs []lagInputs
	for i, g := range groups {
		in := lagInputs{topic: g.Topic, group: g.Group, ends: hashes[g.Topic.UID]}
		if g.IsKafka() {
			in.stamp = s.deps.Records.CachedKafkaGroup(g.Name).Stamp
		}
		earlier := before[metadata.GroupID{Topic: g.Topic.UID, Name: g.Name}]
		all[i] = groupLag{g, earlier}
		if earlier == nil || earlier.inputs != in {
			changed = append(changed, g)
			slots = append(slots, &all[i])
			inputs = append(inputs, in)
		}
	}
	for i, shown := range s.present(changed) {
		g := slots[i]
		measured := jobs.Try(ctx, jobs.Topic(g.Topic.UID), func() {
			lag := measureGroup(g.Topic, shown, s.lags.ends)
			// A read that is bound to fail would hide the age of the other ranges.
			lag.at.Positions = slices.DeleteFunc(slices.Clone(lag.at.Positions), func(p frontier.Position) bool {
				return unavailable[p.Range] && lag.ranges[p.Range].Records == 0
			})
			if slices.ContainsFunc(g.Topic.Owners(), func(r *metadata.Range) bool { return unavailable[r.ID] }) {
				lag.crowded = nil // an unavailable range can have any share of the lag
			}
			lag.inputs, lag.ranges = inputs[i], nil
			lag.estimateAge(g.report, s.deps.Now())
			g.report = lag
		})
		if !measured {
			g.report = &lagReport{total: fetch.Backlog{Incomplete: true}}
		}
	}
	return slices.DeleteFunc(all, func(g groupLag) bool { return g.report.total.Incomplete })
}

// updateEnds replaces the known ends. An unavailable segment keeps its end, or counts as empty.
func (c *lagCache) updateEnds(ends wire.Ends) (unavailable map[storage.RangeID]bool) {
	known, unavailable := make(wire.Ends, len(ends)), map[storage.RangeID]bool{}
	for id, end := range ends {
		if end.Err != nil {
			end, unavailable[id.Range] = c.ends[id], true
		}
		known[id] = end
	}
	c.ends = known
	return unavailable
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
