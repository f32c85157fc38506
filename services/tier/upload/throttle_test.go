package upload

import (
	"testing"
	"time"
)

// Uploads are limited but catch up under load, and are unlimited when idle or low on disk space.
func TestThrottleFollowsWriteRate(t *testing.T) {
	for _, c := range []struct {
		name          string
		written, room uint64 // bytes a second, and bytes that are needed back
		least, most   float64
	}{
		{"few records", 1 << 20, 0, 0.99 * minReadRate, 1.01 * minReadRate},
		{"many records", 100 << 20, 0, 2.5 * (100 << 20), 1.01 * catchUpFactor * (100 << 20)},
		{"no writes", 0, 0, 10 << 30, 0},
		{"no room", 100 << 20, 1, 10 << 30, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			now, written := time.Unix(1, 0), uint64(5<<30) // long ago
			p := throttle{
				appended: func() uint64 { return written }, room: func() uint64 { return c.room },
				now: func() time.Time { return now },
			}
			p.reserve(0)
			now = now.Add(2 * idleAfter)
			const step = 1 << 20
			read, began := 0.0, now
			for looks := 0; now.Sub(began) < 30*time.Second && read < 600<<30; {
				if looks < 2 && now.Sub(began) > rateUpdateInterval { // it has not seen yet what is written
					looks, read, began = looks+1, 0, now
				}
				before := now
				now = now.Add(p.reserve(step) + 10*time.Microsecond) // reading takes time, too
				written += uint64(now.Sub(before).Seconds() * float64(c.written))
				read += step
			}
			speed := read / now.Sub(began).Seconds()
			if speed < c.least || c.most > 0 && speed > c.most {
				t.Errorf("%.0f MiB/s are read, want %.0f to %.0f", speed/(1<<20), c.least/(1<<20), c.most/(1<<20))
			}
		})
	}
}

func TestThrottleIsShared(t *testing.T) {
	now, written := time.Unix(1, 0), uint64(1)
	p := throttle{appended: func() uint64 {
		written++
		return written
	}, room: func() uint64 { return 0 }, now: func() time.Time { return now }}
	var wait time.Duration
	for range 64 {
		wait = max(p.reserve(1<<20), p.reserve(1<<20))
	}
	if want := 127 * time.Second / (minReadRate >> 20); wait < want*99/100 || wait > want*101/100 {
		t.Errorf("after 128 MiB at %d MiB/s the wait is %v, want %v", minReadRate>>20, wait, want)
	}
}
