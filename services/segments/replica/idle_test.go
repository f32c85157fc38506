package replica

import (
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

func TestMaintenanceRestsOnlyWithoutDeadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now := time.Now()
		s := service(t, 1, &now)
		open := wire.Open{Header: header(t, now), Set: []storage.BrokerID{1}, Quorum: 1, Boot: 1}
		if err := s.Open(t.Context(), open); err != nil {
			t.Fatal(err)
		}
		var visits atomic.Int64
		s.deps.Written = func(storage.SegmentID) { visits.Add(1) }
		go func() { _ = s.Run(t.Context()) }()
		expect := func(when string, want bool) {
			t.Helper()
			visits.Store(0)
			<-time.After(maintenanceInterval)
			synctest.Wait()
			if got := visits.Load() > 0; got != want {
				t.Errorf("%s: maintenance ran: %v", when, got)
			}
		}
		for range fullMaintenanceInterval/maintenanceInterval - 1 {
			expect("idle", false)
		}
		expect("in the full pass", true)
		expect("idle again", false)
		if _, err := put(t, s, 10); err != nil {
			t.Fatal(err)
		}
		p := s.findPrimary(id)
		p.mu.Lock()
		p.stalledSince = now
		p.mu.Unlock()
		for range 3 {
			expect("with a stalled disk", true)
		}
	})
}

func TestPeriodicJobsSkipIdleAndDroppedPrimaries(t *testing.T) {
	clock := time.Unix(1_700_000_000, 0)
	s := service(t, 1, &clock)
	var visited []storage.SegmentID
	s.deps.Written = func(id storage.SegmentID) { visited = append(visited, id) }
	maintain := func() bool {
		visited = nil
		s.runMaintenance()
		return slices.Contains(visited, id)
	}
	err := s.Open(t.Context(), wire.Open{Header: header(t, clock), Set: []storage.BrokerID{1}, Quorum: 1, Boot: 1})
	if err != nil || maintain() {
		t.Fatalf("before any append, %v were visited: %v", visited, err)
	}
	if _, err := put(t, s, 10); err != nil || !maintain() || len(s.Traffic(nil)) != 1 {
		t.Fatalf("after an append, %v were visited, or it has no traffic: %v", visited, err)
	}
	testwait.Until(t, "the primary is idle", func() bool { return !maintain() })
	s.Traffic(map[storage.RangeID]bool{id.Range: true})
	if !s.findPrimary(id).meter.IsSampling() {
		t.Error("a busy range is not sampled after a pause")
	}
	s.Traffic(nil)
	if len(s.metered.takeAll()) > 0 {
		t.Error("the traffic of an idle primary is still collected")
	}
	if _, err := put(t, s, 10); err != nil {
		t.Fatal(err)
	}
	if err := s.Drop(t.Context(), id); err != nil || maintain() {
		t.Errorf("after a drop, %v were visited: %v", visited, err)
	}
	s.Traffic(map[storage.RangeID]bool{id.Range: true})
	if len(s.metered.takeAll()) > 0 {
		t.Error("a dropped primary is kept while its range is busy")
	}
}
