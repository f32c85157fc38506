package gate

// This file ends idle streams whose callers have lost their rights. Rights end only when a
// credential expires or the access state changes, so a stream costs nothing in between.

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

// minEpoch limits how often all streams are checked, because each logout can change the state. No
// record is sent meanwhile to a caller without rights: see pass.Sending.
const minEpoch = 500 * time.Millisecond

// epoch is the time between two changes of the access state.
type epoch struct {
	ctx context.Context // canceled by the next change
	end context.CancelFunc
}

func newEpoch() *epoch {
	ctx, end := context.WithCancel(context.Background())
	return &epoch{ctx, end}
}

// WatchState authorizes all streams again after each change of the access state, until ctx is done.
// changed must be signaled whenever Deps.State may have a new result.
func (g *Gate) WatchState(ctx context.Context, changed <-chan struct{}) {
	version := g.startEpoch()
	for {
		for g.deps.State().Version() == version {
			select {
			case <-changed:
			case <-ctx.Done():
				return
			}
		}
		version = g.startEpoch()
		if pause.For(ctx, minEpoch) != nil {
			return
		}
	}
}

// startEpoch ends the current epoch, and returns a version that all streams are checked against.
func (g *Gate) startEpoch() (version uint64) {
	version = g.deps.State().Version()
	g.epoch.Swap(newEpoch()).end()
	return version
}

// scheduleRecheck calls recheck when an epoch ends or the credential expires. The epoch must have
// been loaded before the last authorization, so that no change falls in between. The caller holds
// mu.
func (p *pass) scheduleRecheck(stream context.Context, authorized *epoch) {
	valid, release := authorized.ctx, func() {}
	// An expired credential that the mode tolerates would be checked without end.
	if expires := p.findExpiry(); expires != 0 && p.isEnforced() {
		valid, release = context.WithDeadline(valid, time.Unix(0, int64(expires)))
	}
	stop := context.AfterFunc(valid, func() {
		if !p.gate.deps.Supervisor.Guard(stream, "stream-authorization", func() { p.recheck(stream) }) {
			p.cancel() // the caller may have lost its rights
		}
	})
	p.stopRecheck = func() {
		stop()
		release()
	}
}

// recheck ends a stream whose caller has lost its rights.
func (p *pass) recheck(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if ctx.Err() != nil {
		return
	}
	current := p.gate.epoch.Load()
	if p.revoked = p.authorize(ctx); p.revoked != nil {
		p.cancel()
		return
	}
	p.scheduleRecheck(ctx, current)
}
