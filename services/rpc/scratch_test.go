package rpc

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestScratchIsBoundedAndGivenBack(t *testing.T) {
	all := newBudget(100)
	ctx, held := withScratch(context.Background(), all, "")
	if b := Scratch(ctx, 30); len(b) != 30 {
		t.Fatalf("%d bytes", len(b))
	}
	if Scratch(ctx, 30) != nil {
		t.Fatal("two times 60 of 100 were given")
	}
	ReleaseScratch(ctx)
	if b := Scratch(ctx, 35); len(b) != 35 {
		t.Error("what was sent is not given back")
	}
	held.release()
	if all.free != 100 || len(all.held) != 0 {
		t.Errorf("what the call held is not given back: %d are free", all.free)
	}
	if b := Scratch(context.Background(), 5); len(b) != 5 {
		t.Error("outside of a call")
	}
}

func TestStalledPeersTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		defer far.Close()
		if _, err := (timeoutConn{near, nil}).Write(make([]byte, 1<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("without a reader, the write returned %v", err)
		}
	})
	read := make(chan error, 1)
	server := httptest.NewServer(limitBodies(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		b := r.Body.(*limitedBody)
		_, err := b.Read(make([]byte, 100))
		if err != nil && !errors.Is(err, io.EOF) || b.until.IsZero() {
			read <- errors.New("a body without a deadline")
			return
		}
		_, err = io.ReadAll(r.Body)
		read <- err
	})))
	defer server.Close()
	res, err := http.Post(server.URL, "text/plain", strings.NewReader(strings.Repeat("x", 1000)))
	if err != nil {
		t.Fatal(err)
	}
	res.Body.Close()
	if err := <-read; err != nil {
		t.Error(err)
	}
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
