package kafka

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// minPrimaryWait is the least time that a request for several partitions waits for a primary.
const minPrimaryWait = 100 * time.Millisecond

var errOverdue = fmt.Errorf("the primary has not responded yet: %w", storage.ErrUnavailable)

// latency is what all requests know of a primary's responses.
type latency struct {
	last    atomic.Int64 // the duration of the slowest recent successful call
	overdue atomic.Int32 // calls that continue after their request has stopped waiting
}

// primaries reads the committed ends of open segments for one request.
type primaries struct {
	server *Server
	// isSinglePartition means that the request has no other partition to serve in the meantime.
	isSinglePartition bool
	prefetched        wire.Ends
}

// prefetch reads the ends of remote segments, with one concurrent call to each primary. Each result
// answers the next readEnd of its segment.
func (p *primaries) prefetch(segments []*metadata.Segment) {
	p.prefetched = nil
	if len(segments) < 2 {
		return
	}
	byPrimary := map[storage.BrokerID][]*metadata.Segment{}
	for _, seg := range segments {
		byPrimary[seg.Primary()] = append(byPrimary[seg.Primary()], seg)
	}
	lists := slices.Collect(maps.Values(byPrimary))
	results := make([]wire.Ends, len(lists))
	each.Run(len(lists), maxConcurrentLookups, func(i int) { results[i] = p.askPrimary(lists[i]) })
	p.prefetched = make(wire.Ends, len(segments))
	for _, ends := range results {
		maps.Copy(p.prefetched, ends)
	}
}

// readEnd returns the committed end of a segment.
func (p *primaries) readEnd(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	end, found := p.prefetched[seg.ID]
	switch {
	case found:
		delete(p.prefetched, seg.ID)
	case p.isSinglePartition || seg.Primary() == p.server.cfg.Self:
		return p.server.deps.Replicas.Committed(ctx, seg)
	default:
		end = p.askPrimary([]*metadata.Segment{seg})[seg.ID]
	}
	return end.Committed, end.Err
}

// askPrimary returns the ends of segments with the same primary. It waits only twice as long as
// that took before, and not at all while an earlier call is overdue. A frozen primary thus delays
// other partitions by minPrimaryWait for each call that times out, and a slow one is still read.
func (p *primaries) askPrimary(segments []*metadata.Segment) wire.Ends {
	s := p.server
	found, _ := s.latencies.LoadOrStore(segments[0].Primary(), new(latency))
	known := found.(*latency)
	if known.overdue.Load() > 0 {
		return markOverdue(segments)
	}
	done, began := make(chan wire.Ends, 1), time.Now()
	s.primaryCalls.Go(func() {
		ctx, cancel := context.WithTimeout(s.draining, readTimeout)
		defer cancel()
		var ends wire.Ends
		read := func() { ends = s.deps.Replicas.ReadEnds(ctx, segments) }
		if !s.deps.Supervisor.Guard(ctx, "kafka-end-lookup", read) {
			ends = markOverdue(segments)
		}
		if ends[segments[0].ID].Err == nil {
			known.last.Store(max(int64(time.Since(began)), known.last.Load()/8*7))
		}
		done <- ends
	})
	select {
	case ends := <-done:
		return ends
	case <-time.After(max(minPrimaryWait, 2*time.Duration(known.last.Load()))):
	}
	known.overdue.Add(1)
	s.primaryCalls.Go(func() {
		<-done
		known.overdue.Add(-1)
	})
	return markOverdue(segments)
}

func markOverdue(segments []*metadata.Segment) wire.Ends {
	ends := make(wire.Ends, len(segments))
	for _, seg := range segments {
		ends[seg.ID] = wire.End{Err: errOverdue}
	}
	return ends
}
