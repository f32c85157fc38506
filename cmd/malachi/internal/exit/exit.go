// Package exit says how a command has ended: by a code for scripts, and in words for people. Commands return errors; main turns them into both.
package exit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
)

// Exit codes, frozen.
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
	Folder      = 78
)

// Meaning is what a code tells people and scripts.
type Meaning struct {
	Code int
	Text string
}

// Meanings are those of all codes.
var Meanings = []Meaning{
	{OK, "ok"}, {Other, "other"}, {WrongUsage, "usage"}, {NotFound, "not found"}, {Denied, "denied"}, {Conflict, "conflict"},
	{Unavailable, "unavailable"}, {Partly, "partly done"}, {Check, "check failed"}, {Folder, "data folder refused"},
}

// UsageError is a fault of the command line or of a configuration.
type UsageError struct{ error }

// Unwrap gives the cause.
func (e UsageError) Unwrap() error { return e.error }

// Usage is a fault of the command line or of a configuration, in words.
func Usage(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// AsUsage marks an error as a fault of the command line.
func AsUsage(err error) error { return UsageError{err} }

// Outcomes that only the command line knows.
var (
	ErrPartly      = errors.New("partly done")
	ErrCheck       = errors.New("check failed")
	ErrInterrupted = errors.New("interrupted")
	ErrNothingHere = errors.New("nothing here")
)

// Code is the frozen meaning of an error.
func Code(err error) int {
	if err == nil {
		return OK
	}
	// What a command has found out about its own work comes first: it wraps the cause.
	for _, known := range []struct {
		err  error
		code int
	}{
		{ErrPartly, Partly},
		{ErrCheck, Check},
		{storage.ErrDataDirRefused, Folder},
		{broker.ErrPortInUse, Other},
		{ErrInterrupted, Other},
		{ErrNothingHere, NotFound},
	} {
		if errors.Is(err, known.err) {
			return known.code
		}
	}
	if _, ok := errors.AsType[UsageError](err); ok {
		return WrongUsage
	}
	if _, ok := errors.AsType[*transport.FileError](err); ok { // a fault of the configuration that names it, also where the file is not there
		return WrongUsage
	}
	if e, ok := errors.AsType[*client.Error](err); ok {
		return callCode(e)
	}
	switch {
	case errors.Is(err, storage.ErrNewerFormat):
		return Folder
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, storage.ErrTopicNotFound), errors.Is(err, storage.ErrPolicyNotFound):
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

// callCode is the meaning of what a broker answered, or of its silence.
func callCode(e *client.Error) int {
	if e.Reason == v1.Reason_LIMIT_EXCEEDED {
		return WrongUsage // Connect has one code for "too much asked" and "too busy"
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
	}
	return Other
}

// callError is a failed call with what a person can do about it.
type callError struct {
	server string
	err    *client.Error
	advice string // instead of the one for its reason
}

// advisedError is an error of a call of which the command knows better than its reason what helps.
type advisedError struct {
	error
	advice string
}

// Unwrap gives the cause.
func (e *advisedError) Unwrap() error { return e.error }

// Advise has Failed say what helps against err.
func Advise(err error, advice string) error { return &advisedError{err, advice} }

// Explain has the error of a call say what a person can do about it. Other errors stay as they are.
func Explain(server string, err error) error {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return &callError{server: server, err: e}
	}
	return err
}

// Unwrap gives the *client.Error.
func (e *callError) Unwrap() error { return e.err }

// hints says what to do about a reason.
var hints = map[v1.Reason]string{
	v1.Reason_TOPIC_NOT_FOUND:   "see malachi topic list, or create it with malachi topic create",
	v1.Reason_GROUP_NOT_FOUND:   "see malachi group list TOPIC",
	v1.Reason_POLICY_NOT_FOUND:  "see malachi policy list, or create it with malachi policy create",
	v1.Reason_POLICY_UNRESOLVED: "bind the topic to a policy that exists with malachi topic bind",
	v1.Reason_INVALID_CURSOR:    "begin with --from earliest, latest or a time, or with a cursor of this topic",
	v1.Reason_BEYOND_END:        "the cursor is not of this topic's data: begin with --from earliest, latest or a time",
	v1.Reason_DISK_FULL:         "free or add disk space on the broker; reads go on",
	v1.Reason_STORAGE_FAILED:    "the broker's disk has failed: see its log, then restart it",
}

// Error is one line that says what happened and what to do.
func (e *callError) Error() string {
	if text := describeConnectFailure(e.server, e.err); text != "" {
		return text
	}
	for _, security := range []struct {
		err  error
		text string
	}{
		{client.ErrWantsTLS, "the broker at %s speaks TLS: name it with https://, and its authorities with --tls-ca if this machine does not know them"},
		{client.ErrSpeaksNoTLS, "the broker at %s does not speak TLS: name it with http:// (--server), without --tls-ca"},
	} {
		if errors.Is(e.err, security.err) {
			return fmt.Sprintf(security.text, e.server)
		}
	}
	if errors.Is(e.err, client.ErrOtherName) {
		why := strings.TrimPrefix(e.err.Message, client.ErrOtherName.Error()+": ")
		return fmt.Sprintf("the certificate of the broker at %s is not for that name: call the broker by one that it is for, with --server (%s)", e.server, why)
	}
	if errors.Is(e.err, client.ErrUntrusted) {
		why := strings.TrimPrefix(e.err.Message, client.ErrUntrusted.Error()+": ")
		return fmt.Sprintf("the certificate of the broker at %s is not trusted: name its authorities with --tls-ca (%s)", e.server, why)
	}
	s := e.err.Message
	if s == "" {
		s = e.err.Op + ": " + e.err.Code.String()
	}
	switch reason := e.err.Reason; {
	case reason != v1.Reason_REASON_UNSPECIFIED:
		s += " (" + reason.String() + ")"
	case e.err.Code == connect.CodeDeadlineExceeded:
		s = fmt.Sprintf("the broker at %s did not answer in time: %s", e.server, s)
	case e.err.Code == connect.CodeUnimplemented:
		s = fmt.Sprintf("%s: is %s the API port (default 4040) of a Malachi broker that has this call?", s, e.server)
	case e.err.Unwrap() == nil, e.err.Code == connect.CodePermissionDenied: // not about the connection
	default:
		s = fmt.Sprintf("%s: is there a Malachi broker at %s? (%s)", s, e.server, e.err.Code)
	}
	if hint := cmp.Or(e.advice, hints[e.err.Reason]); hint != "" {
		s += ": " + hint
	}
	if e.err.OutcomeUnknown && e.err.Code != connect.CodeUnimplemented {
		s += "; whether it was done is not known"
	}
	return s
}

// Failed makes the error of a call, or of the reader's own interruption.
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

// Message is an error's text on one line; only a list of faults has one line for each.
func Message(err error) string {
	if f, ok := errors.AsType[Faults](err); ok {
		return f.Error()
	}
	lines := strings.Split(strings.TrimSpace(storage.Text(err)), "\n")
	for i, l := range lines {
		lines[i] = strings.TrimSuffix(l, ": "+storage.ErrInvalid.Error()) // the rest of the line says it better
	}
	return string(terminal.Visible([]byte(strings.Join(lines, "; ")))) // it may quote what was read
}

// Faults are everything that is wrong with a configuration.
type Faults struct{ List []string }

// Error is one fault a line.
func (f Faults) Error() string {
	if len(f.List) == 1 {
		return "configuration: " + f.List[0]
	}
	return fmt.Sprintf("configuration: %d faults:\n  %s", len(f.List), strings.Join(f.List, "\n  "))
}

// Add takes one in.
func (f *Faults) Add(format string, args ...any) {
	f.List = append(f.List, fmt.Sprintf(format, args...))
}
