package coordinator

import (
	"context"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	// steadyInterval is how often all topics are reconciled while the cluster is steady.
	steadyInterval = 10 * time.Second
	// See rollDueSegments.
	rollDelayPerSegment = 10 * time.Millisecond
	maxRollDelay        = 3 * time.Second
)

// steadyState holds the inputs of a pass over all topics that found nothing to do.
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
	var steady steadyState
	for {
		select {
		case <-ctx.Done():
			return
		case <-all.C:
			c.reconcileUnlessSteady(&steady)
		case <-w.C():
			steady = steadyState{}
			changes := w.Take()
			if changes.All {
				c.reconcileAll()
				continue
			}
			brokers := c.brokersByID()
			for _, uid := range changes.Topics {
				if t, ok := c.deps.ControlPlane.CachedTopicByUID(uid); ok && c.isCoordinatorOf(uid) {
					c.reconcileTopic(t, brokers)
				}
			}
		}
	}
}

// reconcileUnlessSteady reconciles all topics, unless all brokers are healthy, nothing has changed
// since the last pass, and that pass found nothing to do.
func (c *Coordinator) reconcileUnlessSteady(last *steadyState) {
	now := steadyState{c.deps.Now(), c.deps.ControlPlane.CachedState(), c.brokersByID()}
	same := func(a, b placement.Broker) bool { return a.Stable() && b.Stable() }
	if now.at.Sub(last.at) < steadyInterval && now.state == last.state &&
		maps.EqualFunc(now.brokers, last.brokers, same) {
		c.retryUnconfirmed()
		return
	}
	if *last = now; c.reconcileAll() {
		*last = steadyState{}
	}
}

// reconcileAll reports whether it found work.
func (c *Coordinator) reconcileAll() (busy bool) {
	cp, brokers := c.deps.ControlPlane, c.brokersByID()
	c.retryUnconfirmed()
	for _, v := range cp.Vnodes() {
		if !cp.Leader(v) {
			continue
		}
		for _, t := range cp.CachedTopics(v) {
			busy = c.reconcileTopic(t, brokers) || busy
		}
		for _, t := range cp.CachedDeleting(v) {
			busy = c.reconcileTopic(t, brokers) || busy
		}
	}
	return busy
}

// reconcileTopic seals the open segments that need it, or removes a deleted topic. It reports
// whether there was work.
func (c *Coordinator) reconcileTopic(t *metadata.Topic, brokers map[storage.BrokerID]placement.Broker) (busy bool) {
	if t.State == metadata.TopicDeleting {
		c.startRemove(t.UID)
		return true
	}
	for _, r := range t.Owners() {
		if r.Open == nil {
			if c.cfg.EagerHeads && r.NextSegment == 0 {
				c.startOpen(r.ID)
				busy = true
			}
			continue
		}
		if why := c.findSealReason(r, brokers); why != "" {
			c.startSeal(r.Open.ID, why)
			busy = true
		}
	}
	return busy
}

// findSealReason returns why the open segment of a range must be sealed, or "".
func (c *Coordinator) findSealReason(
	r *metadata.Range, brokers map[storage.BrokerID]placement.Broker,
) replication.Reason {
	if r.State == metadata.RangeSealing { // after a cluster recovery, even if its primary still serves
		return replication.ReasonRestart
	}
	policy, err := c.NextPolicy(r)
	s := sealInputs{
		brokers: brokers,
		boot:    c.bootOf(r.Open.Primary()),
		resize:  err == nil && shouldResize(r.Open, policy, brokers),
		next:    func() (root.Policy, []storage.BrokerID, error) { return c.chooseNextReplicas(r) },
	}
	return s.findSealReason(r.Open)
}

// startOpen opens a segment for a range in the background, unless that is in progress.
func (c *Coordinator) startOpen(id storage.RangeID) {
	c.spawnOne("head "+id.String(), func(ctx context.Context) {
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

// startSeal seals a segment in the background, unless that is in progress.
func (c *Coordinator) startSeal(id storage.SegmentID, why replication.Reason) {
	c.spawnOne("pass "+id.String(), func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Minute) // the next reconcile restarts a blocked seal
		defer cancel()
		c.awaitReplacement(ctx, id.Range) // a split or merge seals it anyway, and would lose the race
		if err := c.sealSegment(ctx, id, why); err != nil && c.ctx.Err() == nil {
			c.log.WarnContext(ctx, "failed to seal the segment",
				"segment", id.String(), "reason", string(why), "error", err)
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
		next.Reset(c.rollDueSegments())
	}
}

// rollDueSegments returns the delay before the next check. While nothing is due, it grows with the
// number of segments, up to maxRollDelay. A segment that fills up does not wait for it.
func (c *Coordinator) rollDueSegments() time.Duration {
	now, serving := c.deps.Now(), c.deps.Local.Serving()
	wait := min(time.Duration(len(serving))*rollDelayPerSegment, maxRollDelay)
	for _, l := range serving {
		t, ok := c.deps.ControlPlane.CachedTopicByUID(l.Segment.Range.Topic)
		if !ok {
			continue
		}
		policy, _ := c.deps.ControlPlane.CachedPolicyOf(t)
		left := policy.SegmentMaxAge - now.Sub(l.Opened)
		switch {
		case l.Empty:
		case policy.SegmentMaxBytes > 0 && l.Bytes >= int64(policy.SegmentMaxBytes):
			c.RequestSeal(l.Segment, replication.ReasonSize)
			wait = 0
		case policy.SegmentMaxAge > 0:
			if wait = min(wait, left); left <= 0 {
				c.RequestSeal(l.Segment, replication.ReasonAge)
			}
		}
	}
	return max(wait, c.cfg.RollInterval)
}

// HandOver moves this broker's primaries to other brokers by sealing their segments. It returns
// when none is left or ctx is done.
func (c *Coordinator) HandOver(ctx context.Context) {
	for ctx.Err() == nil {
		serving := c.deps.Local.Serving()
		if len(serving) == 0 {
			return
		}
		for _, l := range serving {
			c.RequestSeal(l.Segment, replication.ReasonDrain)
		}
		_ = pause.For(ctx, 50*time.Millisecond)
	}
}
