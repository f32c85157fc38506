package client

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
)

// healthByHost serves health checks. A host without a status is paused.
type healthByHost map[string]string

func (h healthByHost) RoundTrip(r *http.Request) (*http.Response, error) {
	if h[r.URL.Host] == "" {
		<-r.Context().Done()
	}
	if err := r.Context().Err(); err != nil {
		return nil, err
	}
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(h[r.URL.Host]))}, nil
}

func TestWatchdogFiresOnlyIfAnotherBrokerIsHealthier(t *testing.T) {
	inv.Covers(t, "INV-R17")
	for name, tc := range map[string]struct {
		health healthByHost
		wait   time.Duration
		fires  bool
	}{
		"paused":       {healthByHost{"b": "SERVING"}, 0, true},
		"degraded":     {healthByHost{"a": "NOT_SERVING", "b": "SERVING"}, 0, true},
		"slow call":    {healthByHost{"a": "SERVING", "b": "SERVING"}, 0, false},
		"slow network": {healthByHost{}, 0, false},
		"long poll":    {healthByHost{"b": "SERVING"}, time.Minute, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := open(t, "http://a", func(cfg *Config) {
				cfg.Servers = append(cfg.Servers, "http://b")
				cfg.HTTPClient = &http.Client{Transport: tc.health}
			})
			w := watchdog{brokers: c.brokers}
			slowCall := func(ctx context.Context, _ *server) error { return pause.For(ctx, time.Minute) }
			err := AsError("call", w.callWithin(t.Context(), c.brokers.all[0], tc.wait, time.Hour, slowCall))
			if (err != nil) != tc.fires || (err != nil && !(err.Temporary() && err.OutcomeUnknown)) {
				t.Errorf("%s: got %v, want an abandoned call: %v", name, err, tc.fires)
			}
			abandoned := 0
			for w.callWithin(t.Context(), c.brokers.all[0], tc.wait, time.Hour, slowCall) != nil {
				if abandoned++; abandoned > 10 {
					t.Fatalf("%s: the call starves", name)
				}
			}
			if (abandoned > 0) != tc.fires {
				t.Errorf("%s: %d retries at the same broker were abandoned", name, abandoned)
			}
		})
	}
}
