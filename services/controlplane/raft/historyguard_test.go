package raft

import (
	"context"
	"log/slog"
	"net"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
)

// Each failure follows as many unanswered comparisons with another broker as can run at a time.
func TestFailedConnectionDoesNotDelayALeader(t *testing.T) {
	failures := map[string]error{"refusing": syscall.ECONNREFUSED, "unresolved": &net.DNSError{IsNotFound: true}}
	dial := func(ctx context.Context, _, address string) (net.Conn, error) {
		if err := failures[address]; err != nil {
			return nil, err
		}
		<-ctx.Done()
		return nil, ctx.Err()
	}
	synctest.Test(t, func(t *testing.T) {
		g := &historyGuard{port: &rafttransport.Port{Dial: dial}, log: slog.New(slog.DiscardHandler)}
		req, began := historyRequest{Entries: []entryID{{Index: 1}}}, time.Now()
		for range maxComparisons {
			go g.askLeader(t.Context(), "silent", req)
		}
		synctest.Wait()
		for address := range failures {
			if got := g.askLeader(t.Context(), address, req); got != verdictUnasked || time.Since(began) > 0 {
				t.Errorf("%s: %s after %v", address, got, time.Since(began))
			}
		}
	})
}
