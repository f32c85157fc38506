package client

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

// maxBurstWait limits how long a bundle waits for the other batches of its burst.
const maxBurstWait = 20 * time.Millisecond

// burst counts the lanes that one Produce call has started, until each has built its batch. Their
// bundles wait for the last of them, so that each broker gets one request.
type burst struct {
	left atomic.Int32
	done chan struct{} // closed when left reaches zero
}

// startBurst makes a burst of the held lanes that will send a small batch as soon as they are
// released. A few lanes are not worth a bundle.
func startBurst(held []*lane) {
	if len(held) <= bundleAbove {
		return
	}
	b := &burst{done: make(chan struct{})}
	b.left.Store(1) // so that it cannot end before all lanes have joined
	for _, l := range held {
		l.joinBurst(b)
	}
	b.leave()
}

func (l *lane) joinBurst(b *burst) {
	l.mu.Lock()
	defer l.mu.Unlock()
	isIdle := l.inFlight == nil && !l.blocked && len(l.queue) == 1
	if !isIdle || l.holds > 1 || l.topic.client.cfg.Linger > 0 {
		return
	}
	if p := l.queue[0]; !p.full && p.burst == nil && p.builder.Bytes() < largeBatchBytes {
		b.left.Add(1)
		p.burst = b
	}
}

// leaveBurst stops the bundles from waiting for p. Only the lane's goroutine may call it.
func (p *pendingBatch) leaveBurst() {
	if p.burst != nil {
		p.burst.leave()
		p.burst = nil
	}
}

func (b *burst) leave() {
	if b.left.Add(-1) == 0 {
		close(b.done)
	}
}

// linger waits for more batches of a bundle: for the rest of the burst, or briefly if b is nil.
func (b *burst) linger(ctx context.Context) {
	if b == nil {
		_ = pause.For(ctx, bundleLinger) // the call reports a closed client
		return
	}
	limit := time.NewTimer(maxBurstWait)
	defer limit.Stop()
	select {
	case <-b.done:
	case <-limit.C:
	case <-ctx.Done():
	}
}
