package yield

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
			if p.Rest(t.Context(), now.Add(-worked)); time.Since(now) != want {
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
