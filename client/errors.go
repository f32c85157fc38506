package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connectproto"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// Errors to compare with errors.Is.
var (
	// ErrClosed: the client is closed or closing.
	ErrClosed = storage.ErrClosed
	// ErrOutcomeUnknown: the record was sent, and may or may not have been stored.
	ErrOutcomeUnknown = storage.ErrOutcomeUnknown
	// ErrInvalid: an argument, record or cursor is malformed.
	ErrInvalid = storage.ErrInvalid
	// ErrTooLarge: a limit is exceeded. The text names it.
	ErrTooLarge = storage.ErrTooLarge
	// ErrTopicNotFound: the topic does not exist.
	ErrTopicNotFound = storage.ErrTopicNotFound
	// ErrTopicExists: the topic already exists.
	ErrTopicExists = storage.ErrTopicExists
	// ErrPolicyNotFound: the policy does not exist.
	ErrPolicyNotFound = storage.ErrPolicyNotFound
	// ErrConflict: the resource was modified concurrently, or its state forbids the operation.
	ErrConflict = storage.ErrConflict
	// ErrConditionFailed: ProduceIf stored nothing. The error is a *ConditionError.
	ErrConditionFailed = errors.New("condition failed")
	// ErrStaleSequence: another transaction has taken the sequence of a NamedProducer.
	ErrStaleSequence = storage.ErrStaleSequence
	// ErrUnavailable: a required part of the cluster is unreachable.
	ErrUnavailable = storage.ErrUnavailable
	// ErrOverloaded: the cluster is at its limit of concurrent work, or the user at a rate limit.
	ErrOverloaded = storage.ErrOverloaded
	// ErrDiskFull: no eligible broker has free disk space, or the rest is reserved for staged
	// transactions or for other topics.
	ErrDiskFull = storage.ErrDiskFull
	// ErrCorrupt: stored data fails verification.
	ErrCorrupt = storage.ErrCorrupt
	// ErrNewerFormat: stored data needs a newer version of the client.
	ErrNewerFormat = storage.ErrNewerFormat
	// ErrUnauthenticated: the credential is missing, malformed, unknown, expired or revoked.
	ErrUnauthenticated = errors.New("unauthenticated")
	// ErrTokenExpired: Config.Credential kept returning an expired token. Such an error also
	// matches ErrUnauthenticated.
	ErrTokenExpired = errors.New("the token has expired")
	// ErrPermissionDenied: the caller lacks a grant, which Error.Metadata["grant"] names.
	ErrPermissionDenied = errors.New("permission denied")
	// ErrUserNotFound: the user does not exist.
	ErrUserNotFound = errors.New("user not found")
	// ErrUserExists: the user already exists.
	ErrUserExists = errors.New("user exists")
	// ErrPlaintext: Config has a credential and an http server other than loopback.
	ErrPlaintext = errors.New("the credential would be sent unencrypted: use https, or set AllowPlaintext")
)

// The default limits of a record. A topic can allow more, with max.message.bytes or its policy's
// record_max_bytes. Otherwise Produce rejects a record that exceeds one without sending it.
const (
	// MaxRecordBytes is the size of a record: key, value and headers.
	MaxRecordBytes = storage.MaxRecordBytes
	// MaxKeyBytes is the size of a key.
	MaxKeyBytes = storage.MaxKeyBytes
	// MaxHeaders is the number of headers of a record.
	MaxHeaders = storage.MaxHeaders
	// MaxHeaderKeyBytes is the size of a header's key.
	MaxHeaderKeyBytes = storage.MaxHeaderKey
)

// MaxLargeRecordBytes is the size of the largest record that a topic can allow.
const MaxLargeRecordBytes = storage.MaxLargeRecordBytes

