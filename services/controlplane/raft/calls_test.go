package raft

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestNoDetachedCallOutlivesStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls detachedCalls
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
