package upload

import (
	"context"
	"io"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

const (
	// paceLeast is the minimum read rate in bytes per second. Each byte is read twice, to verify and to send, so upload throughput is half of it.
	paceLeast = 32 << 20
	// paceShare is the read rate as a multiple of the produce rate. Uploads run at twice the produce rate, so a backlog shrinks under any load.
	paceShare = 4
	// The limit is recomputed every rateUpdateInterval, and lifted after idleAfter without appends.
	paceEvery = time.Second
	paceQuiet = 10 * time.Second
	// paceStep is the shortest sleep. Shorter delays accumulate.
	paceStep = 4 * time.Millisecond
)

// pace rate-limits uploads, which compete with producers for CPU and disk. It allows enough to keep up, and lifts the limit when the broker is idle or low on disk space. It ignores produce latency, which mostly reflects the disk and would starve uploads on a slow one.
type pace struct {
	appended func() uint64 // bytes of records written here so far
	room     func() uint64 // disk space to free, in bytes
	now      func() time.Time

	mu     sync.Mutex
	looked time.Time
	seen   uint64
	wrote  time.Time // as observed by updateRate
	speed  float64   // smoothed produce rate, in bytes per second
	most   float64   // bytes per second for all uploads; 0 is unlimited
	paid   time.Time // when earlier reservations end
}

// take accounts for reading n bytes and returns how long to wait first.
func (p *pace) take(n int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.now()
	if now.Sub(p.looked) >= paceEvery {
		p.look(now)
	}
	if p.most == 0 {
		return 0
	}
	if p.paid.Before(now) {
		p.paid = now
	}
	wait := p.paid.Sub(now)
	p.paid = p.paid.Add(time.Duration(float64(n) / p.most * float64(time.Second)))
	if wait < paceStep {
		return 0
	}
	return wait
}

// look recomputes the limit from the recent produce rate. Called with mu held.
func (p *pace) look(now time.Time) {
	total := p.appended()
	speed := float64(total-p.seen) / now.Sub(p.looked).Seconds()
	if total != p.seen {
		p.wrote = now
	}
	p.speed += (speed - p.speed) / 4
	p.looked, p.seen = now, total
	p.most = max(paceLeast, paceShare*max(speed, p.speed))
	if now.Sub(p.wrote) >= paceQuiet || p.room() > 0 {
		p.most = 0
	}
}

// paced rate-limits reads of a file. It holds a context because it lives for one upload.
type paced struct {
	ctx  context.Context
	file io.ReaderAt
	pace *pace
}

// Paced wraps file so that reads share the upload rate limit and fail once ctx is done.
func (s *Service) Paced(ctx context.Context, file io.ReaderAt) io.ReaderAt {
	return paced{ctx, file, &s.pace}
}

// ReadAt implements io.ReaderAt.
func (r paced) ReadAt(b []byte, off int64) (int, error) {
	if d := r.pace.take(len(b)); d > 0 {
		_ = pause.For(r.ctx, d)
	}
	if r.ctx.Err() != nil {
		return 0, context.Cause(r.ctx)
	}
	return r.file.ReadAt(b, off)
}
