// Package rpc holds the transport code that the services share: the mapping of errors to Connect
// codes and Reasons; the HTTP handler with its limits, codecs, CORS, health and reflection; payload
// conversion; and calls between brokers.
package rpc

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connectproto"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// codes gives each Reason its Connect code. This is the only place where codes are assigned.
var codes = map[v1.Reason]connect.Code{
	v1.Reason_INVALID_ARGUMENT:    connect.CodeInvalidArgument,
	v1.Reason_INVALID_TOPIC_NAME:  connect.CodeInvalidArgument,
	v1.Reason_INVALID_CURSOR:      connect.CodeInvalidArgument,
	v1.Reason_BEYOND_END:          connect.CodeOutOfRange,
	v1.Reason_UNKNOWN_RANGE:       connect.CodeInvalidArgument,
	v1.Reason_INVALID_BATCH:       connect.CodeInvalidArgument,
	v1.Reason_INVALID_RECORD:      connect.CodeInvalidArgument,
	v1.Reason_INVALID_JSON_NUMBER: connect.CodeInvalidArgument,
	v1.Reason_LIMIT_EXCEEDED:      connect.CodeResourceExhausted,
	v1.Reason_UNKNOWN_CODEC:       connect.CodeInvalidArgument,
	v1.Reason_TOPIC_NOT_FOUND:     connect.CodeNotFound,
	v1.Reason_TOPIC_EXISTS:        connect.CodeAlreadyExists,
	v1.Reason_CONFLICT:            connect.CodeFailedPrecondition,
	v1.Reason_CONSENT_REQUIRED:    connect.CodeFailedPrecondition,
	v1.Reason_SEGMENT_NOT_FOUND:   connect.CodeNotFound,
	v1.Reason_RANGE_NOT_FOUND:     connect.CodeNotFound,
	v1.Reason_BROKER_NOT_FOUND:    connect.CodeNotFound,
	v1.Reason_POLICY_NOT_FOUND:    connect.CodeNotFound,
	v1.Reason_POLICY_UNRESOLVED:   connect.CodeFailedPrecondition,
	v1.Reason_RECORD_NOT_FOUND:    connect.CodeNotFound,
	v1.Reason_SCHEMA_NOT_FOUND:    connect.CodeNotFound,
	v1.Reason_GROUP_NOT_FOUND:     connect.CodeNotFound,
	v1.Reason_MEMBER_GONE:         connect.CodeFailedPrecondition,
	v1.Reason_NOT_OWNER:           connect.CodeFailedPrecondition,
	v1.Reason_GROUP_HAS_MEMBERS:   connect.CodeFailedPrecondition,
	v1.Reason_UNAVAILABLE:         connect.CodeUnavailable,
	v1.Reason_NO_QUORUM:           connect.CodeUnavailable,
	v1.Reason_STALE_ROUTE:         connect.CodeUnavailable,
	v1.Reason_OVERLOADED:          connect.CodeResourceExhausted,
	v1.Reason_DISK_FULL:           connect.CodeResourceExhausted,
	v1.Reason_STORAGE_FAILED:      connect.CodeUnavailable,
	v1.Reason_SHUTTING_DOWN:       connect.CodeUnavailable,
	v1.Reason_DEADLINE:            connect.CodeDeadlineExceeded,
	v1.Reason_RANGE_BLOCKED:       connect.CodeUnavailable,
	v1.Reason_WRONG_CLUSTER:       connect.CodeUnavailable,
	v1.Reason_DATA_LOST:           connect.CodeDataLoss,
	v1.Reason_DATA_TRIMMED:        connect.CodeDataLoss,
	v1.Reason_DATA_CORRUPT:        connect.CodeDataLoss,
	v1.Reason_STALE_SEQUENCE:      connect.CodeFailedPrecondition,
	v1.Reason_FENCED_PRODUCER:     connect.CodeFailedPrecondition,
	v1.Reason_CONDITION_FAILED:    connect.CodeFailedPrecondition,
	v1.Reason_RESPLIT:             connect.CodeUnavailable,
	v1.Reason_VNODE_NOT_FOUND:     connect.CodeNotFound,
	v1.Reason_TOKEN_OUT_OF_RANGE:  connect.CodeOutOfRange,
	v1.Reason_TOKEN_TAKEN:         connect.CodeAlreadyExists,
	v1.Reason_SPLIT_IN_PROGRESS:   connect.CodeFailedPrecondition,
	v1.Reason_ARC_TOO_LARGE:       connect.CodeFailedPrecondition,
	v1.Reason_UNAUTHENTICATED:     connect.CodeUnauthenticated,
	v1.Reason_TOKEN_EXPIRED:       connect.CodeUnauthenticated,
	v1.Reason_PERMISSION_DENIED:   connect.CodePermissionDenied,
	v1.Reason_USER_NOT_FOUND:      connect.CodeNotFound,
	v1.Reason_USER_EXISTS:         connect.CodeAlreadyExists,
	v1.Reason_INTERNAL:            connect.CodeInternal,
	v1.Reason_UNIMPLEMENTED:       connect.CodeUnimplemented,
}

