package kafka

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

// slowPrimaries respond after a delay for each broker. Broker B then fails.
type slowPrimaries struct {
	fetch.Replicas
	delays map[storage.BrokerID]time.Duration
}

func (s slowPrimaries) Committed(_ context.Context, seg *metadata.Segment) (storage.End, error) {
	if <-time.After(s.delays[seg.Primary()]); seg.Primary() == fakecluster.BrokerB {
		return 0, storage.ErrUnavailable
	}
	return storage.EndBefore(seg.Base), nil
}

func TestAFrozenPrimaryDelaysOneFetchAndASlowOneIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const frozen, healthy, slow = fakecluster.BrokerB, fakecluster.BrokerC, storage.BrokerID(77)
		s := newServer()
		defer s.asking.Wait()
		s.deps.Replicas = slowPrimaries{delays: map[storage.BrokerID]time.Duration{
			frozen: time.Hour, healthy: time.Millisecond, slow: time.Second,
		}}
		readAll := func(count int, other storage.BrokerID) (found int, took time.Duration) {
			segments := make([]*metadata.Segment, count)
			for i := range segments {
				segments[i] = &metadata.Segment{Base: storage.Offset(i), Replicas: []storage.BrokerID{other}}
				if segments[i].ID.Seq = uint32(i); i >= count-10 {
					segments[i].Replicas[0] = healthy
				}
			}
			p, began := &primaries{server: s}, time.Now()
			p.prefetch(t.Context(), segments)
			for _, seg := range segments {
				if end, err := p.readEnd(t.Context(), seg); err == nil && end.Next() == seg.Base {
					found++
				}
			}
			return found, time.Since(began)
		}
		for i, limit := range []time.Duration{2 * minPatience, 2 * time.Millisecond} {
			if found, took := readAll(100, frozen); found != 10 || took > limit {
				t.Errorf("request %d found %d ends in %v of simulated time", i, found, took)
			}
		}
		readAll(12, slow)
		<-time.After(2 * time.Second)
		if found, _ := readAll(12, slow); found != 12 {
			t.Errorf("once its latency is known, a slow primary leaves %d of 12 ends", found)
		}
	})
}