// Error is the final failure of a call or batch: it is not retryable, or DeliveryTimeout has
// expired.
type Error struct {
	// Op is the failed operation, such as "produce" or "fetch".
	Op string
	// Code is the Connect status code.
	Code connect.Code
	// Reason is the broker's error reason, or REASON_UNSPECIFIED if there is none or no broker
	// responded.
	Reason malachiv1.Reason
	// Message is the text of the broker's error or of the local error.
	Message string
	// Metadata holds details of the reason. It may be nil.
	Metadata map[string]string
	// RetryDelay is the backoff that the broker recommends, or 0.
	RetryDelay time.Duration
	// OutcomeUnknown: the append may have happened.
	OutcomeUnknown bool
	// OtherRecord: the broker refused another record of the same batch, which Message describes.
	// This one may be valid, and can be produced again. See Config.FailWholeBatch.
	OtherRecord bool

	cause error
	local bool // the error did not come from a broker
}

// Error is "op: code (REASON): message", and says when the outcome is unknown.
func (e *Error) Error() string {
	s := e.Op + ": " + e.Code.String()
	if e.Reason != malachiv1.Reason_REASON_UNSPECIFIED {
		s += " (" + e.Reason.String() + ")"
	}
	if e.Message != "" {
		s += ": " + e.Message
	}
	if e.OutcomeUnknown {
		s += "; outcome unknown"
	}
	return s
}

// Unwrap returns the local cause, such as a network error, or nil.
func (e *Error) Unwrap() error { return e.cause }

// sentinels maps reasons to the errors that they match.
var sentinels = map[malachiv1.Reason]error{
	malachiv1.Reason_INVALID_ARGUMENT:   storage.ErrInvalid,
	malachiv1.Reason_INVALID_TOPIC_NAME: storage.ErrInvalid,
	malachiv1.Reason_INVALID_CURSOR:     storage.ErrInvalid,
	malachiv1.Reason_INVALID_BATCH:      storage.ErrInvalid,
	malachiv1.Reason_INVALID_RECORD:     storage.ErrInvalid,
	malachiv1.Reason_UNKNOWN_CODEC:      storage.ErrInvalid,
	malachiv1.Reason_BEYOND_END:         storage.ErrBeyondEnd,
	malachiv1.Reason_LIMIT_EXCEEDED:     storage.ErrTooLarge,
	malachiv1.Reason_TOPIC_NOT_FOUND:    storage.ErrTopicNotFound,
	malachiv1.Reason_TOPIC_EXISTS:       storage.ErrTopicExists,
	malachiv1.Reason_POLICY_NOT_FOUND:   storage.ErrPolicyNotFound,
	malachiv1.Reason_POLICY_UNRESOLVED:  storage.ErrPolicyUnresolved,
	malachiv1.Reason_CONFLICT:           storage.ErrConflict,
	malachiv1.Reason_CONDITION_FAILED:   ErrConditionFailed,
	malachiv1.Reason_STALE_SEQUENCE:     storage.ErrStaleSequence,
	malachiv1.Reason_UNAVAILABLE:        storage.ErrUnavailable,
	malachiv1.Reason_NO_QUORUM:          storage.ErrUnavailable,
	malachiv1.Reason_RANGE_BLOCKED:      storage.ErrUnavailable,
	malachiv1.Reason_SHUTTING_DOWN:      storage.ErrUnavailable,
	malachiv1.Reason_STALE_ROUTE:        storage.ErrStaleRoute,
	malachiv1.Reason_OVERLOADED:         storage.ErrOverloaded,
	malachiv1.Reason_DISK_FULL:          storage.ErrDiskFull,
	malachiv1.Reason_STORAGE_FAILED:     storage.ErrStorageFailed,
	malachiv1.Reason_DATA_CORRUPT:       storage.ErrCorrupt,
	malachiv1.Reason_UNAUTHENTICATED:    ErrUnauthenticated,
	malachiv1.Reason_TOKEN_EXPIRED:      ErrTokenExpired,
	malachiv1.Reason_PERMISSION_DENIED:  ErrPermissionDenied,
	malachiv1.Reason_USER_NOT_FOUND:     ErrUserNotFound,
	malachiv1.Reason_USER_EXISTS:        ErrUserExists,
}

