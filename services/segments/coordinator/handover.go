package coordinator

import (
	"context"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// handOverPerSegment is the time that the coordinators get for each segment before a handover
// repeats a request.
const handOverPerSegment = 500 * time.Microsecond

// HandOver moves this broker's primaries to other brokers by sealing their segments. It returns the
// number of those that are left when ctx is done, or 0 earlier.
//
// A segment counts until its seal is in the metadata and, if the seal runs here, until the next
// segment is served. A broker that stopped at the fence would leave the range without a primary.
func (c *Coordinator) HandOver(ctx context.Context) (left int) {
	requestAt := map[storage.SegmentID]time.Time{}
	for {
		for _, l := range c.deps.Local.Serving() {
			if _, known := requestAt[l.Segment]; !known {
				requestAt[l.Segment] = time.Time{}
			}
		}
		maps.DeleteFunc(requestAt, func(id storage.SegmentID, _ time.Time) bool {
			return !c.stillOpen(id) && !c.isSealing(id)
		})
		now := c.deps.Now()
		for id, at := range requestAt {
			if _, elected := c.deps.ControlPlane.CoordinatorOf(id.Range.Topic); elected && !now.Before(at) {
				requestAt[id] = now.Add(time.Duration(len(requestAt)) * handOverPerSegment)
				c.RequestSeal(id, replication.ReasonDrain)
			}
		}
		if len(requestAt) == 0 || pause.For(ctx, 50*time.Millisecond) != nil {
			return len(requestAt)
		}
	}
}

// isSealing reports whether startSeal is at work on a segment.
func (c *Coordinator) isSealing(id storage.SegmentID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.busy["pass "+id.String()]
}
