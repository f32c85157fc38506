package health

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

type (
	ids  = []storage.BrokerID
	link = [2]storage.BrokerID // caller, callee
)

type fault struct {
	hung    ids
	full    storage.BrokerID
	hungAt  time.Time // when those disks hung; the default is long ago
	dropped []link    // calls time out
	refused []link    // calls fail at once
	absent  []link    // the caller counts the callee as down
}

// startMonitors runs brokers 1 to 3 with staggered rounds, in virtual time.
func startMonitors(t *testing.T, current *atomic.Pointer[fault]) map[storage.BrokerID]*Monitor {
	return startCluster(t, 3, current, new(atomic.Int64))
}

// startCluster is startMonitors for any number of brokers. It also counts their probes.
func startCluster(
	t *testing.T, size storage.BrokerID, current *atomic.Pointer[fault], probes *atomic.Int64,
) map[storage.BrokerID]*Monitor {
	monitors := map[storage.BrokerID]*Monitor{}
	for self := storage.BrokerID(1); self <= size; self++ {
		var peers ids
		for i := range size - 1 {
			peers = append(peers, (self+i)%size+1)
		}
		monitors[self] = NewMonitor(Config{Self: self, Interval: time.Second}, Deps{
			Logger: slog.New(slog.DiscardHandler),
			Peers:  func() ids { return peers },
			Absent: func(id storage.BrokerID) bool { return slices.Contains(current.Load().absent, link{self, id}) },
			Probe: func(ctx context.Context, to storage.BrokerID) (Report, error) {
				probes.Add(1)
				switch f := current.Load(); {
				case slices.Contains(f.dropped, link{self, to}):
					<-ctx.Done()
					return Report{}, ctx.Err()
				case slices.Contains(f.refused, link{self, to}):
					return Report{}, storage.ErrUnavailable
				}
				return decodeReport(encodeReport(monitors[to].Report())), nil
			},
			SegmentsBehind: func() int { return int(self) },
			ReadOnly:       func(id storage.BrokerID) bool { return current.Load().full == id },
			DiskDelay: func() time.Duration {
				if f := current.Load(); slices.Contains(f.hung, self) {
					return time.Since(f.hungAt)
				}
				return 0
			},
		})
	}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	for _, m := range monitors {
		running.Go(func() { m.Run(t.Context()) })
		<-time.After(900 * time.Millisecond / time.Duration(size))
	}
	return monitors
}

// All brokers degrade the same one and restore it afterwards. No other broker
// turns its clients away at any moment.
func TestBrokersAgreeOnWhoIsDegraded(t *testing.T) {
	inv.Covers(t, "INV-R17")
	for name, tc := range map[string]struct {
		fault
		want storage.BrokerID
	}{
		"hung disk":              {fault{hung: ids{1}}, 1},
		"cannot call":            {fault{dropped: []link{{1, 2}, {1, 3}}}, 1},
		"cannot be called":       {fault{dropped: []link{{2, 1}}, refused: []link{{3, 1}}}, 1},
		"cannot call, cut link":  {fault{dropped: []link{{1, 2}, {1, 3}, {2, 1}}}, 1},
		"one link":               {fault{dropped: []link{{1, 2}, {2, 1}}}, 2},
		"one link, one way":      {fault{dropped: []link{{1, 3}}}, 3},
		"hung disk and its link": {fault{hung: ids{1}, dropped: []link{{1, 2}}}, 1},
		"full disk and its link": {fault{full: 1, dropped: []link{{1, 2}, {2, 1}}}, 1},
		"no healthy majority":    {fault{hung: ids{1, 2}}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			var current atomic.Pointer[fault]
			current.Store(&fault{})
			monitors := startMonitors(t, &current)
			calls := map[storage.BrokerID]context.Context{}
			for id, m := range monitors {
				calls[id] = m.WhileHealthy()
			}
			expect := func(f fault, want storage.BrokerID) {
				current.Store(&f)
				<-time.After(8 * time.Second)
				for at, m := range monitors {
					for id := range monitors {
						if reason := m.Reason(id); (reason != "") != (id == want) {
							t.Errorf("%s: broker %d says %q of %d, want %d degraded", name, at, reason, id, want)
						}
					}
					if err := m.WhileHealthy().Err(); (err != nil) != (at == want) {
						t.Errorf("%s: a new call at broker %d: %v", name, at, err)
					}
				}
			}
			expect(tc.fault, tc.want)
			expect(fault{}, 0)
			for id, ctx := range calls {
				if err := context.Cause(ctx); errors.Is(err, storage.ErrUnavailable) != (id == tc.want) {
					t.Errorf("%s: a running call at broker %d: %v", name, id, err)
				}
			}
		})
	}
}

// A broker that cannot call out soon counts its peers as down. They still reach
// it, and must keep it degraded.
func TestIsolatedBrokerStaysDegraded(t *testing.T) {
	inv.Covers(t, "INV-R17")
	synctest.Test(t, func(t *testing.T) {
		outgoing := []link{{1, 2}, {1, 3}}
		var current atomic.Pointer[fault]
		current.Store(&fault{dropped: outgoing, absent: outgoing})
		monitors := startMonitors(t, &current)
		<-time.After(time.Minute)
		for at, m := range monitors {
			for id := range monitors {
				if reason := m.Reason(id); (reason != "") != (id == 1 && at != 1) {
					t.Errorf("broker %d says %q of %d", at, reason, id)
				}
			}
		}
	})
}

