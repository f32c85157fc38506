package coordinator

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// reconcileLoop looks at topics that changed, and at everything every second: a loop that missed a change must not stay wrong, and that a
// broker is gone or back changes no topic.
func (c *Coordinator) reconcileLoop(ctx context.Context) {
	w := c.deps.ControlPlane.Watch()
	defer w.Close()
	all := time.NewTicker(time.Second)
	defer all.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-all.C:
			c.reconcileAll()
		case <-w.C():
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

func (c *Coordinator) reconcileAll() {
	cp, brokers := c.deps.ControlPlane, c.brokersByID()
	c.history.observeBrokers(c.deps.Brokers(), c.deps.Now())
	c.retryUnconfirmed()
	for _, v := range cp.Vnodes() {
		if !cp.Leader(v) {
			continue
		}
		for _, t := range cp.CachedTopics(v) {
			c.reconcileTopic(t, brokers)
		}
		for _, t := range cp.CachedDeleting(v) {
			c.reconcileTopic(t, brokers)
		}
	}
}

// reconcileTopic closes open segments that cannot be served any more or are not as wanted, and removes a deleted topic.
func (c *Coordinator) reconcileTopic(t *metadata.Topic, brokers map[storage.BrokerID]placement.Broker) {
	if t.State == metadata.TopicDeleting {
		c.startRemove(t.UID)
		return
	}
	for _, r := range t.Owners() {
		if r.Open == nil {
			if c.cfg.EagerHeads && r.NextSegment == 0 {
				c.startOpen(r.ID)
			}
			continue
		}
		if why := c.findSealReason(r, brokers); why != "" {
			c.startSeal(r.Open.ID, why)
		}
	}
}

// findSealReason says why the open segment of a range is due for a pass, or nothing.
func (c *Coordinator) findSealReason(r *metadata.Range, brokers map[storage.BrokerID]placement.Broker) replication.Reason {
	if r.State == metadata.RangeSealing { // after a cluster recovery, even if its primary still serves
		return replication.ReasonRestart
	}
	now := c.deps.Now()
	policy, err := c.NextPolicy(r)
	s := sealInputs{
		brokers: brokers, boot: c.bootOf(r.Open.Primary()), resize: err == nil && c.history.shouldResize(r.Open, policy, now),
		next: func() (root.Policy, []storage.BrokerID, error) { return c.chooseNextReplicas(r) },
	}
	why := s.findSealReason(r.Open)
	if why == replication.ReasonUnderReplicated {
		c.history.markResized(r.ID, now)
	}
	return why
}

// startOpen opens the head of a range in the background, unless that is under way.
func (c *Coordinator) startOpen(id storage.RangeID) {
	c.spawnOne("head "+id.String(), func(ctx context.Context) {
		select { // as many topics may be created at once as there are; they wait here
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

// startSeal runs a pass in the background, unless one is under way.
func (c *Coordinator) startSeal(id storage.SegmentID, why replication.Reason) {
	c.spawnOne("pass "+id.String(), func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Minute) // a blocked one begins anew at the next look
		defer cancel()
		c.awaitReplacement(ctx, id.Range) // a split or merge seals it anyway, and would lose the race
		if err := c.sealSegment(ctx, id, why); err != nil && c.ctx.Err() == nil {
			c.log.WarnContext(ctx, "segment could not be closed", "segment", id.String(), "reason", string(why), "error", err)
		}
	})
}

// rollLoop asks for passes over the segments served here that have their size or age.
func (c *Coordinator) rollLoop(ctx context.Context) {
	tick := time.NewTicker(c.cfg.RollInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-c.deps.Local.Full():
		}
		now := c.deps.Now()
		for _, l := range c.deps.Local.Serving() {
			t, ok := c.deps.ControlPlane.CachedTopicByUID(l.Segment.Range.Topic)
			if !ok {
				continue
			}
			policy, _ := c.deps.ControlPlane.CachedPolicyOf(t)
			switch {
			case l.Empty:
			case policy.SegmentMaxBytes > 0 && l.Bytes >= int64(policy.SegmentMaxBytes):
				c.RequestSeal(l.Segment, replication.ReasonSize)
			case policy.SegmentMaxAge > 0 && now.Sub(l.Opened) >= policy.SegmentMaxAge:
				c.RequestSeal(l.Segment, replication.ReasonAge)
			}
		}
	}
}

// HandOver asks for passes over the segments that this broker serves, so that other brokers become primaries of their ranges, and returns when none is left or ctx ends.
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
