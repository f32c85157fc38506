// Package autoresize splits and merges the ranges of the topics that this broker coordinates, as
// package demand decides.
//
// It watches the topics that are being written, that may soon split, or that have automatically
// split ranges. Other topics cost nothing. What it has seen is only in memory. Run owns all
// goroutines.
package autoresize

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	// scanInterval is how often all topics are checked for automatically split ranges. That finds
	// the idle topics of a shard whose leadership has moved here.
	scanInterval = time.Minute
	// measureTimeout bounds the wait for the primaries of the ranges whose backlogs are counted.
	measureTimeout = 2 * time.Second
)

// Config of a Service.
type Config struct {
	Self storage.BrokerID
	// SplitAfter is the setting split_after.
	SplitAfter time.Duration
}

// ControlPlane reads the metadata.
type ControlPlane interface {
	CachedState() *root.State
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	CachedTopics(vnode uint32) []*metadata.Topic
	CachedGroupsOf(storage.TopicUID) []controlplane.NamedGroup
	Vnodes() []uint32
	Leader(vnode uint32) bool
	CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool)
}

// Rates is rates.Service.
type Rates interface {
	Snapshot() *traffic.Snapshot
	Updated() <-chan struct{}
	SetSampled([]storage.RangeID)
}

// Deps are the collaborators of a Service.
type Deps struct {
	ControlPlane ControlPlane
	Rates        Rates
	// CountBacklogs is groups.Service.CountBacklogs.
	CountBacklogs func(context.Context, []controlplane.NamedGroup) []map[storage.RangeID]uint64
	// Replace is coordinator.Coordinator.ReplaceAutomatically.
	Replace func(context.Context, demand.Decision, ...storage.RangeID) ([]storage.RangeID, error)
	Logger  *slog.Logger
}

// Service runs the automatic splits and merges.
type Service struct {
	cfg  Config
	deps Deps
}

// New returns a service. It does no I/O.
func New(cfg Config, deps Deps) *Service { return &Service{cfg: cfg, deps: deps} }

// watched is the state of a topic that is watched.
type watched struct {
	history     demand.History
	awaitsSplit bool // after the last decision
	isChanging  atomic.Bool
}

// visit is one topic in one round.
type visit struct {
	*watched
	topic  *metadata.Topic
	groups []controlplane.NamedGroup // as in state.Groups
	state  demand.Topic
}

// Run decides after each update of the rates, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var changes jobs.Group
	jobs.Run(ctx, "automatic-split", func(ctx context.Context) {
		topics, nextScan := map[storage.TopicUID]*watched{}, time.Duration(0)
		for {
			select {
			case <-ctx.Done():
				return
			case <-s.deps.Rates.Updated():
			}
			rates := s.deps.Rates.Snapshot()
			if rates.At >= nextScan {
				s.watchSplitTopics(topics)
				nextScan = rates.At + scanInterval
			}
			s.decide(ctx, s.listVisits(ctx, topics, rates), rates.At, &changes)
		}
	})
	changes.Wait()
}

// watchSplitTopics adds the topics of this coordinator that have automatically split ranges.
func (s *Service) watchSplitTopics(topics map[storage.TopicUID]*watched) {
	cp := s.deps.ControlPlane
	for _, v := range cp.Vnodes() {
		if !cp.Leader(v) {
			continue
		}
		for _, t := range cp.CachedTopics(v) {
			if topics[t.UID] == nil && hasAutomaticRanges(t) {
				topics[t.UID] = &watched{}
			}
		}
	}
}

func hasAutomaticRanges(t *metadata.Topic) bool {
	isAutomatic := func(r *metadata.Range) bool { return r.AutomaticSplits > 0 }
	return t.LastDecision != nil && slices.ContainsFunc(t.Owners(), isAutomatic)
}

// listVisits updates which topics are watched, and returns their present state.
func (s *Service) listVisits(
	ctx context.Context, topics map[storage.TopicUID]*watched, rates *traffic.Snapshot,
) (visits []*visit) {
	isWritten := map[storage.TopicUID]bool{}
	for id, reading := range rates.Ranges {
		if reading.Latest != (traffic.Rate{}) {
			isWritten[id.Topic] = true
		}
	}
	uids := maps.Clone(isWritten)
	for uid := range topics {
		uids[uid] = true
	}
	for uid := range uids {
		t := s.findElasticTopic(uid)
		if t == nil || (!isWritten[uid] && !topics[uid].awaitsSplit && !hasAutomaticRanges(t)) {
			// A coordinator that regains a topic starts over, because it has missed its reports.
			delete(topics, uid)
			continue
		}
		if topics[uid] == nil {
			topics[uid] = &watched{}
		}
		jobs.Try(ctx, jobs.Topic(uid), func() { visits = append(visits, s.newVisit(topics[uid], t, rates)) })
	}
	return visits
}

// findElasticTopic returns a topic that this broker coordinates and whose ranges can change, or
// nil.
func (s *Service) findElasticTopic(uid storage.TopicUID) *metadata.Topic {
	if b, ok := s.deps.ControlPlane.CoordinatorOf(uid); !ok || b != s.cfg.Self {
		return nil
	}
	t, err := s.deps.ControlPlane.CachedActiveTopic(uid)
	if err != nil || t.IsPinned() {
		return nil
	}
	return t
}

// decide starts the changes that are due, and has the ranges sampled that may split next.
func (s *Service) decide(ctx context.Context, visits []*visit, now time.Duration, changes *jobs.Group) {
	s.measureBacklogs(ctx, visits, now)
	var sampled []storage.RangeID
	for _, v := range visits {
		jobs.Try(ctx, jobs.Topic(v.topic.UID), func() {
			change := v.history.Decide(&v.state, now)
			v.awaitsSplit = v.history.AwaitsSplit(&v.state)
			sampled = append(sampled, v.history.ListRangesToSample()...)
			if change.Cause == 0 || v.isChanging.Swap(true) {
				return
			}
			changes.Go(ctx, func() {
				defer v.isChanging.Store(false)
				s.apply(ctx, v.topic, change)
			})
		})
	}
	s.deps.Rates.SetSampled(sampled)
}

// measureBacklogs adds the backlogs that the decisions need, with one call to each primary.
func (s *Service) measureBacklogs(ctx context.Context, visits []*visit, now time.Duration) {
	var groups []controlplane.NamedGroup
	var into []*demand.Group
	for _, v := range visits {
		for _, i := range v.history.ListGroupsToMeasure(&v.state, now) {
			groups, into = append(groups, v.groups[i]), append(into, &v.state.Groups[i])
		}
	}
	if len(groups) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()
	for i, backlog := range s.deps.CountBacklogs(ctx, groups) {
		into[i].Backlog = backlog
	}
}
