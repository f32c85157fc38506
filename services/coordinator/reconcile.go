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

// reconcileLoop reconciles topics when they change. It also reconciles all of them every second,
// because broker failures change no topic and a notification could be missed.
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

// reconcileTopic seals the open segments that need it, or removes a deleted topic.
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

// findSealReason returns why the open segment of a range must be sealed, or "".
func (c *Coordinator) findSealReason(
	r *metadata.Range, brokers map[storage.BrokerID]placement.Broker,
) replication.Reason {
	if r.State == metadata.RangeSealing { // after a cluster recovery, even if its primary still serves
		return replication.ReasonRestart
	}
	now := c.deps.Now()
	policy, err := c.NextPolicy(r)
	s := sealInputs{
		brokers: brokers,
		boot:    c.bootOf(r.Open.Primary()),
		resize:  err == nil && c.history.shouldResize(r.Open, policy, now),
		next:    func() (root.Policy, []storage.BrokerID, error) { return c.chooseNextReplicas(r) },
	}
	why := s.findSealReason(r.Open)
	if why == replication.ReasonUnderReplicated {
		c.history.markResized(r.ID, now)
	}
	return why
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
