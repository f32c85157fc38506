package upload

import (
	"context"
	"io"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

const (
	// minReadRate is the minimum read rate in bytes per second. Each byte is read twice, to verify
	// and to send, so upload throughput is half of it.
	minReadRate = 32 << 20
	// catchUpFactor is the read rate as a multiple of the produce rate. Uploads run at twice the
	// produce rate, so a backlog shrinks under any load.
	catchUpFactor = 4
	// For overdue segments, the limit grows by up to backlogGrowth in each interval, until
	// their reads take backlogShare of the time. It thus follows the speed that the disk has left.
	backlogGrowth, backlogShare = 2, 0.5
	// The limit is recomputed every rateUpdateInterval, and lifted after idleAfter without appends.
	rateUpdateInterval = time.Second
	idleAfter          = 10 * time.Second
	// minDelay is the shortest sleep. Shorter delays accumulate.
	minDelay = 4 * time.Millisecond
)

// throttle rate-limits uploads, which compete with producers for CPU and disk. It allows enough to
// keep up, more for a backlog, and lifts the limit when the broker is idle or low on disk space. It
// ignores produce latency, which mostly reflects the disk and would starve uploads on a slow one.
type throttle struct {
	appended    func() uint64  // bytes of records written here so far
	room        func() uint64  // disk space to free, in bytes
	spare       func() float64 // see Deps.SpareRate
	now         func() time.Time
	prioritized prioritized

	mu           sync.Mutex
	updatedAt    time.Time
	seen         uint64
	lastAppendAt time.Time // as observed by updateRate
	speed        float64   // smoothed produce rate, in bytes per second
	limit        float64   // bytes per second for all uploads; 0 is unlimited
	nextFree     time.Time // when earlier reservations end

	// The reads of overdue segments since updatedAt.
	overdueBytes int64
	overdueTime  time.Duration
}

func (p *throttle) countOverdueRead(n int, took time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.overdueBytes += int64(n)
	p.overdueTime += took
}

// reserve accounts for reading n bytes and returns how long to wait first.
func (p *throttle) reserve(n int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.now()
	if now.Sub(p.updatedAt) >= rateUpdateInterval {
		p.updateRate(now)
	}
	if p.limit == 0 || p.prioritized.hasAny(now) {
		return 0
	}
	if p.nextFree.Before(now) {
		p.nextFree = now
	}
	wait := p.nextFree.Sub(now)
	p.nextFree = p.nextFree.Add(time.Duration(float64(n) / p.limit * float64(time.Second)))
	if wait < minDelay {
		return 0
	}
	return wait
}

// updateRate recomputes the limit from the recent produce rate. Called with mu held.
func (p *throttle) updateRate(now time.Time) {
	total := p.appended()
	seconds := now.Sub(p.updatedAt).Seconds()
	speed := float64(total-p.seen) / seconds
	forBacklog := float64(p.overdueBytes) / max(seconds/backlogGrowth, p.overdueTime.Seconds()/backlogShare)
	if p.spare != nil { // the network can be slower than the disk
		forBacklog = min(forBacklog, 2*p.spare()) // each byte is read twice
	}
	p.overdueBytes, p.overdueTime = 0, 0
	if total != p.seen {
		p.lastAppendAt = now
	}
	p.speed += (speed - p.speed) / 4
	p.updatedAt, p.seen = now, total
	p.limit = max(minReadRate, catchUpFactor*max(speed, p.speed), forBacklog)
	if now.Sub(p.lastAppendAt) >= idleAfter || p.room() > 0 {
		p.limit = 0
	}
}

// timedReplica reports its reads to the throttle once its segment is overdue.
type timedReplica struct {
	file      io.ReaderAt
	throttle  *throttle
	overdueAt time.Time
}

// ReadAt implements io.ReaderAt.
func (r timedReplica) ReadAt(b []byte, off int64) (int, error) {
	began := time.Now()
	n, err := r.file.ReadAt(b, off)
	if began.After(r.overdueAt) {
		r.throttle.countOverdueRead(n, time.Since(began))
	}
	return n, err
}

// throttledReader rate-limits reads of a file. It holds a context because it lives for one upload.
type throttledReader struct {
	ctx      context.Context
	file     io.ReaderAt
	throttle *throttle
}

// Throttle wraps file so that reads share the upload rate limit and fail once ctx is done.
func (s *Service) Throttle(ctx context.Context, file io.ReaderAt) io.ReaderAt {
	return throttledReader{ctx, file, &s.throttle}
}

// ReadAt implements io.ReaderAt.
func (r throttledReader) ReadAt(b []byte, off int64) (int, error) {
	if d := r.throttle.reserve(len(b)); d > 0 {
		_ = pause.For(r.ctx, d)
	}
	if r.ctx.Err() != nil {
		return 0, context.Cause(r.ctx)
	}
	return r.file.ReadAt(b, off)
}
