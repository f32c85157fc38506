package replica

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/replica/wire"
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
		var clockReads atomic.Int64 // every pass reads the clock
		s.deps.Now = func() time.Time { clockReads.Add(1); return now }
		go func() { _ = s.Run(t.Context()) }()
		expect := func(when string, want bool) {
			t.Helper()
			clockReads.Store(0)
			<-time.After(maintenanceInterval)
			synctest.Wait()
			if got := clockReads.Load() > 0; got != want {
				t.Errorf("%s: maintenance ran: %v", when, got)
			}
		}
		expect("at the start", true)
		expect("idle", false)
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