var denials = map[access.Cause]v1.Reason{
	access.NotAuthenticated: v1.Reason_UNAUTHENTICATED,
	access.TokenExpired:     v1.Reason_TOKEN_EXPIRED,
	access.NotPermitted:     v1.Reason_PERMISSION_DENIED,
}

// sentinels maps sentinel errors to Reasons. The first match wins, so more specific errors come
// first.
var sentinels = []struct {
	err    error
	reason v1.Reason
	retry  time.Duration // 0 if not retryable
}{
	{batch.ErrUnknownCodec, v1.Reason_UNKNOWN_CODEC, 0},
	{storage.ErrTooLarge, v1.Reason_LIMIT_EXCEEDED, 0},
	{storage.ErrTopicNotFound, v1.Reason_TOPIC_NOT_FOUND, 0},
	{storage.ErrTopicExists, v1.Reason_TOPIC_EXISTS, 0},
	{storage.ErrPolicyNotFound, v1.Reason_POLICY_NOT_FOUND, 0},
	{storage.ErrPolicyUnresolved, v1.Reason_POLICY_UNRESOLVED, 0},
	{group.ErrNoGroup, v1.Reason_GROUP_NOT_FOUND, 0},
	{group.ErrNoMember, v1.Reason_MEMBER_GONE, 0},
	{group.ErrNotOwner, v1.Reason_NOT_OWNER, 0},
	{group.ErrMembers, v1.Reason_GROUP_HAS_MEMBERS, 0},
	{storage.ErrVnodeNotFound, v1.Reason_VNODE_NOT_FOUND, 0},
	{storage.ErrTokenOutOfRange, v1.Reason_TOKEN_OUT_OF_RANGE, 0},
	{storage.ErrTokenTaken, v1.Reason_TOKEN_TAKEN, 0},
	{storage.ErrSplitInProgress, v1.Reason_SPLIT_IN_PROGRESS, 0},
	{storage.ErrArcTooLarge, v1.Reason_ARC_TOO_LARGE, 0},
	{storage.ErrConflict, v1.Reason_CONFLICT, 0},
	{storage.ErrUnknownSegment, v1.Reason_SEGMENT_NOT_FOUND, 0},
	{storage.ErrBeyondEnd, v1.Reason_BEYOND_END, 0},
	{storage.ErrStorageFailed, v1.Reason_STORAGE_FAILED, time.Second},
	{storage.ErrDiskFull, v1.Reason_DISK_FULL, time.Second},
	{storage.ErrOverloaded, v1.Reason_OVERLOADED, 20 * time.Millisecond},
	{storage.ErrFenced, v1.Reason_STALE_ROUTE, 50 * time.Millisecond},
	{storage.ErrSealed, v1.Reason_STALE_ROUTE, 50 * time.Millisecond},
	{storage.ErrGap, v1.Reason_STALE_ROUTE, 50 * time.Millisecond},
	{storage.ErrStaleBoot, v1.Reason_STALE_ROUTE, 50 * time.Millisecond},
	{storage.ErrStaleRoute, v1.Reason_STALE_ROUTE, 50 * time.Millisecond},
	{storage.ErrStaleSequence, v1.Reason_STALE_SEQUENCE, 0},
	{storage.ErrFencedProducer, v1.Reason_FENCED_PRODUCER, 0},
	{storage.ErrResplit, v1.Reason_RESPLIT, 50 * time.Millisecond},
	{storage.ErrDamaged, v1.Reason_DATA_CORRUPT, 0},
	{storage.ErrCorrupt, v1.Reason_DATA_CORRUPT, 0},
	{storage.ErrNewerFormat, v1.Reason_INVALID_BATCH, 0},
	{storage.ErrOutcomeUnknown, v1.Reason_NO_QUORUM, 100 * time.Millisecond},
	{storage.ErrDataDirRefused, v1.Reason_UNAVAILABLE, time.Second},
	{storage.ErrClosed, v1.Reason_SHUTTING_DOWN, time.Second},
	{storage.ErrUnavailable, v1.Reason_UNAVAILABLE, 100 * time.Millisecond},
	{storage.ErrInvalid, v1.Reason_INVALID_ARGUMENT, 0},
	{context.DeadlineExceeded, v1.Reason_DEADLINE, 0},
	{objectstore.ErrUnavailable, v1.Reason_UNAVAILABLE, time.Second}, // from a bucket that an operator specified
	{objectstore.ErrThrottled, v1.Reason_UNAVAILABLE, time.Second},
	{objectstore.ErrNoBucket, v1.Reason_INVALID_ARGUMENT, 0},
	{objectstore.ErrDenied, v1.Reason_INVALID_ARGUMENT, 0},
}

