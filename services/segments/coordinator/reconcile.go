package coordinator

import (
	"context"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	// While the brokers and the root state are unchanged, all topics are reconciled every
	// steadyInterval, or every idleInterval if no topic or avoidance has changed either. The latter
	// only repairs a missed change, but is short because a range may take no writes until then.
	steadyInterval = 10 * time.Second
	idleInterval   = time.Minute
	// maxHealthySets is how many replica sets the visit of a topic remembers as needing no seal.
	maxHealthySets = 32
	// See rollDueSegments.
	rollDelayPerSegment = 10 * time.Millisecond
	maxRollDelay        = 3 * time.Second
)

// steadyState holds the inputs of a pass over all topics that left nothing to do.
type steadyState struct {
	at      time.Time // zero if there has been work since
	state   *root.State
	brokers map[storage.BrokerID]placement.Broker
}

// reconcileLoop reconciles topics when they change. Broker failures change no topic, so it also
// checks the brokers every second.
func (c *Coordinator) reconcileLoop(ctx context.Context) {
	w := c.deps.ControlPlane.Watch()
	defer w.Close()
	all := time.NewTicker(time.Second)
	defer all.Stop()
	defer c.sealLog.summarize(ctx, c.log)
	var steady steadyState
	for {
		select {
		case <-ctx.Done():
			return
		case <-all.C:
			c.reconcileUnlessSteady(ctx, &steady)
			c.sealLog.summarize(ctx, c.log)
		case <-w.C():
			if c.reconcileChanges(ctx, w.Take()) {
				steady = steadyState{}
			}
		}
	}
}

// reconcileChanges reconciles the topics and ranges that changed. It reports whether work is
// left.
func (c *Coordinator) reconcileChanges(ctx context.Context, changes watch.Changes) (busy bool) {
	c.noteChange(0)
	c.updateLoads(changes)
	if changes.All {
		return c.reconcileAll(ctx)
	}
	brokers := c.brokersByID()
	for _, uid := range changes.Topics {
		t, ok := c.deps.ControlPlane.CachedTopicByUID(uid)
		if !ok || !c.isCoordinatorOf(uid) {
			continue
		}
		busy = c.tryReconcile(ctx, t, changes.Segments[uid], brokers) || busy
	}
	return busy
}

// tryReconcile reconciles the ranges of the changed segments, or the whole topic if changed is nil.
// It reports whether work is left, which it is after a panic.
func (c *Coordinator) tryReconcile(
	ctx context.Context, t *metadata.Topic, changed []storage.SegmentID, brokers map[storage.BrokerID]placement.Broker,
) (busy bool) {
	returned := jobs.Try(ctx, jobs.Topic(t.UID), func() {
		if changed == nil || t.State != metadata.TopicActive {
			busy = c.reconcileTopic(t, brokers)
			return
		}
		for _, id := range changed {
			if r := t.Range(id.Range); r != nil && r.Open != nil && r.Open.ID == id {
				busy = c.reconcileRange(r, brokers) || busy
			}
		}
	})
	return busy || !returned
}

// reconcileUnlessSteady reconciles all topics, unless the brokers and the root state are unchanged,
// and no work has been left in the last pass or since. A seal in progress needs no further pass.
func (c *Coordinator) reconcileUnlessSteady(ctx context.Context, last *steadyState) {
	now := steadyState{c.deps.Now(), c.deps.ControlPlane.CachedState(), c.brokersByID()}
	same := func(a, b placement.Broker) bool {
		a.Disk, b.Disk = nil, nil // the free space changes with every write, and no pass uses it
		return reflect.DeepEqual(a, b) && int64(a.SettledAt) <= last.at.UnixNano()
	}
	if !c.sealFailed.Swap(false) && now.at.Sub(last.at) < c.choosePassInterval(last.at) &&
		now.state == last.state && maps.EqualFunc(now.brokers, last.brokers, same) {
		c.retryUnconfirmed()
		return
	}
	*last = now
	if busy := c.reconcileAll(ctx); c.rollToLeaders(now.brokers) || busy {
		*last = steadyState{}
	}
}

// noteChange records that a topic or an avoidance changes, now or after a delay.
func (c *Coordinator) noteChange(delay time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if at := c.deps.Now().Add(delay); at.After(c.changedAt) {
		c.changedAt = at
	}
}

// choosePassInterval returns the time from the last pass over all topics to the next.
func (c *Coordinator) choosePassInterval(last time.Time) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if last.After(c.changedAt) {
		return idleInterval
	}
	return steadyInterval
}

