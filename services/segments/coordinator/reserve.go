package coordinator

import (
	"context"

	"github.com/malachilog/malachi/storage"
)

// OpenInReserve is EnsureOpenSegment for the write of a producer table, for which full disks open
// the segment too. Without that write, the previous segment could keep them full forever.
func (c *Coordinator) OpenInReserve(ctx context.Context, id storage.RangeID) error {
	defer c.allowReserve(id)()
	_, err := c.EnsureOpenSegment(ctx, id.Topic, id)
	return err
}

// allowReserve applies to all opens of a range, because concurrent callers share one attempt.
func (c *Coordinator) allowReserve(id storage.RangeID) (revoke func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inReserve[id]++
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.inReserve[id]--
		if c.inReserve[id] == 0 {
			delete(c.inReserve, id)
		}
	}
}

func (c *Coordinator) mayUseReserve(id storage.RangeID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.inReserve[id] > 0
}
