package session

import (
	"context"
	"errors"
	"iter"
	"net/url"
	"slices"
	"syscall"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/host/transport"
)

// Method is a method of one of a session's clients, such as s.Admin().ListTopics.
type Method[Req, Resp any] func(context.Context, Req) (Resp, error)

// Call makes one call of any service, and allows each attempt CallTimeout. op names the operation
// in errors.
func Call[Req, Resp any](ctx context.Context, s *Session, op string, method Method[Req, Resp], req Req) (Resp, error) {
	return CallWithTimeout(ctx, s, CallTimeout, op, method, req)
}

// CallWithTimeout is Call with another timeout.
func CallWithTimeout[Req, Resp any](
	ctx context.Context, s *Session, timeout time.Duration, op string, method Method[Req, Resp], req Req,
) (resp Resp, err error) {
	err = s.callWithRetry(ctx, timeout, op, req, func(ctx context.Context) (err error) {
		resp, err = method(ctx, req)
		return err
	})
	return resp, err
}

// CallAdmin opens a session for a single Call of AdminService. Because no client exists yet, method
// is a method expression, such as malachiv1connect.AdminServiceClient.ListTopics.
func CallAdmin[Req, Resp any](
	cmd *cobra.Command, op string,
	method func(malachiv1connect.AdminServiceClient, context.Context, Req) (Resp, error), req Req,
) (resp Resp, err error) {
	err = With(cmd, func(s *Session) error {
		return s.callWithRetry(cmd.Context(), CallTimeout, op, req, func(ctx context.Context) (err error) {
			resp, err = method(s.Admin(), ctx, req)
			return err
		})
	})
	return resp, err
}

type (
	listRequest  interface{ GetPage() *v1.PageRequest }
	listResponse interface{ GetNextPageToken() string }
)

// Pages yields the pages of a list from the first to the last, with one Call for each. It stops
// after an error. req must have a Page, whose token Pages overwrites.
func Pages[Req listRequest, Resp listResponse](
	ctx context.Context, s *Session, op string, method Method[Req, Resp], req Req,
) iter.Seq2[Resp, error] {
	return func(yield func(Resp, error) bool) {
		next := req.GetPage()
		next.PageToken = ""
		for {
			page, err := Call(ctx, s, op, method, req)
			if !yield(page, err) || err != nil || page.GetNextPageToken() == "" {
				return
			}
			next.PageToken = page.GetNextPageToken()
		}
	}
}

// callWithRetry tries each broker in turn while the call has had no effect, and waits for brokers
// that are starting and for rate limits.
func (s *Session) callWithRetry(
	ctx context.Context, timeout time.Duration, op string, request any, call func(context.Context) error,
) error {
	began, notified := time.Now(), false
	var before error
	for tries := 1; ; tries++ {
		bounded, cancel := context.WithTimeout(ctx, timeout)
		err := s.checkLevel(bounded, request)
		if err == nil {
			err = call(bounded)
		}
		cancel()
		err = exit.Failed(ctx, s.Server, op, err)
		if e, ok := errors.AsType[*client.Error](err); ok && e.Is(client.ErrOverloaded) && !e.OutcomeUnknown &&
			s.Tell != nil && e.RetryDelay > 0 && time.Since(began)+e.RetryDelay < min(timeout, CallTimeout) {
			_ = pause.For(ctx, max(e.RetryDelay, startupPollInterval)) // the next call reports a cancellation
			continue
		}
		if isSafeToRetry(err) && isBrokerError(before) && !isBrokerError(err) {
			err = before // a broker's error is more informative than a connection failure
		}
		before = err
		if tries < len(s.cfg.Servers) && isSafeToRetry(err) {
			continue // with the next broker
		}
		if waited := time.Since(began); waited >= min(s.startupWait(err), timeout) {
			return err
		} else if waited > time.Second && !notified {
			notified = true
			terminal.Say(s.Tell, "waiting for the broker at %s: %s", s.Server, exit.Message(err))
		}
		_ = pause.For(ctx, startupPollInterval) // the next call reports a cancellation
	}
}

// isBrokerError reports whether err came from a broker.
func isBrokerError(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason != v1.Reason_REASON_UNSPECIFIED
}

// isSafeToRetry reports whether the call had no effect and may succeed on another broker.
func isSafeToRetry(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && !e.OutcomeUnknown && e.Code == connect.CodeUnavailable
}

const (
	// startWait is how long to wait for a broker that reports that it is starting.
	startWait = 30 * time.Second
	// dialWait is how long to wait for a local broker to listen. A script may have just started it.
	dialWait            = time.Second
	startupPollInterval = 50 * time.Millisecond
)

// startupWait returns how long to retry err, or 0 if it does not indicate a starting broker.
func (s *Session) startupWait(err error) time.Duration {
	e, ok := errors.AsType[*client.Error](err)
	if !ok || s.Tell == nil {
		return 0
	}
	if e.Metadata[rpc.Starting] != "" {
		return startWait
	}
	local := func(server string) bool {
		u, err := url.Parse(server)
		return err == nil && transport.IsLoopback(u.Hostname())
	}
	if errors.Is(e, syscall.ECONNREFUSED) && slices.ContainsFunc(s.cfg.Servers, local) {
		return dialWait
	}
	return 0
}
