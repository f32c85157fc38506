// Package exit maps the errors of commands to exit codes and user-facing messages.
package exit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"syscall"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/host/keyfile"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// Exit codes are a stable interface.
const (
	OK          = 0
	Other       = 1
	WrongUsage  = 2
	NotFound    = 3
	Denied      = 4
	Conflict    = 5
	Unavailable = 6
	Partly      = 7
	Check       = 8
	DataDir     = 78
)

// Meaning describes an exit code.
type Meaning struct {
	Code int
	Text string
}

// Meanings lists all exit codes.
var Meanings = []Meaning{
	{OK, "ok"},
	{Other, "other"},
	{WrongUsage, "usage"},
	{NotFound, "not found"},
	{Denied, "denied"},
	{Conflict, "conflict"},
	{Unavailable, "unavailable"},
	{Partly, "partly done"},
	{Check, "check failed"},
	{DataDir, "data directory refused"},
}

// UsageError is an invalid command line or configuration.
type UsageError struct{ error }

// Unwrap returns the cause.
func (e UsageError) Unwrap() error { return e.error }

// Usage returns a formatted UsageError.
func Usage(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// AsUsage wraps err in a UsageError.
func AsUsage(err error) error { return UsageError{err} }

// Errors that originate in the CLI.
var (
	ErrPartly      = errors.New("partly done")
	ErrMaybeStored = errors.New("the records may be stored")
	ErrCheck       = errors.New("check failed")
	ErrInterrupted = errors.New("interrupted")
	ErrNothingHere = errors.New("not found")
	ErrDenied      = errors.New("denied")
)

// Code returns the exit code for err.
func Code(err error) int {
	if err == nil {
		return OK
	}
	// These take precedence over the causes that they wrap.
	for _, known := range []struct {
		err  error
		code int
	}{
		{ErrPartly, Partly},
		{ErrMaybeStored, Partly},
		{ErrCheck, Check},
		{storage.ErrDataDirRefused, DataDir},
		{machine.ErrPortInUse, Other},
		{ErrInterrupted, Other},
		{ErrNothingHere, NotFound},
		{ErrDenied, Denied},
	} {
		if errors.Is(err, known.err) {
			return known.code
		}
	}
	if _, ok := errors.AsType[UsageError](err); ok {
		return WrongUsage
	}
	if _, ok := errors.AsType[*keyfile.Error](err); ok { // even a missing TLS file is a configuration error
		return WrongUsage
	}
	if e, ok := errors.AsType[*client.Error](err); ok {
		return callCode(e)
	}
	switch {
	case errors.Is(err, storage.ErrNewerFormat):
		return DataDir
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, storage.ErrTopicNotFound),
		errors.Is(err, storage.ErrPolicyNotFound):
		return NotFound
	case errors.Is(err, storage.ErrConflict), errors.Is(err, storage.ErrTopicExists):
		return Conflict
	case errors.Is(err, storage.ErrUnavailable):
		return Unavailable
	case errors.Is(err, storage.ErrInvalid), errors.Is(err, storage.ErrTooLarge):
		return WrongUsage
	case errors.Is(err, storage.ErrCorrupt):
		return Check
	}
	return Other
}

// callCode returns the exit code for a failed API call.
func callCode(e *client.Error) int {
	if e.Reason == v1.Reason_LIMIT_EXCEEDED {
		return WrongUsage // Connect uses one code for exceeded limits and for overload
	}
	switch e.Code {
	case connect.CodeInvalidArgument, connect.CodeOutOfRange:
		return WrongUsage
	case connect.CodeNotFound:
		return NotFound
	case connect.CodePermissionDenied, connect.CodeUnauthenticated:
		return Denied
	case connect.CodeAlreadyExists, connect.CodeFailedPrecondition, connect.CodeAborted:
		return Conflict
	case connect.CodeUnavailable, connect.CodeResourceExhausted, connect.CodeDeadlineExceeded:
		return Unavailable
	case connect.CodeDataLoss:
		return Check
	case connect.CodeCanceled: // Connect also gives this code to a connection that was reset
		if errors.Is(e, syscall.ECONNRESET) || errors.Is(e, syscall.EPIPE) {
			return Unavailable
		}
	}
	return Other
}

// callError is a failed API call, with advice for the user.
type callError struct {
	server string
	err    *client.Error
	advice string // overrides the hint for the reason
}

// advisedError carries command-specific advice.
type advisedError struct {
	error
	advice string
}

// Unwrap returns the cause.
func (e *advisedError) Unwrap() error { return e.error }

// Advise attaches advice to err, which Failed uses instead of the default hint.
func Advise(err error, advice string) error { return &advisedError{err, advice} }

// Explain adds advice to a failed API call. It returns other errors unchanged.
func Explain(server string, err error) error {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return &callError{server: server, err: e}
	}
	return err
}

// Unwrap returns the *client.Error.
func (e *callError) Unwrap() error { return e.err }

