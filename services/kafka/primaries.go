package kafka

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/internal/each"
	"github.com/malachilog/malachi/storage"
)

// primaries reads the committed ends of open segments for one request.
type primaries struct {
	replicas     fetch.Replicas
	prefetched   sync.Map // storage.End by storage.SegmentID
	unresponsive sync.Map // error by storage.BrokerID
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

// readEnd returns the committed end of a segment. A hung broker delays a request only once.
func (p *primaries) readEnd(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	if end, found := p.prefetched.LoadAndDelete(seg.ID); found {
		return end.(storage.End), nil
	}
	if err, found := p.unresponsive.Load(seg.Primary()); found {
		return 0, err.(error)
	}
	began := time.Now()
	end, err := p.replicas.Committed(ctx, seg)
	if errors.Is(err, storage.ErrUnavailable) && time.Since(began) >= slowRead {
		p.unresponsive.Store(seg.Primary(), err)
	}
	return end, err
}