// reconcileAll reports whether work is left.
func (c *Coordinator) reconcileAll(ctx context.Context) (busy bool) {
	cp, brokers := c.deps.ControlPlane, c.brokersByID()
	c.retryUnconfirmed()
	for _, v := range cp.Vnodes() {
		if !cp.Leader(v) {
			continue
		}
		for _, t := range cp.CachedTopics(v) {
			busy = c.tryReconcile(ctx, t, nil, brokers) || busy
		}
		for _, t := range cp.CachedDeleting(v) {
			busy = c.tryReconcile(ctx, t, nil, brokers) || busy
		}
	}
	return busy
}

// reconcileTopic seals the open segments that need it, or removes a deleted topic. It reports
// whether work is left.
func (c *Coordinator) reconcileTopic(t *metadata.Topic, brokers map[storage.BrokerID]placement.Broker) (busy bool) {
	if t.IsDraining() {
		c.sealDraining(t)
		return false
	}
	if t.IsDiscarded() {
		c.startRemove(t.UID)
		return true
	}
	var healthy []*metadata.Segment // the many ranges of a topic have few distinct replica sets
	for _, r := range t.Owners() {
		if r.Open == nil || r.State != metadata.RangeActive {
			if r.Open != nil || !t.IsStaging() { // few of its partitions are ever used
				busy = c.reconcileRange(r, brokers) || busy
			}
			continue
		}
		if slices.ContainsFunc(healthy, func(seg *metadata.Segment) bool { return isReplicatedAlike(seg, r.Open) }) {
			continue
		}
		if why, placed := c.findSealReason(r, brokers); why != "" {
			c.startSealForReason(r.Open.ID, why)
		} else if !placed && len(healthy) < maxHealthySets {
			healthy = append(healthy, r.Open)
		}
	}
	return busy
}

// isReplicatedAlike reports whether two open segments agree in all that findSealReason reads.
func isReplicatedAlike(a, b *metadata.Segment) bool {
	return slices.Equal(a.Replicas, b.Replicas) && a.Quorum == b.Quorum &&
		a.ReplicationFactor == b.ReplicationFactor && a.PrimaryBoot() == b.PrimaryBoot()
}

func (c *Coordinator) reconcileRange(r *metadata.Range, brokers map[storage.BrokerID]placement.Broker) (busy bool) {
	if r.Open == nil {
		if busy = c.cfg.EagerHeads && r.NextSegment == 0; busy {
			c.startOpen(r.ID)
		}
		return busy
	}
	if why, _ := c.findSealReason(r, brokers); why != "" {
		c.startSealForReason(r.Open.ID, why)
	}
	return false
}

// findSealReason returns why the open segment of a range must be sealed, or "". placed
// reports that the result depends on where the next segment of this very range would go.
func (c *Coordinator) findSealReason(
	r *metadata.Range, brokers map[storage.BrokerID]placement.Broker,
) (why replication.Reason, placed bool) {
	if r.IsBeingPromoted() && c.bootOf(r.Open.Primary()) == r.Open.PrimaryBoot() {
		return replication.ReasonFlush, false
	}
	if r.State == metadata.RangeSealing { // after a cluster recovery, even if its primary still serves
		return replication.ReasonRestart, false
	}
	policy, err := c.NextPolicy(r)
	s := sealInputs{
		brokers: brokers,
		boot:    c.bootOf(r.Open.Primary()),
		resize:  err == nil && shouldResize(r.Open, policy, brokers),
		next: func() (root.Policy, []storage.BrokerID, error) {
			placed = true
			return c.chooseNextReplicas(r)
		},
	}
	why = s.findSealReason(r.Open)
	return why, placed
}

// startOpen opens a segment for a range in the background, unless that is in progress.
func (c *Coordinator) startOpen(id storage.RangeID) {
	c.spawnOne(id.Topic, "head "+id.String(), func(ctx context.Context) {
		select { // any number of topics can be created concurrently
		case c.eagerOpens <- struct{}{}:
		case <-ctx.Done():
			return
		}
		defer func() { <-c.eagerOpens }()
		if _, err := c.ensureOpenLocally(ctx, id); err != nil && ctx.Err() == nil {
			c.log.DebugContext(ctx, "first segment not opened yet", "range", id.String(), "error", err)
		}
	})
}

