package testcluster

import (
	"context"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// attemptTimeout bounds one attempt of a call, so that a broker that hangs does not hold it.
const attemptTimeout = 30 * time.Second

// OpenClient returns a client that is closed, without a flush, when the test ends.
func OpenClient(t testing.TB, cfg client.Config) *client.Client {
	t.Helper()
	c, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close(t.Context()) }) // the context is canceled by then
	return c
}

// Call makes an idempotent call, and repeats it while an election or a restart can explain its
// failure. Any other error fails the test.
func Call[Request, Response any](
	t testing.TB, method func(context.Context, Request) (Response, error), request Request,
) Response {
	t.Helper()
	return testwait.Value(t, "a call succeeds", func() (Response, error) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), attemptTimeout)
		defer cancel()
		response, err := method(ctx, request)
		if e := client.AsError("call", err); e != nil && !e.Temporary() && !e.OutcomeUnknown && ctx.Err() == nil {
			t.Fatalf("%T: %v", request, err)
		}
		return response, err
	})
}
