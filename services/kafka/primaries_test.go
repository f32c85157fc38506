package kafka

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// slowPrimaries respond after a delay for each broker. Broker B then fails.
type slowPrimaries struct {
	fetch.Replicas
	calls  *atomic.Int32
	delays map[storage.BrokerID]time.Duration
}

func (s slowPrimaries) ReadEnds(_ context.Context, open []*metadata.Segment) wire.Ends {
	s.calls.Add(1)
	<-time.After(s.delays[open[0].Primary()])
	ends := wire.Ends{}
	for _, seg := range open {
		ends[seg.ID] = wire.End{Committed: storage.EndBefore(seg.Base)}
		if seg.Primary() == fakecluster.BrokerB {
			ends[seg.ID] = wire.End{Err: storage.ErrUnavailable}
		}
	}
	return ends
}

func TestAFrozenPrimaryDelaysOneFetchAndASlowOneIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const frozen, healthy, slow = fakecluster.BrokerB, fakecluster.BrokerC, storage.BrokerID(77)
		s, calls := newServer(), new(atomic.Int32)
		defer s.primaryCalls.Wait()
		s.deps.Replicas = slowPrimaries{calls: calls, delays: map[storage.BrokerID]time.Duration{
			frozen: time.Hour, healthy: time.Millisecond, slow: time.Second,
		}}
		readAll := func(count int, other storage.BrokerID) (found int, took time.Duration) {
			segments := make([]*metadata.Segment, count)
			for i := range segments {
				segments[i] = &metadata.Segment{Base: storage.Offset(i), Replicas: []storage.BrokerID{other}}
				segments[i].ID.Seq = uint32(i)
				if i >= count-10 {
					segments[i].Replicas[0] = healthy
				}
			}
			p, began := &primaries{server: s}, time.Now()
			p.prefetch(segments)
			for _, seg := range segments {
				if end, err := p.readEnd(t.Context(), seg); err == nil && end.Next() == seg.Base {
					found++
				}
			}
			return found, time.Since(began)
		}
		for i, limit := range []time.Duration{2 * minPrimaryWait, 2 * time.Millisecond} {
			if found, took := readAll(100, frozen); found != 10 || took > limit {
				t.Errorf("request %d found %d ends in %v of simulated time", i, found, took)
			}
		}
		if n := calls.Load(); n != 3 {
			t.Errorf("%d calls, want one for each request and primary that is not overdue", n)
		}
		readAll(12, slow)
		<-time.After(2 * time.Second)
		if found, _ := readAll(12, slow); found != 12 {
			t.Errorf("once its latency is known, a slow primary leaves %d of 12 ends", found)
		}
	})
}

func TestEndIsUnknownAfterAPanic(t *testing.T) {
	s := newServer() // its nil Replicas cause the panic
	s.deps.Supervisor = jobs.NewSupervisor(jobs.Config{}, jobs.Deps{Logger: slog.New(slog.DiscardHandler)})
	seg := &metadata.Segment{Replicas: []storage.BrokerID{fakecluster.BrokerC}}
	_, err := (&primaries{server: s}).readEnd(t.Context(), seg)
	s.primaryCalls.Wait()
	if got := s.deps.Supervisor.ListJobs(); err == nil || len(got) != 1 {
		t.Errorf("got %v, and reported %+v", err, got)
	}
}
