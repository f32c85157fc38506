package kafka

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka/internal/each"
	"github.com/malachilog/malachi/storage"
)

// minPatience is the least time that a request for several partitions waits for a primary.
const minPatience = 100 * time.Millisecond

var errOverdue = fmt.Errorf("the primary has not responded yet: %w", storage.ErrUnavailable)

// latency is what all requests know of a primary's responses.
type latency struct {
	last    atomic.Int64 // the duration of the last successful call
	overdue atomic.Int32 // calls that continue after their request has stopped waiting
}

// primaries reads the committed ends of open segments for one request.
type primaries struct {
	server *Server
	// patient means that the request has no other partition to serve in the meantime.
	patient    bool
	prefetched sync.Map // storage.End by storage.SegmentID
}

// prefetch reads the ends concurrently, so that their round trips do not add up. Each result
// answers the next readEnd of its segment.
func (p *primaries) prefetch(ctx context.Context, segments []*metadata.Segment) {
	each.Run(len(segments), maxConcurrentLookups, func(i int) {
		if end, err := p.readEnd(ctx, segments[i]); err == nil {
			p.prefetched.Store(segments[i].ID, end)
		}
	})
}

// readEnd returns the committed end of a segment. It waits for a primary only twice as long as that
// took before, and not at all while an earlier call is overdue. A frozen primary thus delays other
// partitions by minPatience for each call that times out, and a slow one is still read.
func (p *primaries) readEnd(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	s := p.server
	if end, found := p.prefetched.LoadAndDelete(seg.ID); found {
		return end.(storage.End), nil
	}
	if p.patient || seg.Primary() == s.cfg.Self {
		return s.deps.Replicas.Committed(ctx, seg)
	}
	found, _ := s.latencies.LoadOrStore(seg.Primary(), new(latency))
	known := found.(*latency)
	if known.overdue.Load() > 0 {
		return 0, errOverdue
	}
	var end storage.End
	var err error
	done, began := make(chan struct{}), time.Now()
	s.asking.Go(func() {
		ctx, cancel := context.WithTimeout(s.draining, readTimeout)
		defer cancel()
		defer close(done)
		if end, err = s.deps.Replicas.Committed(ctx, seg); err == nil {
			known.last.Store(int64(time.Since(began)))
		}
	})
	select {
	case <-done:
		return end, err
	case <-time.After(max(minPatience, 2*time.Duration(known.last.Load()))):
	}
	known.overdue.Add(1)
	s.asking.Go(func() {
		<-done
		known.overdue.Add(-1)
	})
	return 0, errOverdue
}