// hints holds the default advice for error reasons.
var hints = map[v1.Reason]string{
	v1.Reason_TOPIC_NOT_FOUND:   "see malachi topic list, or create it with malachi topic create",
	v1.Reason_SCHEMA_NOT_FOUND:  "see malachi schema list",
	v1.Reason_GROUP_NOT_FOUND:   "see malachi group list TOPIC",
	v1.Reason_POLICY_NOT_FOUND:  "see malachi policy list, or create it with malachi policy create",
	v1.Reason_POLICY_UNRESOLVED: "bind the topic to a policy that exists with malachi topic bind",
	v1.Reason_INVALID_CURSOR:    "use earliest, latest, a time, or a cursor of this topic",
	v1.Reason_BEYOND_END:        "use an earlier position, such as earliest, latest or a time",
	v1.Reason_DISK_FULL:         "free or add disk space on the broker",
	v1.Reason_STORAGE_FAILED:    "see the broker's log, repair its disk, then run malachi broker clear-failed",
	v1.Reason_UNAUTHENTICATED:   "pass a valid key with --key-file, or run malachi login",
}

// Error returns one line with the cause and the remedy.
func (e *callError) Error() string {
	if text := describeConnectFailure(e.server, e.err); text != "" {
		return text
	}
	for _, security := range []struct {
		err  error
		text string
	}{
		{client.ErrWantsTLS, "the broker at %s requires TLS: use https://, and --tls-ca for a private CA"},
		{client.ErrSpeaksNoTLS, "the broker at %s does not use TLS: use http:// in --server, without --tls-ca"},
	} {
		if errors.Is(e.err, security.err) {
			return fmt.Sprintf(security.text, e.server)
		}
	}
	if errors.Is(e.err, client.ErrOtherName) {
		why := strings.TrimPrefix(e.err.Message, client.ErrOtherName.Error()+": ")
		return fmt.Sprintf("the certificate of the broker at %s is not valid for that name: "+
			"use one of its names in --server (%s)", e.server, why)
	}
	if errors.Is(e.err, client.ErrUntrusted) {
		why := strings.TrimPrefix(e.err.Message, client.ErrUntrusted.Error()+": ")
		return fmt.Sprintf("the certificate of the broker at %s is not trusted: pass its CA with --tls-ca (%s)",
			e.server, why)
	}
	s := trimGenericSuffix(e.err.Message)
	if e.err.Is(client.ErrUnauthenticated) && e.err.Unwrap() != nil { // the CLI had no credential to send
		return s
	}
	if s == "" {
		s = e.err.Op + ": " + e.err.Code.String()
	}
	switch reason := e.err.Reason; {
	case reason != v1.Reason_REASON_UNSPECIFIED:
		s += " (" + reason.String() + ")"
	case e.err.Code == connect.CodeDeadlineExceeded:
		s = fmt.Sprintf("the broker at %s did not respond in time: %s", e.server, s)
	case e.err.Code == connect.CodeUnimplemented:
		s = fmt.Sprintf("%s: the broker at %s runs a version without this call: upgrade it, or pass an upgraded "+
			"broker in --server. If that is no broker's address, pass the API port (default 4040)", s, e.server)
	case e.err.Unwrap() == nil, e.err.Code == connect.CodePermissionDenied: // not about the connection
	default:
		s = fmt.Sprintf("%s: is there a Malachi broker at %s? (%s)", s, e.server, e.err.Code)
	}
	if hint := cmp.Or(e.advice, hints[e.err.Reason]); hint != "" {
		s += ": " + hint
	}
	if e.err.OutcomeUnknown && e.err.Code != connect.CodeUnimplemented {
		s += "; the outcome is unknown"
	}
	return s
}

// Failed converts the error of an API call into a user-facing error. It returns ErrInterrupted if
// ctx was cancelled, and nil for nil.
func Failed(ctx context.Context, server, op string, err error) error {
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil && errors.Is(context.Cause(ctx), context.Canceled):
		return fmt.Errorf("%s: %w", op, ErrInterrupted)
	}
	e := &callError{server: server, err: client.AsError(op, err)}
	if a, ok := errors.AsType[*advisedError](err); ok {
		e.advice = a.advice
	}
	return e
}

// Message formats err on one line, or Faults on one line each.
func Message(err error) string {
	if f, ok := errors.AsType[Faults](err); ok {
		return f.Error()
	}
	// A key may have been pasted into any argument.
	lines := strings.Split(strings.TrimSpace(access.Redact(storage.Text(err))), "\n")
	for i, l := range lines {
		lines[i] = trimGenericSuffix(l)
	}
	return string(terminal.Visible([]byte(strings.Join(lines, "; ")))) // the message may quote input
}

// trimGenericSuffix removes a trailing sentinel that adds nothing to the specific message.
func trimGenericSuffix(message string) string {
	for _, generic := range []error{storage.ErrInvalid, storage.ErrConflict, storage.ErrTooLarge, ErrDenied} {
		message = strings.TrimSuffix(message, ": "+generic.Error())
	}
	return message
}

// Faults collects all errors in a configuration.
type Faults struct{ List []string }

// Error returns one line per error.
func (f Faults) Error() string {
	if len(f.List) == 1 {
		return "configuration: " + f.List[0]
	}
	return fmt.Sprintf("configuration: %d errors:\n  %s", len(f.List), strings.Join(f.List, "\n  "))
}

// Add appends a formatted error.
func (f *Faults) Add(format string, args ...any) {
	f.List = append(f.List, fmt.Sprintf(format, args...))
}