// startSealForReason is startSeal for a result of findSealReason. A segment that still works is
// checked again when its turn comes, or a broker that was degraded for a second would lose all
// primaries.
func (c *Coordinator) startSealForReason(id storage.SegmentID, why replication.Reason) {
	c.startSealIf(id, why, func() bool {
		_, r, err := c.findActiveRange(id.Range)
		if why != replication.ReasonDrain || err != nil || r.Open == nil {
			return true
		}
		now, _ := c.findSealReason(r, c.brokersByID())
		return now != ""
	})
}

// startSeal seals a segment in the background, unless that is in progress.
func (c *Coordinator) startSeal(id storage.SegmentID, why replication.Reason) {
	c.startSealIf(id, why, nil)
}

func (c *Coordinator) startSealIf(id storage.SegmentID, why replication.Reason, needed func() bool) {
	c.spawnOne(id.Range.Topic, "pass "+id.String(), func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Minute) // the next reconcile restarts a blocked seal
		defer cancel()
		c.awaitReplacement(ctx, id.Range) // a split or merge seals it anyway, and would lose the race
		if err := c.sealSegmentIf(ctx, id, why, needed); err != nil && c.ctx.Err() == nil {
			c.log.WarnContext(ctx, "failed to seal the segment",
				"segment", id.String(), "reason", string(why), "error", err)
		}
		if !c.isSealed(id) {
			c.sealFailed.Store(true)
		}
	})
}

// rollLoop requests seals for the segments served here that have reached their maximum size or age.
func (c *Coordinator) rollLoop(ctx context.Context) {
	next := time.NewTimer(c.cfg.RollInterval)
	defer next.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-next.C:
		case <-c.deps.Local.Full():
		}
		next.Reset(c.rollDueSegments(ctx))
	}
}

// rollDueSegments requests a seal of each segment that this broker serves as its primary and that
// has reached its size or age. It returns the delay before the next check. While nothing is due,
// the delay grows with the number of segments, up to maxRollDelay. A segment that fills up does not
// wait for it.
func (c *Coordinator) rollDueSegments(ctx context.Context) time.Duration {
	times := c.readClocks()
	now, serving := times.own, c.deps.Local.Serving()
	wait := min(time.Duration(len(serving))*rollDelayPerSegment, maxRollDelay)
	minBytes, minAge := findLowestLimits(c.deps.ControlPlane.CachedState())
	var interval time.Duration
	if c.deps.Backup != nil {
		if interval = c.deps.Backup.Interval(); interval > 0 {
			minAge = min(minAge, interval)
		}
	}
	for _, l := range serving {
		if times.isMisdated(l) {
			c.RequestSeal(l.Segment, replication.ReasonAge)
			continue
		}
		// The lowest limits of all policies rule out most segments without a lookup of their topic.
		isSmall := uint64(l.Bytes) < minBytes/2            // and thus below RollBytes
		isYoung := now.Sub(l.Opened) < minAge-maxRollDelay // even at the next check
		if l.Empty || (isSmall && isYoung) {
			continue
		}
		t, ok := c.deps.ControlPlane.CachedTopicByUID(l.Segment.Range.Topic)
		if !ok {
			continue
		}
		jobs.Try(ctx, jobs.Topic(t.UID), func() {
			policy, _ := c.deps.ControlPlane.CachedPolicyOf(t)
			// Only sealed segments are uploaded, so a backup interval lowers the maximum age.
			if 0 < interval && interval < policy.SegmentMaxAge && c.deps.Backup.MaySeal(t, l.Segment) {
				policy.SegmentMaxAge = min(policy.SegmentMaxAge, c.deps.Backup.IntervalOf(t))
			}
			left := policy.SegmentMaxAge - now.Sub(l.Opened)
			switch full := replica.RollBytes(l.Segment.Range, int64(policy.SegmentMaxBytes)); {
			case full > 0 && l.Bytes >= full:
				c.RequestSeal(l.Segment, replication.ReasonSize)
				wait = 0
			case policy.SegmentMaxAge > 0:
				wait = min(wait, left)
				if left <= 0 {
					c.RequestSeal(l.Segment, replication.ReasonAge)
				}
			}
		})
	}
	return max(wait, c.cfg.RollInterval)
}

// findLowestLimits returns the lowest maximum size and age of a segment over all topics.
func findLowestLimits(st *root.State) (bytes uint64, age time.Duration) {
	bytes, age = st.Policy.SegmentMaxBytes, st.Policy.SegmentMaxAge
	for i := range st.Policies {
		bytes, age = min(bytes, st.Policies[i].SegmentMaxBytes), min(age, st.Policies[i].SegmentMaxAge)
	}
	return min(bytes, root.StagingSegmentBytes), min(age, root.StagingSegmentAge)
}
