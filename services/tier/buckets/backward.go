package buckets

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// A read continues a backward scan if the following segment was read within stepTimeout.
	stepTimeout = 5 * time.Second
	// maxVisits bounds the segments that are remembered.
	maxVisits = 4096
	// maxObjectsBehind bounds the requests that are wasted when a scan finds what it looks for.
	maxObjectsBehind = 32
)

// backwardScans detects readers that go from each segment to the one before it, as lookups and
// searches do. It is safe for concurrent use.
type backwardScans struct {
	mu     sync.Mutex
	visits lru.Map[segmentStart, visit]
}

type segmentStart struct {
	r    storage.RangeID
	base storage.Offset
}

type visit struct {
	at    time.Time
	steps int // segments that the scan has read before this one
}

// note records a read, and returns how many earlier segments to prefetch. The window doubles with
// each step, so a lookup that ends soon wastes few requests.
func (s *backwardScans) note(seg *metadata.Segment, now time.Time) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	this := visit{at: now}
	if after := s.visits.Peek(segmentStart{seg.ID.Range, seg.End.Next()}); now.Sub(after.at) < stepTimeout {
		this.steps = min(after.steps+1, maxObjectsBehind)
	}
	s.visits.Put(segmentStart{seg.ID.Range, seg.Base}, this)
	for s.visits.Len() > maxVisits || now.Sub(s.visits.Oldest().at) >= stepTimeout {
		s.visits.RemoveOldest()
	}
	return int(min(int64(1)<<this.steps/4, maxObjectsBehind))
}

// readBehind prefetches up to n small segments before seg.
func (bs *Buckets) readBehind(ctx context.Context, seg *metadata.Segment, n int) {
	for ; n > 0 && seg.Base > 0; n-- {
		if seg = bs.findEvicted(seg.ID.Range, seg.Base-1); seg == nil {
			return
		}
		if b, err := bs.ForSegment(ctx, seg); err != nil || !b.Cold.PrefetchSmall(bs.Object(seg)) {
			return
		}
	}
}
