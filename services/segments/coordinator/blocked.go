package coordinator

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Blocked returns why a range coordinated here accepts no writes, or "". It re-evaluates placement
// failures, because there may have been no attempt since.
func (c *Coordinator) Blocked(id storage.RangeID) string {
	c.mu.Lock()
	by := c.blocked[id]
	c.mu.Unlock()
	t, err := c.deps.ControlPlane.CachedActiveTopic(id.Topic)
	if err != nil {
		return ""
	}
	r := t.Range(id)
	if r != nil && r.State == metadata.RangeSealing { // blocked until it is sealed, with or without an attempt
		event := "the cluster recovery"
		if t.Partitions.Mirror.State == partition.Promoted && r.Partition.Copied {
			event = "the promotion"
		}
		by = "its last segment must be sealed after " + event + ": " + cmp.Or(by, "the seal is pending")
	}
	mayBeBlocked := by != "" && r != nil && r.State != metadata.RangeSealed
	// The reason is outdated if another broker has taken over, or may have.
	if !mayBeBlocked || !c.isCoordinatorOf(id.Topic) || c.isCacheStale(id.Topic) {
		return ""
	}
	if r.Open != nil {
		return by
	}
	if _, _, err = c.chooseNextReplicas(r); err != nil {
		return err.Error()
	}
	return ""
}

// AllBlocked returns the reason for every blocked range that this broker coordinates or serves.
func (c *Coordinator) AllBlocked() map[storage.RangeID]string {
	c.mu.Lock()
	all := maps.Clone(c.blocked)
	c.mu.Unlock()
	for id := range all {
		all[id] = c.Blocked(id)
	}
	brokers := c.brokersByID()
	for t := range c.listLedTopics() {
		for _, r := range t.Owners() {
			if r.State == metadata.RangeSealing {
				all[r.ID] = c.Blocked(r.ID)
			}
			if r.Open != nil && all[r.ID] == "" {
				all[r.ID] = c.explainOpenSegment(r.Open, brokers)
			}
		}
	}
	for _, l := range c.deps.Local.Serving() {
		all[l.Segment.Range] = cmp.Or(all[l.Segment.Range], l.Blocked)
	}
	maps.DeleteFunc(all, func(id storage.RangeID, by string) bool { return by == "" || c.isCacheStale(id.Topic) })
	return all
}

// isCacheStale reports whether this broker has lost contact with a topic's metadata leader. A hung
// or partitioned broker would otherwise keep reporting ranges that have failed over.
func (c *Coordinator) isCacheStale(uid storage.TopicUID) bool {
	t, ok := c.deps.ControlPlane.CachedTopicByUID(uid)
	return ok && c.deps.ControlPlane.CheckContact(t.Name) != nil
}

// explainOpenSegment returns why an open segment takes no records, or "".
func (c *Coordinator) explainOpenSegment(seg *metadata.Segment, brokers map[storage.BrokerID]placement.Broker) string {
	primary := brokers[seg.Primary()]
	unusable := slices.DeleteFunc(slices.Clone(seg.Replicas), func(b storage.BrokerID) bool {
		return !brokers[b].Incomplete[seg.ID]
	})
	// A write needs a quorum, and a seal needs enough replicas to overlap every quorum.
	needed := min(int(seg.Quorum), seg.N()-int(seg.Quorum)+1)
	switch {
	case seg.N()-len(unusable) < needed:
		return fmt.Sprintf("too many replicas of its open segment are damaged, on brokers %v", unusable)
	case primary.Full:
		return fmt.Sprintf("the disk of its primary, broker %s, is full: writes resume when space is freed", primary.ID)
	case primary.Degraded:
		return fmt.Sprintf("its primary, broker %s, is degraded: see malachi cluster status", primary.ID)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.unconfirmed[seg.ID]
}

// recordOpenResult remembers whether the replicas of a segment could be opened.
func (c *Coordinator) recordOpenResult(id storage.SegmentID, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		delete(c.unconfirmed, id)
	} else {
		c.unconfirmed[id] = "its new segment could not be opened yet: " + storage.Text(err)
	}
}

// retryUnconfirmed opens or replaces the segments that could not be opened,
// without waiting for a producer to ask.
func (c *Coordinator) retryUnconfirmed() {
	c.mu.Lock()
	ids := slices.Collect(maps.Keys(c.unconfirmed))
	c.mu.Unlock()
	for _, id := range ids {
		if c.isCoordinatorOf(id.Range.Topic) && c.stillOpen(id) {
			c.startOpen(id.Range)
		} else {
			c.recordOpenResult(id, nil)
		}
	}
}

func (c *Coordinator) setBlocked(id storage.RangeID, by string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if by == "" {
		delete(c.blocked, id)
	} else {
		c.blocked[id] = by
	}
}
