package raft

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/lni/dragonboat/v4"

	"github.com/malachilog/malachi/storage"
)

// Read retries a linearizable read until it succeeds or ctx ends. It returns storage.ErrUnavailable
// without a quorum.
func (h *Host) Read(ctx context.Context, shard uint64) (any, error) {
	return retryRead(ctx, h, func(ctx context.Context) (any, error) { return h.nh.SyncRead(ctx, shard, nil) })
}

func retryRead[T any](ctx context.Context, h *Host, read func(context.Context) (T, error)) (T, error) {
	ctx, cancel := h.WithCommandTimeout(ctx)
	defer cancel()
	for {
		v, err := runCall(ctx, &h.calls, h.attemptTimeout(), func(ctx context.Context) (T, error) {
			return overlapAttempts(ctx, h.attemptTimeout(), read)
		})
		switch {
		case err == nil:
			return v, nil
		case errors.Is(err, dragonboat.ErrClosed):
			return v, storage.ErrClosed
		case errors.Is(err, storage.ErrNewerFormat), errors.Is(err, storage.ErrClosed),
			errors.Is(err, storage.ErrCorrupt):
			return v, err // the state machine has stopped
		case !Pause(ctx, err):
			return v, requestError(ctx, err, false)
		}
	}
}

// attemptTimeout is the longest that a read can take. On a follower it needs two round trips, and a
// group keeps its leader only while each is shorter than an election timeout.
func (h *Host) attemptTimeout() time.Duration { return 2 * max(h.cfg.ElectionTimeout, time.Second) }

// overlapAttempts calls read every ReadAttempt, and returns the first result. A dropped request
// looks like a slow one, so earlier attempts continue: abandoning them would fail every read on a
// congested link.
func overlapAttempts[T any](
	ctx context.Context, timeout time.Duration, read func(context.Context) (T, error),
) (v T, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ticker := time.NewTicker(ReadAttempt)
	defer ticker.Stop()
	var attempts sync.WaitGroup
	var first sync.Once
	for {
		attempts.Go(func() {
			got, failure := read(ctx)
			first.Do(func() { v, err = got, failure })
			cancel()
		})
		select {
		case <-ticker.C:
		case <-ctx.Done():
			attempts.Wait()
			return v, err
		}
	}
}
