package coordinator

import (
	"cmp"
	"context"
	"slices"

	"github.com/malachilog/malachi/internal/core/balance"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// maxEarlyRolls limits the early rolls of one turn.
const maxEarlyRolls = 32

// rollEarly seals the open segments whose ranges are better placed elsewhere.
func (c *Coordinator) rollEarly(ctx context.Context) {
	rolls := 0
	for _, m := range c.listMovable() {
		jobs.Try(ctx, jobs.Topic(m.topic.UID), func() {
			if c.planEarlyRoll(m.topic, m.rng) {
				c.startSeal(m.rng.Open.ID, replication.ReasonBalance)
				rolls++
			}
		})
		if rolls == maxEarlyRolls {
			return
		}
	}
}

// movable is a range that this coordinator could roll early.
type movable struct {
	topic *metadata.Topic
	rng   *metadata.Range
	rate  float64
	// isForwarded means that Kafka clients already get another broker than its primary.
	isForwarded bool
}

// listMovable returns nothing unless the brokers are calm and one is overloaded. Partitions whose
// leader has changed come first, because they have to move anyway. Then come the busiest ranges, so
// that few move.
func (c *Coordinator) listMovable() (all []movable) {
	l, brokers := &c.loads, c.deps.Brokers()
	l.mu.Lock()
	defer l.mu.Unlock()
	c.refreshLoads()
	if !c.observeCalm(brokers) || !l.total.HasOverload(brokers) {
		return nil
	}
	leaders := c.listLeaders(placement.ByID(brokers))
	minRate := l.total.MinRate(brokers)
	for id, s := range l.shares {
		if s.rate < minRate { // there can be very many, and planning a roll hashes all brokers
			continue
		}
		if _, isPlanned := l.plans[id]; isPlanned || !s.isSteady || !c.isCoordinatorOf(id.Topic) {
			continue
		}
		t, r, err := c.findActiveRange(id)
		if err != nil || r.Open == nil || c.isYoung(r.Open) {
			continue
		}
		isForwarded := t.Partitions.Count > 0 && len(leaders) > 0 &&
			t.ChooseLeader(r.Partition.Number, leaders) != r.Open.Primary()
		all = append(all, movable{topic: t, rng: r, rate: s.rate, isForwarded: isForwarded})
	}
	slices.SortFunc(all, func(a, b movable) int {
		if a.isForwarded == b.isForwarded {
			return cmp.Compare(b.rate, a.rate)
		}
		if a.isForwarded {
			return -1
		}
		return 1
	})
	return all
}

func (c *Coordinator) isYoung(seg *metadata.Segment) bool {
	return seg.CreateTime > storage.Time(c.deps.Now().Add(-balance.MinRollAge()).UnixNano())
}

// planEarlyRoll reports whether moving a range now is worth a roll. If so, it has planned the move.
func (c *Coordinator) planEarlyRoll(t *metadata.Topic, r *metadata.Range) bool {
	policy, err := c.NextPolicy(r)
	if err != nil {
		return false
	}
	id := storage.SegmentID{Range: r.ID, Seq: r.NextSegment}
	choice, err := c.hashSegment(id, policy)
	if err != nil {
		return false
	}
	l := &c.loads
	l.mu.Lock()
	defer l.mu.Unlock()
	c.refreshLoads()
	choice.Current, choice.IsPinned = r.Open.Replicas, c.mustKeepLeader(t, r, choice)
	planned := l.decide(id, choice, c.deps.Now(), func() []storage.BrokerID {
		if to := choice.Stay(); choice.IsWorthRoll(to) {
			return to
		}
		return nil
	})
	return planned != nil
}

// placeByLoad returns the replica set of a range's next segment, and counts it as load. why is the
// reason for which the open segment is being sealed, if there is one.
func (c *Coordinator) placeByLoad(
	t *metadata.Topic, r *metadata.Range, choice *balance.Choice, why replication.Reason,
) []storage.BrokerID {
	l := &c.loads
	l.mu.Lock()
	defer l.mu.Unlock()
	c.refreshLoads()
	id, now := storage.SegmentID{Range: r.ID, Seq: r.NextSegment}, c.deps.Now()
	choice.IsPinned = c.mustKeepLeader(t, r, choice)
	return l.decide(id, choice, now, func() []storage.BrokerID {
		if p, isPlanned := l.plans[r.ID]; isPlanned && p.seq == id.Seq {
			choice.Current = p.set
			return choice.Stay()
		}
		// Any other seal can mean that something is wrong with the present brokers.
		isRoutine := why == replication.ReasonSize || why == replication.ReasonAge
		if isRoutine && choice.IsSignificant() {
			choice.Current = r.Open.Replicas
			if t.Partitions.Count == 0 && balance.IsInTenure(r.ID, r.Open.CreateTime, storage.Time(now.UnixNano())) {
				choice.Primary = r.Open.Primary()
			}
		}
		return choice.Place()
	})
}

// mustKeepLeader reports whether a range is a partition whose leader the load must not change now.
// A leader that is restarting thus gets its partitions back. The caller must hold the lock of the
// loads.
func (c *Coordinator) mustKeepLeader(t *metadata.Topic, r *metadata.Range, choice *balance.Choice) bool {
	if t.Partitions.Count == 0 {
		return false
	}
	// Brokers choose the staging partitions of which they are the primary, so load follows a move.
	mayMove := c.loads.shares[r.ID].isSteady && !t.IsStaging() && len(choice.Rules.Avoid) == 0
	return !mayMove || !c.observeCalm(choice.Brokers)
}

// chooseRecordedLeader returns metadata.Range.Leader for a range whose next primary is known.
func chooseRecordedLeader(
	t *metadata.Topic, r *metadata.Range, choice *balance.Choice, primary storage.BrokerID,
) storage.BrokerID {
	switch {
	case t.Partitions.Count == 0:
		return 0
	case primary == choice.Unbalanced()[0]: // the leader, or its stand-in while it is unhealthy
		return r.Leader
	case primary == choice.Hashed[0]:
		return 0
	}
	return primary
}

// observeCalm reports whether the brokers are calm. The caller must hold the lock of the loads.
func (c *Coordinator) observeCalm(brokers []placement.Broker) bool {
	hasRestarted := func(b storage.BrokerID) bool { return c.bootOf(b) > 1 }
	return c.loads.calm.Observe(brokers, hasRestarted, c.deps.Now())
}