// Is matches ErrOutcomeUnknown by the flag, and the other errors of this package by reason.
func (e *Error) Is(target error) bool {
	if target == ErrOutcomeUnknown {
		return e.OutcomeUnknown
	}
	s, ok := sentinels[e.Reason]
	return ok && (target == s || (target == ErrUnauthenticated && s == ErrTokenExpired))
}

// AsError converts the error of a generated client to an *Error. It returns nil for nil.
func AsError(op string, err error) *Error {
	if err == nil {
		return nil
	}
	// First, because Config.Credential may return the *Error of another client.
	if e, ok := errors.AsType[credentialError](err); ok {
		return e.describe(op)
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	e := &Error{
		Op:             op,
		Code:           connect.CodeOf(err),
		Message:        err.Error(),
		cause:          err,
		local:          true,
		OutcomeUnknown: !neverSent(err),
	}
	ce, ok := errors.AsType[*connect.Error](err)
	if !ok {
		return e
	}
	e.Message, e.local = ce.Message(), !isFromServer(ce)
	e.OutcomeUnknown = e.OutcomeUnknown && !(isFromServer(ce) && isRejection(ce.Code())) &&
		ce.Code() != connect.CodePermissionDenied
	switch {
	case isTruncated(ce):
		e.Code = connect.CodeUnavailable
	case errors.Is(err, errProxyLimit):
		e.Reason = malachiv1.Reason_LIMIT_EXCEEDED
		e.OutcomeUnknown, e.local = false, false // the server is reachable
	}
	for _, d := range ce.Details() {
		m, err := connectproto.UnmarshalErrorDetail(d)
		if err != nil {
			continue // unknown detail type
		}
		if d, ok := m.(*malachiv1.ErrorDetail); ok {
			e.setDetail(d)
			e.cause = nil // the detail supersedes it
		}
	}
	return e
}

// isFromServer reports whether an error was decoded from a response. A program's own transport also
// marks a failed connection or a truncated response as remote, but those have a cause. It does the
// same for the page of a proxy.
func isFromServer(e *connect.Error) bool {
	return e.IsRemote() && e.Unwrap() == nil && !isForeignPage(e)
}

// batchError converts the per-batch error of an otherwise successful request.
func batchError(pe *malachiv1.ProduceError) *Error {
	e := &Error{Op: "produce", Message: pe.GetMessage()}
	if e.Code.UnmarshalText([]byte(pe.GetCode())) != nil {
		e.Code = connect.CodeUnknown
	}
	e.setDetail(pe.GetDetail())
	return e
}

func (e *Error) setDetail(d *malachiv1.ErrorDetail) {
	e.Reason, e.Metadata, e.OutcomeUnknown = d.GetReason(), d.GetMetadata(), d.GetOutcomeUnknown()
	e.RetryDelay = max(d.GetRetryDelay().AsDuration(), 0)
}

// isRejection reports whether code guarantees that the broker did not apply the request.
func isRejection(code connect.Code) bool {
	switch code {
	case connect.CodeInvalidArgument, connect.CodeNotFound, connect.CodeAlreadyExists, connect.CodePermissionDenied,
		connect.CodeResourceExhausted, connect.CodeFailedPrecondition, connect.CodeOutOfRange,
		connect.CodeUnimplemented,
		connect.CodeUnauthenticated:
		return true
	}
	return false
}

// neverSent reports whether the request certainly did not reach a server.
func neverSent(err error) bool {
	if errors.As(err, new(unsentError)) {
		return true
	}
	if wrong, ok := errors.AsType[*wrongClusterError](err); ok {
		return wrong.refused
	}
	for _, handshake := range []error{ErrWantsTLS, ErrSpeaksNoTLS, ErrUntrusted, ErrOtherName} {
		if errors.Is(err, handshake) {
			return true
		}
	}
	op, ok := errors.AsType[*net.OpError](err)
	return ok && (op.Op == "dial" || op.Op == "proxyconnect")
}

// Temporary reports whether a retry may succeed. If OutcomeUnknown is set, a retry may apply the
// operation twice.
func (e *Error) Temporary() bool {
	switch e.Reason {
	case malachiv1.Reason_UNAVAILABLE, malachiv1.Reason_NO_QUORUM, malachiv1.Reason_STALE_ROUTE,
		malachiv1.Reason_OVERLOADED,
		malachiv1.Reason_DISK_FULL, malachiv1.Reason_STORAGE_FAILED, malachiv1.Reason_SHUTTING_DOWN,
		malachiv1.Reason_DEADLINE,
		malachiv1.Reason_RANGE_BLOCKED, malachiv1.Reason_WRONG_CLUSTER:
		return true
	case malachiv1.Reason_REASON_UNSPECIFIED:
	default:
		_, known := malachiv1.Reason_name[int32(e.Reason)]
		return !known && e.RetryDelay > 0 // a reason of a later version
	}
	switch e.Code {
	case connect.CodeUnavailable, connect.CodeDeadlineExceeded, connect.CodeAborted:
		return true
	case connect.CodeResourceExhausted:
		return !e.local && e.RetryDelay > 0
	case connect.CodeUnknown, connect.CodeCanceled:
		return e.local // a connection that broke
	}
	return e.RetryDelay > 0
}

// backoff is the wait between attempts.
type backoff struct {
	pause.Backoff
	client   *Client
	since    time.Time // of the first failure
	renewals int       // retries after TOKEN_EXPIRED
}

func (c *Client) backoff() backoff {
	return backoff{Backoff: pause.Backoff{First: c.cfg.MinBackoff, Max: c.cfg.MaxBackoff}, client: c}
}

// allowsRetry reports whether another attempt should follow e. That attempt asks for the credential
// again, which may replace an expired token.
func (b *backoff) allowsRetry(e *Error) bool {
	if e.Reason != malachiv1.Reason_TOKEN_EXPIRED {
		return e.Temporary()
	}
	b.renewals++
	return b.renewals <= maxRenewals
}

// blamesBroker reports whether a retry should prefer another broker. Moving would evade a rate
// limit and does not help an expired token.
func (e *Error) blamesBroker() bool {
	return e.Reason != malachiv1.Reason_OVERLOADED && e.Reason != malachiv1.Reason_TOKEN_EXPIRED
}

// wait sleeps before the next attempt, at least as long as the server asked. It reports whether
// there is time for one more before the deadline. The last failure may be nil.
func (b *backoff) wait(ctx context.Context, last *Error, deadline time.Time) bool {
	var retryAfter time.Duration
	if last != nil {
		retryAfter = last.RetryDelay
		b.logLongRetry(last)
	}
	// An attempt that is cut off immediately would only make the outcome unknown.
	left := time.Until(deadline) - min(b.Max, b.client.cfg.DeliveryTimeout/16)
	if left <= retryAfter {
		return false
	}
	return pause.For(ctx, min(max(b.Next(), retryAfter), left)) == nil
}

func (b *backoff) logLongRetry(last *Error) {
	if b.since.IsZero() {
		b.since = time.Now()
	} else if elapsed := time.Since(b.since); elapsed > longRetry {
		b.client.warnings.retries.add(1, "for", elapsed.Round(time.Second), "error", last)
	}
}

// Failure is one record that was not acknowledged.
type Failure struct {
	// Index is the record's index in the arguments of Produce.
	Index int
	Err   error
}

// Failures is the error of Produce when some of several records failed. The others are stored.
type Failures struct {
	Failed []Failure
	// Of is the total number of records in the call.
	Of int
}

// Error returns the number of failures and the first one's message.
func (f *Failures) Error() string {
	return fmt.Sprintf("%d of %d records failed: first, record %d: %v",
		len(f.Failed), f.Of, f.Failed[0].Index, f.Failed[0].Err)
}

// Unwrap returns the errors of the failed records, without consecutive duplicates.
func (f *Failures) Unwrap() []error {
	var out []error
	for _, r := range f.Failed {
		if len(out) == 0 || out[len(out)-1] != r.Err { // records of a batch share one error
			out = append(out, r.Err)
		}
	}
	return out
}
