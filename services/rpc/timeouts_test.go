package rpc

import (
	"context"
	"errors"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"
)

func TestStalledPeersTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		defer far.Close()
		if _, err := (timeoutConn{near, nil}).Write(make([]byte, 1<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("without a reader, the write returned %v", err)
		}
	})
}

func TestServerDeadlinePrecedesCallerDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct{ patience, ends time.Duration }{
			{10 * time.Second, 10*time.Second - responseMargin},
			{80 * time.Millisecond, 70 * time.Millisecond},
		} {
			caller, cancel := context.WithTimeout(t.Context(), c.patience)
			ctx, stop := withResponseMargin(caller)
			from := time.Now()
			<-ctx.Done()
			if took := time.Since(from); took != c.ends || caller.Err() != nil {
				t.Errorf("a call with %v ends after %v, want %v; the caller: %v",
					c.patience, took, c.ends, caller.Err())
			}
			stop()
			cancel()
		}
		ctx, stop := withResponseMargin(t.Context())
		defer stop()
		if _, ok := ctx.Deadline(); ok {
			t.Error("a call without a deadline has got one")
		}
	})
}