// Error is an error with an explicit Reason. Text and Metadata are sent to the client, so they must
// not contain record data, tokens or secrets.
type Error struct {
	Reason   v1.Reason
	Text     string
	Metadata map[string]string
	Retry    time.Duration
	Cause    error
	// OutcomeUnknown marks the outcome as unknown even if Cause does not.
	OutcomeUnknown bool
	// Results, if not nil, is sent as a second error detail.
	Results *v1.ProduceResponse
}

func (e *Error) Error() string {
	switch {
	case e.Cause == nil:
		return e.Text
	case e.Text == "":
		return e.Cause.Error()
	}
	return e.Text + ": " + e.Cause.Error()
}

// Unwrap gives the cause.
func (e *Error) Unwrap() error { return e.Cause }

// Starting is the Metadata key that marks a broker as starting, so that clients can wait for it.
const Starting = "starting"

// Fail returns an Error with a formatted message.
func Fail(reason v1.Reason, metadata map[string]string, format string, args ...any) *Error {
	return &Error{Reason: reason, Text: fmt.Sprintf(format, args...), Metadata: metadata}
}

// Annotate prefixes the text of an error and adds one metadata entry. The
// reason and the retry delay are kept.
func Annotate(err error, prefix, key, value string) *Error {
	_, _, detail, _ := Describe(err)
	metadata := map[string]string{key: value}
	maps.Copy(metadata, detail.GetMetadata())
	return &Error{
		Reason:   detail.GetReason(),
		Text:     prefix,
		Metadata: metadata,
		Retry:    detail.GetRetryDelay().AsDuration(),
		Cause:    err,
	}
}

// InRecord adds the index of the offending record to an error.
func InRecord(index int, err error) error {
	return Annotate(err, fmt.Sprintf("record %d", index), "record_index", fmt.Sprint(index))
}

// tooLarge refuses a request as a whole, before all of it is read.
func tooLarge(limit storage.Limit) error {
	return &Error{Reason: v1.Reason_LIMIT_EXCEEDED, Text: "send less in one request", Cause: limit.Exceeded(0)}
}

// Retryable reports whether clients retry after an error.
func Retryable(err error) bool {
	code, _, detail, _ := Describe(err)
	return code == connect.CodeUnavailable || detail.GetRetryDelay() != nil || detail.GetReason() == v1.Reason_DEADLINE
}

// maxTrailerResults bounds the results in a gRPC error. They travel in a
// trailer, and many clients drop the status if trailers exceed 8 KiB.
const maxTrailerResults = 4 << 10

// attachResults adds the per-record results of a failed Produce to its error.
func attachResults(ctx context.Context, ce *connect.Error) *connect.Error {
	own, ok := errors.AsType[*Error](ce)
	if !ok || own.Results == nil {
		return ce
	}
	info, ok := connect.CallInfoForServerContext(ctx)
	if ok && info.Protocol != connect.ProtocolNameConnect && proto.Size(own.Results) > maxTrailerResults {
		return ce
	}
	detail, err := connectproto.NewErrorDetail(own.Results)
	if err != nil { // the status alone is still correct
		return ce
	}
	return ce.WithDetail(detail)
}

// attachRetryInfo adds gRPC's standard retry delay for clients that do not know ErrorDetail.
// Without it, OTLP exporters drop their data after resource_exhausted.
func attachRetryInfo(ce *connect.Error, cause error) *connect.Error {
	_, _, own, _ := Describe(cause)
	if own.GetRetryDelay() == nil {
		return ce
	}
	detail, err := connectproto.NewErrorDetail(&errdetails.RetryInfo{RetryDelay: own.GetRetryDelay()})
	if err != nil {
		return ce
	}
	return ce.WithDetail(detail)
}

// internalText replaces the message of an unmapped error, which might contain sensitive data.
const internalText = "internal error; the broker's log has the details"

// Describe returns an error's code, message and detail, and whether it has a known mapping.
func Describe(err error) (connect.Code, string, *v1.ErrorDetail, bool) {
	code, text, detail, known := classify(err)
	text = access.Redact(text) // messages quote arguments, and a caller may have sent a key as one
	if l, ok := errors.AsType[*storage.LimitError](err); ok && detail.GetReason() == v1.Reason_LIMIT_EXCEEDED {
		metadata := map[string]string{"limit": l.Name, "limit_" + l.Unit: fmt.Sprint(l.Max)}
		if l.Actual > 0 {
			metadata["actual_"+l.Unit] = fmt.Sprint(l.Actual)
		}
		maps.Copy(metadata, detail.GetMetadata())
		detail.Metadata = metadata
	}
	if s, ok := errors.AsType[*storage.SupersededError](err); ok {
		metadata := map[string]string{"superseded": fmt.Sprint(int64(s.AppendTime))}
		maps.Copy(metadata, detail.GetMetadata())
		detail.Metadata = metadata
	}
	return code, text, detail, known
}

