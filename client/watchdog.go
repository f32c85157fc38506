package client

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/internal/pause"
)

// watchdog abandons an overdue call if its broker fails a health check that another broker passes.
// A paused or degraded broker would otherwise cost the whole RequestTimeout. One watchdog serves
// all attempts of an operation. Its patience doubles whenever it fires, so false alarms cannot
// starve a slow call.
type watchdog struct {
	brokers *brokers
	firings int
}

// callWithin runs call with a timeout. wait is how long a healthy broker may hold the call, as in a
// long poll.
func (w *watchdog) callWithin(
	ctx context.Context, s *server, wait, timeout time.Duration, call func(context.Context, *server) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	fired := false
	checked := make(chan struct{})
	overdue := time.AfterFunc(wait+hungAfter<<w.firings, func() {
		defer close(checked)
		for !w.brokers.shouldFailOver(ctx, s) {
			if pause.For(ctx, hungAfter) != nil {
				return
			}
		}
		fired = true
		w.firings++
		cancel()
	})
	err := call(ctx, s)
	if !overdue.Stop() {
		cancel()
		<-checked
	}
	if ce, ok := errors.AsType[*connect.Error](err); fired && err != nil && !(ok && ce.IsRemote()) {
		return connect.NewError(connect.CodeUnavailable, "the call is overdue and the broker fails its health check")
	}
	return err
}

// shouldFailOver reports whether s is unhealthy while another broker is healthy. Concurrent callers
// share one check.
func (b *brokers) shouldFailOver(ctx context.Context, s *server) bool {
	result := b.healthChecks.DoChan(s.base, func() (any, error) {
		b.mu.Lock()
		others := slices.DeleteFunc(slices.Clone(b.all), func(o *server) bool { return o == s || o.failures > 0 })
		b.mu.Unlock()
		isHealthy := func(o *server) bool { return b.checkHealth(ctx, o) }
		return len(others) > 0 && !isHealthy(s) && slices.ContainsFunc(others, isHealthy), nil
	})
	select {
	case r := <-result:
		return r.Val.(bool)
	case <-ctx.Done():
		return false
	}
}

// checkHealth calls the gRPC health service. Any response but NOT_SERVING passes, because a proxy
// may not route it.
func (b *brokers) checkHealth(ctx context.Context, s *server) bool {
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, s.base+"/grpc.health.v1.Health/Check",
		strings.NewReader("{}"))
	if err != nil {
		return false
	}
	req.Header.Set("Content-Type", "application/json")
	res, err := b.pin.Do(req)
	if err != nil {
		return false
	}
	body, err := io.ReadAll(io.LimitReader(res.Body, 1<<10))
	return errors.Join(err, res.Body.Close()) == nil && !bytes.Contains(body, []byte("NOT_SERVING"))
}