func TestEveryBrokerCountsTheLaggingSegmentsOfAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var current atomic.Pointer[fault]
		current.Store(&fault{})
		monitors := startMonitors(t, &current)
		for id, m := range monitors {
			if got := m.SegmentsBehind(); got != 1+2+3 {
				t.Errorf("broker %d counts %d segments", id, got)
			}
		}
		current.Store(&fault{refused: []link{{1, 3}}})
		<-time.After(2 * time.Second)
		if got := monitors[1].SegmentsBehind(); got != 1+2 {
			t.Errorf("%d segments, although broker 3 no longer reports", got)
		}
	})
}

// A broker that turns clients away must not look healthy to the others, which send them there.
func TestBrokersAgreeForAllFaultsOfOneBroker(t *testing.T) {
	inv.Covers(t, "INV-R17")
	for victim := storage.BrokerID(1); victim <= 3; victim++ {
		a, b := victim%3+1, (victim+1)%3+1
		for chosen := 1; chosen < 1<<5; chosen++ {
			f := fault{hung: ids{victim}[:chosen>>4]}
			for i, l := range []link{{victim, a}, {victim, b}, {a, victim}, {b, victim}} {
				if chosen>>i&1 == 1 {
					f.dropped = append(f.dropped, l)
				}
			}
			synctest.Test(t, func(t *testing.T) { expectAgreement(t, &f) })
		}
	}
}

func expectAgreement(t *testing.T, f *fault) {
	var current atomic.Pointer[fault]
	current.Store(f)
	monitors := startMonitors(t, &current)
	for _, want := range []int{1, 0} {
		<-time.After(10 * time.Second)
		degraded := 0
		for id, own := range monitors {
			if own.Reason(id) != "" {
				degraded++
			}
			for at, m := range monitors {
				if (m.Reason(id) == "") != (own.Reason(id) == "") {
					t.Errorf("with %+v, broker %d disagrees with %d", *f, at, id)
				}
			}
		}
		if degraded != want {
			t.Errorf("with %+v, %d brokers are degraded, want %d", *f, degraded, want)
		}
		current.Store(&fault{})
	}
}

// expectDegraded requires that every broker regards just these as degraded.
func expectDegraded(t *testing.T, when string, monitors map[storage.BrokerID]*Monitor, want ...storage.BrokerID) {
	t.Helper()
	for at, m := range monitors {
		for id := range monitors {
			if reason := m.Reason(id); (reason != "") != slices.Contains(want, id) {
				t.Fatalf("%s: broker %d says %q of %d, want %v degraded", when, at, reason, id, want)
			}
		}
	}
}

func TestLargeClusterFindsAHungDiskAsSoonAsASmallOne(t *testing.T) {
	inv.Covers(t, "INV-R17")
	synctest.Test(t, func(t *testing.T) {
		const size = 100
		var current atomic.Pointer[fault]
		var probes atomic.Int64
		current.Store(&fault{})
		monitors := startCluster(t, size, &current, &probes)

		current.Store(&fault{hung: ids{7}, hungAt: time.Now()})
		<-time.After((confirmSweeps - 1) * time.Second)
		current.Store(&fault{})
		for range 10 {
			expectDegraded(t, "after a short stall", monitors)
			<-time.After(time.Second)
		}

		probes.Store(0)
		current.Store(&fault{hung: ids{7}, hungAt: time.Now()})
		// All brokers probe at the same instants here. Their order decides whether a report is
		// relayed in the same round or in the next.
		<-time.After((confirmSweeps+2)*time.Second + time.Millisecond)
		expectDegraded(t, "with a hung disk", monitors, 7)
		if got, want := probes.Load(), int64(size*(fanOut+1)*(confirmSweeps+3)); got > want {
			t.Errorf("got %d probes, want at most %d", got, want)
		}
	})
}

func TestLargeClusterFindsEveryCutLink(t *testing.T) {
	inv.Covers(t, "INV-R17")
	synctest.Test(t, func(t *testing.T) {
		const size, sweep = 40, 3 * time.Second
		var current atomic.Pointer[fault]
		current.Store(&fault{})
		monitors := startCluster(t, size, &current, new(atomic.Int64))

		// One failed probe stays in the reports for a whole sweep.
		current.Store(&fault{refused: []link{{1, 2}}})
		<-time.After(sweep)
		current.Store(&fault{})
		for range 12 {
			expectDegraded(t, "after one failed probe", monitors)
			<-time.After(time.Second)
		}

		// Broker 1 has a cut link to every second broker, and one more link is cut in one
		// direction.
		cuts := []link{{3, 39}}
		for id := storage.BrokerID(2); id <= size; id += 2 {
			cuts = append(cuts, link{1, id}, link{id, 1})
		}
		current.Store(&fault{dropped: cuts})
		<-time.After((confirmSweeps + 2) * sweep)
		expectDegraded(t, "with cut links", monitors, 1, 39)
		current.Store(&fault{})
		<-time.After((clearSweeps + 2) * sweep)
		expectDegraded(t, "after the cuts", monitors)
	})
}