func classify(err error) (connect.Code, string, *v1.ErrorDetail, bool) {
	var own *Error
	if errors.As(err, &own) {
		d := &v1.ErrorDetail{Reason: own.Reason, Metadata: own.Metadata}
		d.OutcomeUnknown = own.OutcomeUnknown || errors.Is(err, storage.ErrOutcomeUnknown)
		if own.Retry > 0 {
			d.RetryDelay = durationpb.New(own.Retry)
		}
		if own.Reason == v1.Reason_INTERNAL {
			return connect.CodeInternal, internalText, d, false
		}
		return codes[own.Reason], storage.Text(own), d, true
	}
	if d, ok := errors.AsType[*access.Denial](err); ok {
		detail := &v1.ErrorDetail{Reason: denials[d.Cause]}
		if d.Grant.Action != 0 {
			detail.Metadata = map[string]string{"grant": d.Grant.String()}
		} else if d.OfKeys {
			detail.Metadata = map[string]string{"limit": "token_keys"}
		}
		return codes[detail.Reason], d.Text, detail, true
	}
	if r, ok := errors.AsType[*consent.Refusal](err); ok {
		detail := &v1.ErrorDetail{
			Reason: v1.Reason_CONSENT_REQUIRED, Metadata: map[string]string{"accept": strings.Join(r.Words(), ",")},
		}
		return codes[detail.Reason], storage.Text(err), detail, true
	}
	if errors.Is(err, context.Canceled) {
		return connect.CodeCanceled, "canceled", &v1.ErrorDetail{Reason: v1.Reason_DEADLINE}, true
	}
	for _, s := range sentinels {
		if !errors.Is(err, s.err) {
			continue
		}
		d := &v1.ErrorDetail{Reason: s.reason, OutcomeUnknown: errors.Is(err, storage.ErrOutcomeUnknown)}
		if s.retry > 0 {
			d.RetryDelay = durationpb.New(s.retry)
		}
		return codes[s.reason], storage.Text(err), d, true
	}
	return connect.CodeInternal, internalText, &v1.ErrorDetail{Reason: v1.Reason_INTERNAL}, false
}

// toConnectError converts err to a Connect error with a Reason and the request ID. Connect's own
// errors keep their code and message where possible, unless they wrap an *Error.
func toConnectError(err error, request string) (_ *connect.Error, known bool) {
	withDetail := func(ce *connect.Error, d *v1.ErrorDetail) *connect.Error {
		if request != "" {
			metadata := map[string]string{"request_id": request} // copy, because an Error can be shared between calls
			maps.Copy(metadata, d.GetMetadata())
			d.Metadata = metadata
		}
		detail, err := connectproto.NewErrorDetail(d)
		if err != nil { // a message of ours always encodes
			return ce
		}
		return ce.WithDetail(detail)
	}
	var ce *connect.Error
	if errors.As(err, &ce) && !ce.IsRemote() {
		var own *Error
		if len(ce.Details()) > 0 {
			return ce, true
		}
		if errors.As(err, &own) { // Connect has wrapped one of our errors
			code, text, detail, _ := Describe(own)
			return withDetail(connect.NewError(code, text).WithCause(err), detail), true
		}
		switch ce.Code() {
		case connect.CodeUnknown: // Connect's code for an undecodable message
			return withDetail(connect.NewError(connect.CodeInvalidArgument, ce.Message()).WithCause(err),
				&v1.ErrorDetail{Reason: v1.Reason_INVALID_ARGUMENT}), true
		case connect.CodeResourceExhausted:
			return toConnectError(tooLarge(storage.LimitRequest), request)
		}
		return withDetail(ce, &v1.ErrorDetail{Reason: reasonOfLibraryCode(ce.Code())}), true
	}
	code, text, detail, known := Describe(err)
	return withDetail(connect.NewError(code, text).WithCause(err), detail), known
}

// reasonOfLibraryCode classifies the errors of the Connect library, which have no Reason.
func reasonOfLibraryCode(code connect.Code) v1.Reason {
	switch code {
	case connect.CodeInvalidArgument, connect.CodeUnknown:
		return v1.Reason_INVALID_ARGUMENT
	case connect.CodeResourceExhausted:
		return v1.Reason_LIMIT_EXCEEDED
	case connect.CodeUnimplemented:
		return v1.Reason_UNIMPLEMENTED
	case connect.CodeDeadlineExceeded, connect.CodeCanceled:
		return v1.Reason_DEADLINE
	case connect.CodeUnavailable:
		return v1.Reason_UNAVAILABLE
	}
	return v1.Reason_INTERNAL
}
