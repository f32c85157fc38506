package coordinator

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/segments/coordinator/autosplit"
	"github.com/malachilog/malachi/storage"
)

// splitThresholds returns the write rates above which a topic's ranges are split automatically.
func (c *Coordinator) splitThresholds(topic storage.TopicUID) (r autosplit.Rates) {
	t, ok := c.deps.ControlPlane.CachedTopicByUID(topic)
	if !ok {
		return r
	}
	policy, _ := c.deps.ControlPlane.CachedPolicyOf(t)
	if len(t.Owners()) < policy.MaxRanges && !t.IsPinned() {
		r.Bytes, r.Records = policy.SplitBytesPerSecond, policy.SplitRecordsPerSecond
	}
	return r
}

// startAutoSplit splits a range that is too busy, in the background.
func (c *Coordinator) startAutoSplit(id storage.RangeID) {
	c.spawnOne(id.Topic, "split "+id.String(), func(ctx context.Context) {
		t, ok := c.deps.ControlPlane.CachedTopicByUID(id.Topic)
		if !ok {
			return
		}
		policy, _ := c.deps.ControlPlane.CachedPolicyOf(t)
		into, err := c.replace(ctx, terms{atMost: uint32(policy.MaxRanges)}, []storage.RangeID{id})
		if err != nil {
			c.log.InfoContext(ctx, "failed to split a busy range", "topic", t.Name, "range", id.String(), "error", err)
			return
		}
		c.log.InfoContext(ctx, "split a busy range", "topic", t.Name, "range", id.String(), "into", fmt.Sprint(into))
	})
}
