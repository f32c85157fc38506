package pause

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestForEndsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		why := errors.New("why")
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Second, why)
		defer cancel()
		began := time.Now()
		if err := For(ctx, time.Millisecond); err != nil || time.Since(began) != time.Millisecond {
			t.Errorf("%v after %s", err, time.Since(began))
		}
		if err := For(ctx, time.Hour); !errors.Is(err, why) || time.Since(began) != time.Second {
			t.Errorf("%v after %s", err, time.Since(began))
		}
	})
}

func TestBackoffDoublesUpToMax(t *testing.T) {
	g := Backoff{First: 10, Max: 55}
	for i, most := range []time.Duration{10, 20, 40, 55, 55} {
		if d := g.Next(); d < most/2 || d > most {
			t.Errorf("wait %d is %d, want %d to %d", i, d, most/2, most)
		}
	}
}

// A full scan takes at most 1% of the time, up to the maximum interval.
func TestScanIntervalScalesWithScanTime(t *testing.T) {
	for _, c := range []struct{ took, want time.Duration }{
		{time.Millisecond, 5 * time.Second}, {100 * time.Millisecond, 10 * time.Second}, {time.Minute, time.Minute},
	} {
		if got := ScanInterval(c.took, 5*time.Second, time.Minute); got != c.want {
			t.Errorf("after a look that took %v: %v, want %v", c.took, got, c.want)
		}
	}
}
