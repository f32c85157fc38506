package upload

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/each"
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
			if speed < c.least || (c.most > 0 && speed > c.most) {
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

// serialDisk serves one read at a time, in virtual time.
type serialDisk struct {
	perRead time.Duration
	mu      sync.Mutex
	free    time.Time
}

func (d *serialDisk) ReadAt(b []byte, _ int64) (int, error) {
	d.mu.Lock()
	wait := max(time.Until(d.free), 0) + d.perRead
	d.free = time.Now().Add(wait)
	d.mu.Unlock()
	<-time.After(wait)
	return len(b), nil
}

func TestBacklogGetsUpToHalfOfTheDiskUnderLightWrites(t *testing.T) {
	for name, c := range map[string]struct {
		diskRate, least, most int // MiB/s
		overdueIn             time.Duration
	}{
		"fast disk":    {2000, 700, 1000, 0},
		"slow disk":    {125, 50, 63, 0},
		"new segments": {2000, 31, 33, time.Hour},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, began := New(Deps{Disk: crowdedDisk{}}), time.Now()
			s.throttle.appended = func() uint64 { return 1 + uint64(time.Since(began).Milliseconds()) }
			disk := &serialDisk{perRead: time.Second / time.Duration(c.diskRate)}
			file := s.Throttle(t.Context(), timedReplica{disk, &s.throttle, began.Add(c.overdueIn)})
			reads, buf := 60*c.most, make([]byte, 1<<20)
			each.Run(reads, maxConcurrent, func(int) { file.ReadAt(buf, 0) })
			if got := int(float64(reads) / time.Since(began).Seconds()); got < c.least || got > c.most {
				t.Errorf("%s: %d MiB/s are read, want %d to %d", name, got, c.least, c.most)
			}
		})
	}
}

func TestBacklogKeepsToTheSpareRate(t *testing.T) {
	const spare = 50 << 20
	now := time.Unix(1, 0)
	p := throttle{
		appended: func() uint64 { return 1 }, room: func() uint64 { return 0 },
		spare: func() float64 { return spare }, updatedAt: now,
	}
	p.countOverdueRead(1<<30, time.Millisecond)
	p.updateRate(now.Add(time.Second))
	if p.limit != 2*spare {
		t.Errorf("the limit of reads is %.0f, want %d", p.limit, 2*spare)
	}
}
