package pacing

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestRestIsProportionalBoundedAndOnlyForWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var appended uint64
		p := NewPacer(func() uint64 { return appended })
		expect := func(when string, worked, want time.Duration) {
			t.Helper()
			now := time.Now()
			p.Yield(t.Context(), now.Add(-worked))
			if time.Since(now) != want {
				t.Errorf("%s: rested for %v, want %v", when, time.Since(now), want)
			}
		}
		expect("before any write", time.Millisecond, 0)
		appended++
		expect("after a write", time.Millisecond, restFactor*time.Millisecond)
		expect("after a slow step", time.Hour, maxRest)
		<-time.After(idleAfter)
		expect("idle again", time.Millisecond, 0)
	})
}

func TestBusyOnlyAboveATrickle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var appended uint64
		p := NewPacer(func() uint64 { return appended })
		for _, c := range []struct {
			bytes uint64
			every time.Duration
			busy  bool
		}{
			{trickleBytes / 20, idleAfter / 10, false},
			{trickleBytes / 5, idleAfter / 10, true},
			{50 * trickleBytes, 100 * idleAfter, false}, // no repair has asked for a long time
		} {
			for i := range 50 {
				<-time.After(c.every)
				appended += c.bytes
				if p.Busy() != c.busy && i > 10 {
					t.Fatalf("%d bytes every %v: busy is not %t", c.bytes, c.every, c.busy)
				}
			}
		}
	})
}
