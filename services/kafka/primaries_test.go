package kafka

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

// slowPrimaries take a second for each response, and broker B then fails.
type slowPrimaries struct{ fetch.Replicas }

func (slowPrimaries) Committed(_ context.Context, seg *metadata.Segment) (storage.End, error) {
	if <-time.After(time.Second); seg.Primary() == fakecluster.BrokerB {
		return 0, storage.ErrUnavailable
	}
	return storage.EndBefore(seg.Base), nil
}

func TestAFetchWaitsForItsPrimariesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const healthy = 10
		segments := make([]*metadata.Segment, 100)
		for i := range segments {
			segments[i] = &metadata.Segment{Base: storage.Offset(i), Replicas: []storage.BrokerID{fakecluster.BrokerB}}
			if segments[i].ID.Seq = uint32(i); i >= len(segments)-healthy {
				segments[i].Replicas[0] = fakecluster.BrokerA
			}
		}
		p, began := &primaries{replicas: slowPrimaries{}}, time.Now()
		p.prefetch(t.Context(), segments)
		for i, seg := range segments {
			end, err := p.readEnd(t.Context(), seg)
			if failed := seg.Primary() == fakecluster.BrokerB; failed != errors.Is(err, storage.ErrUnavailable) ||
				!failed && end.Next() != seg.Base {
				t.Errorf("segment %d: got %d, %v", i, end, err)
			}
		}
		if took := time.Since(began); took != 2*time.Second {
			t.Errorf("took %v of simulated time, want one second for each broker", took)
		}
	})
}
