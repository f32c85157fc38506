package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"sync/atomic"

	"github.com/malachilog/malachi/client"
)

// Collector accepts OTLP and discards it. A real Collector would take CPU time from the brokers,
// although it usually runs on another machine.
type Collector struct {
	server   *httptest.Server
	hasSpans atomic.Bool
}

func (c *Collector) start() (url string) {
	c.server = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if _, err := io.Copy(io.Discard, r.Body); err == nil && r.URL.Path == "/v1/traces" {
			c.hasSpans.Store(true)
		}
	}))
	return c.server.URL
}

func (c *Collector) stop() {
	if c.server != nil {
		c.server.Close()
	}
}

func (c *Collector) requireSpans(context.Context) error {
	if !c.hasSpans.Load() {
		return errors.New("the brokers have exported no spans")
	}
	return nil
}

// newTraceHeaders returns the context of a new trace. One in 100 is sampled.
func newTraceHeaders() []client.Header {
	id, flags := rand.Uint64(), 0
	if id%100 == 0 {
		flags = 1
	}
	return []client.Header{{Key: "traceparent", Value: fmt.Appendf(nil, "00-%032x-%016x-%02x", id, id, flags)}}
}
