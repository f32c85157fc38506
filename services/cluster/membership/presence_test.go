package membership

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// others is a cluster of brokers 1 (this one) to n.
type others struct {
	n int

	mu     sync.Mutex
	lost   map[storage.BrokerID]time.Time     // since when gossip misses them
	answer map[storage.BrokerID]time.Duration // after which they answer; none: they refuse
	asked  map[storage.BrokerID]int
	now    int // probes in flight
	most   int
	logs   logs
}

var errRefused = errors.New("refused")

func (o *others) missed(id storage.BrokerID) time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	if at, ok := o.lost[id]; ok {
		return max(1, time.Since(at))
	}
	return 0
}

func (o *others) ask(ctx context.Context, id storage.BrokerID) error {
	o.mu.Lock()
	d, ok := o.answer[id]
	o.asked[id]++
	o.now++
	o.most = max(o.most, o.now)
	o.mu.Unlock()
	defer func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.now--
	}()
	if !ok {
		return errRefused
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

func (o *others) set(f func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	f()
}

func (o *others) questions(id storage.BrokerID) (n int) {
	o.set(func() { n, o.asked[id] = o.asked[id], 0 })
	return n
}

// watch runs a Presence over o while f does.
func watch(t *testing.T, o *others, f func(t *testing.T, p *Presence)) {
	synctest.Test(t, func(t *testing.T) {
		o.lost = map[storage.BrokerID]time.Time{}
		o.answer = map[storage.BrokerID]time.Duration{}
		o.asked = map[storage.BrokerID]int{}
		p := NewPresence(PresenceDeps{
			Self: 1, Logger: slog.New(slog.NewTextHandler(&o.logs, nil)), Missed: o.missed, Probe: o.ask,
			Registered: func() (out []storage.BrokerID) {
				for i := range o.n {
					out = append(out, storage.BrokerID(i+1))
				}
				return out
			},
		})
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- p.Run(ctx) }()
		f(t, p)
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// after lets time pass.
func after(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func TestRestartedBrokerIsNotReportedAsUnseen(t *testing.T) {
	o := &others{n: 3}
	watch(t, o, func(t *testing.T, p *Presence) {
		query := func(d time.Duration) {
			for range 10 {
				p.Absent(2)
				after(d / 10)
			}
		}
		o.set(func() { o.lost[2] = time.Now() })
		query(4 * responseValidFor)
		o.set(func() { o.answer[2] = time.Millisecond })
		for p.Absent(2) > 0 {
			after(100 * time.Millisecond)
		}
		query(responseValidFor / 2)
		if o.logs.count("gossip does not see a broker that responds") > 0 {
			t.Error("it was reported before gossip could find it")
		}
	})
}

func TestGossipAloneDoesNotMarkBrokerDown(t *testing.T) {
	inv.Covers(t, "INV-M16")
	o := &others{n: 3}
	watch(t, o, func(t *testing.T, p *Presence) {
		after(time.Minute)
		if n := o.questions(2); n > 0 {
			t.Errorf("%d questions to a broker that gossip sees", n)
		}
		o.set(func() { o.lost[2], o.answer[2] = time.Now(), 10*time.Millisecond })
		for range 600 {
			if gone := p.Absent(2); gone > 0 {
				t.Fatalf("a broker that answers counts as absent for %v", gone)
			}
			after(100 * time.Millisecond)
		}
		if n := o.questions(2); n < 30 || n > 60 {
			t.Errorf("%d questions in a minute to a broker that answers", n)
		}
		if n := o.logs.count("gossip does not see a broker that responds"); n != 1 {
			t.Errorf("reported %d times", n)
		}
		if p.Blind() {
			t.Error("blind, though all are there")
		}

		o.set(func() { delete(o.answer, 2) }) // it ends
		after(responseValidFor + reprobeInterval)
		if gone := p.Absent(2); gone < responseValidFor || gone > responseValidFor+2*reprobeInterval {
			t.Errorf("absent for %v: it begins with the last answer", gone)
		}
		o.questions(2)
		after(time.Minute)
		if n := o.questions(2); n < 20 || n > 40 {
			t.Errorf("%d questions in a minute to a broker that is silent", n)
		}
		o.set(func() { o.answer[2] = 10 * time.Millisecond })
		after(2 * time.Second)
		if gone := p.Absent(2); gone > 0 {
			t.Errorf("a broker that is back is absent for %v", gone)
		}
		o.set(func() { delete(o.lost, 2) })
		after(2 * time.Second)
		o.questions(2)
		after(time.Minute)
		if n := o.questions(2); n > 0 {
			t.Errorf("%d questions to a broker that gossip sees again", n)
		}
	})
}

// Both refusals and timeouts count.
func TestFailedProbeMarksBrokerDown(t *testing.T) {
	o := &others{n: 3}
	watch(t, o, func(t *testing.T, p *Presence) {
		o.set(func() { o.lost[2], o.lost[3], o.answer[3] = time.Now().Add(-time.Minute), time.Now(), time.Hour })
		if p.Absent(2)+p.Absent(3) > 0 {
			t.Error("absent before it was asked")
		}
		after(presenceEvery)
		if gone := p.Absent(2); gone < time.Minute {
			t.Errorf("one that refuses is absent for %v, a minute was missed", gone)
		}
		if p.Absent(3) > 0 {
			t.Error("absent before its time for an answer was over")
		}
		after(probeRPCTimeout)
		if gone := p.Absent(3); gone < probeRPCTimeout {
			t.Errorf("one that does not answer is absent for %v", gone)
		}
		after(presenceEvery)
		if !p.Blind() {
			t.Error("one of three is no majority")
		}
		o.set(func() { delete(o.lost, 3) })
		after(presenceEvery)
		if p.Blind() {
			t.Error("two of three are a majority")
		}
		// Gossip finds it, and loses it again: it is asked again before it is absent.
		o.set(func() { o.lost[3] = time.Now() })
		if p.Absent(3) > 0 {
			t.Error("a question from before gossip lost it counts")
		}
	})
}

// Live brokers are still found among many dead ones.
func TestProbeConcurrencyIsLimited(t *testing.T) {
	o := &others{n: 100}
	watch(t, o, func(t *testing.T, p *Presence) {
		o.set(func() {
			for i := 2; i <= 100; i++ {
				o.lost[storage.BrokerID(i)], o.answer[storage.BrokerID(i)] = time.Now(), time.Hour
			}
			o.answer[77] = time.Millisecond
		})
		after(time.Minute)
		for i := 2; i <= 100; i++ {
			if gone := p.Absent(storage.BrokerID(i)); gone > 0 != (i != 77) {
				t.Errorf("broker %d is absent for %v", i, gone)
			}
		}
		if o.most > maxConcurrentProbes || o.most < 2 {
			t.Errorf("%d questions at once", o.most)
		}
	})
}

func TestLocalPauseInvalidatesProbe(t *testing.T) {
	p := NewPresence(PresenceDeps{Self: 1, Missed: func(storage.BrokerID) time.Duration { return time.Hour }})
	p.Absent(2)
	for _, c := range []struct {
		took   time.Duration
		absent bool
	}{{3 * probeRPCTimeout, false}, {probeRPCTimeout, true}} {
		p.recordProbe(2, time.Now().Add(-c.took), errRefused)
		if gone := p.Absent(2); gone > 0 != c.absent {
			t.Errorf("after a question that failed in %v: absent for %v", c.took, gone)
		}
	}
}
