package raft

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/lni/dragonboat/v4"
)

func TestNoDetachedCallOutlivesStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls libraryCalls
		var ended error
		calls.start(time.Hour, func(ctx context.Context) {
			<-ctx.Done()
			<-time.After(time.Second)
			ended = ctx.Err()
		})
		calls.stop()
		if ended != context.Canceled {
			t.Errorf("the call ended with %v", ended)
		}
		if calls.start(time.Hour, func(context.Context) {}) {
			t.Error("a call started after stop")
		}
	})
}

func TestNoCallOfARequestOverlapsStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls libraryCalls
		isRunning := false
		call := func(ctx context.Context) (struct{}, error) {
			isRunning = true
			<-ctx.Done()
			<-time.After(time.Second)
			isRunning = false
			return struct{}{}, ctx.Err()
		}
		go func() { _, _ = runCall(t.Context(), &calls, time.Hour, call) }()
		synctest.Wait()
		calls.stop()
		if isRunning {
			t.Error("stop returned during a call, want it to wait")
		}
		if _, err := runCall(t.Context(), &calls, time.Hour, call); !errors.Is(err, dragonboat.ErrClosed) {
			t.Errorf("after stop, got %v, want %v", err, dragonboat.ErrClosed)
		}
	})
}
