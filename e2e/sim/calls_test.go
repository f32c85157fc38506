package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The times that the manual states. They include all retries, but not a stall.
const (
	// failoverTime is the longest stall after a broker has become unresponsive (measurements.md).
	failoverTime = 14 * time.Second
	// requestTimeout limits one attempt of the SDK, and deliveryTimeout all of them (producing.md).
	requestTimeout  = 10 * time.Second
	deliveryTimeout = 2 * time.Minute

	// claimWait is how long a started broker waits before it uploads (disaster-recovery.md).
	claimWait = 10 * time.Second

	// callTime allows for an attempt that starts just before the end of a failover.
	callTime = failoverTime + requestTimeout
	// kafkaTime allows for a client that waits for an unresponsive broker for a minute (kafka.md).
	kafkaTime = failoverTime + time.Minute
	// bucketTime is for calls that first reach the metadata, and then a bucket.
	bucketTime = 2*callTime + claimWait
	// commandTime is for commands that make many calls. The manual states no time for them.
	commandTime = deliveryTimeout
)

// checkTime returns err, or a violation if a call has succeeded too late.
func (r *run) checkTime(what string, began time.Time, limit time.Duration, err error) error {
	if took := r.measure(began); err == nil && took > limit {
		return model.Violate("slow", "%s took %v, and the manual allows %v", what, took, limit)
	}
	return err
}

// newContext returns a context for one operation. Any goroutine may call it.
func (r *run) newContext() context.Context {
	ctx, cancel := context.WithTimeout(r.t.Context(), deliveryTimeout)
	r.t.Cleanup(cancel)
	return ctx
}

// errNotYet makes retry repeat an attempt.
var errNotYet = errors.New("not yet")

// retry repeats an attempt while its error is temporary, as a careful user would. It returns a
// final error, and ends the run if there is no result within the limit.
func (r *run) retry(what string, limit time.Duration, attempt func(context.Context) error) error {
	for began := time.Now(); ; r.world.Sleep(500 * time.Millisecond) {
		limited, cancel := context.WithTimeout(r.t.Context(), max(limit/3, requestTimeout))
		err := attempt(limited)
		timedOut := limited.Err() != nil
		cancel()
		if err == nil || (!timedOut && !isTemporary(err)) {
			r.must(r.checkTime(what, began, limit, nil))
			if err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
			return nil
		}
		if r.measure(began) >= limit {
			r.violate("slow", "%s has not succeeded within %v: %v", what, limit, err)
		}
	}
}

func isTemporary(err error) bool {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return code.Retriable
	}
	if _, ok := errors.AsType[*model.Violation](err); ok {
		return false
	}
	return errors.Is(err, errNotYet) || client.AsError("", err).Temporary()
}

// try makes an RPC that may be refused.
func try[Q, R any](r *run, method func(context.Context, Q) (R, error), request Q) (response R, err error) {
	limit := callTime
	switch any(request).(type) {
	case *v1.SweepBucketsRequest, *v1.TrimTopicRequest, *v1.EraseKeyRequest, *v1.PlanRestoreRequest:
		limit = bucketTime
	}
	err = r.retry(fmt.Sprintf("%T", request), limit, func(ctx context.Context) (err error) {
		response, err = method(ctx, request)
		return err
	})
	return response, err
}

// call makes an RPC that must succeed.
func call[Q, R any](r *run, method func(context.Context, Q) (R, error), request Q) R {
	response, err := try(r, method, request)
	r.must(err)
	return response
}

// isRefused reports whether a request has failed, which it may do only because of a precondition.
func (r *run) isRefused(err error) bool {
	if err != nil && !errors.Is(err, kerr.PolicyViolation) && !errors.Is(err, kerr.TopicDeletionDisabled) &&
		client.AsError("", err).Code != connect.CodeFailedPrecondition {
		r.must(err)
	}
	return err != nil
}

// ignoreNotFound accepts the retry of a deletion.
func ignoreNotFound(err error) error {
	if err != nil && client.AsError("", err).Code == connect.CodeNotFound {
		return nil
	}
	return err
}

// The exit codes of the CLI.
const exitConflict, exitUnavailable, exitPartly, exitGap = 5, 6, 7, 8

// command runs a CLI command, and returns its exit code, which must be 0 or one of the accepted. It
// repeats one that has failed temporarily during a fault.
func (r *run) command(limit time.Duration, args []string, accepted ...int) (code int) {
	r.must(r.retry(step(args).String(), limit, func(ctx context.Context) error {
		calm, result := r.isCalm(), r.cluster.RunCommand(ctx, args...)
		isAcceptedRisk := hasOnlyRisks(result) && slices.Contains(accepted, exitRisks)
		if code = result.ExitCode; code == 0 || isAcceptedRisk || slices.Contains(accepted, code) {
			return ctx.Err() // an interrupted command can exit with 0
		}
		return requireExitCode(args, result, calm)
	}))
	return code
}

// requireExitCode returns nil for a success, and errNotYet for a failure that a fault explains.
func requireExitCode(args []string, result world.Result, calm bool) error {
	switch code := result.ExitCode; {
	case code == 0:
		return nil
	case !calm && (code == exitUnavailable || code == exitPartly):
		return fmt.Errorf("%w: %w\n%s", errNotYet, result.Err(), result.Stdout)
	}
	return model.Violate("failed", "%s: %v\n%s", step(args), result.Err(), result.Stdout)
}
