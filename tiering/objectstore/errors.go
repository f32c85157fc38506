package objectstore

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Error kinds, for use with errors.Is. A driver returns an *Error whose Kind is exactly one of
// them.
var (
	// ErrNotFound means that the store confirmed that the key does not exist. It never results from
	// a failure.
	ErrNotFound = errors.New("no such object")
	// ErrExists means that a put with IfAbsent found an object. Nothing was stored.
	ErrExists = errors.New("object exists already")
	// ErrMayBeOwn is the cause of an ErrUnavailable from a put with IfAbsent: the object exists,
	// but an earlier attempt of the same put may have created it. See Exists.
	ErrMayBeOwn = errors.New("an earlier attempt may have created the existing object")
	// ErrNoUpload means that the multipart upload does not exist: it was aborted or completed.
	ErrNoUpload = errors.New("no such upload")
	// ErrNoBucket means that the bucket or directory does not exist. It implies nothing about
	// objects.
	ErrNoBucket = errors.New("no such bucket")
	// ErrThrottled means that the store rate-limited the request, which had no effect. Retryable.
	ErrThrottled = errors.New("throttled")
	// ErrUnavailable means that the outcome is unknown: the request may have taken effect, or may
	// do so later. Idempotent requests can be retried.
	ErrUnavailable = errors.New("store unavailable")
	// ErrDenied means that credentials are invalid, expired or insufficient, or that the clock is
	// skewed. The request had no effect.
	ErrDenied = errors.New("access denied")
	// ErrCorrupt means a checksum or size mismatch. It wraps storage.ErrCorrupt.
	ErrCorrupt = fmt.Errorf("object: %w", storage.ErrCorrupt)
	// ErrRange means that the requested range extends past the object.
	ErrRange = errors.New("range is not in the object")
	// ErrInvalid means that the request is invalid or unsupported and had no effect. It is not
	// retryable, and wraps storage.ErrInvalid.
	ErrInvalid = fmt.Errorf("object store: %w", storage.ErrInvalid)
	// ErrStillThere means that an object still exists after an acknowledged delete. The caller
	// retries later.
	ErrStillThere = errors.New("object still exists after deletion")
)

// Store error codes that callers act on. Other codes are only displayed.
const (
	CodeClockSkew = "RequestTimeTooSkewed" // kind ErrDenied
	// Kind ErrDenied; the driver refreshes its credentials, so one retry may succeed.
	CodeExpiredToken = "ExpiredToken"
	CodeArchived     = "InvalidObjectState" // kind ErrDenied; HEAD succeeds but GET fails
)

// Error is the error type of all driver methods.
type Error struct {
	Op   string // "put", "get", "list", …
	Key  string // empty for bucket-level operations
	Kind error  // one of the sentinels
	// Status, Code and RequestID come from the store's response, if there was one.
	Status    int
	Code      string
	RequestID string
	// Attempts is how often it was tried, 0 or 1 for once.
	Attempts int
	// Err is the cause, nil if Kind says it all. Its text must not hold credentials.
	Err error
	// Advice names the problem and its fix in the store's own terms, or is empty. Package doctor
	// prefers it to its general advice.
	Advice string
}

// Error formats the operation, key, kind and store response on one line.
func (e *Error) Error() string {
	var b strings.Builder
	b.WriteString(e.Op)
	if e.Key != "" {
		b.WriteString(" " + strconv.Quote(e.Key))
	}
	fmt.Fprintf(&b, ": %v", e.Kind)
	var details []string
	if e.Status != 0 {
		details = append(details, strconv.Itoa(e.Status))
	}
	if e.Code != "" {
		details = append(details, e.Code)
	}
	if e.RequestID != "" {
		details = append(details, "request "+e.RequestID)
	}
	if e.Attempts > 1 {
		details = append(details, strconv.Itoa(e.Attempts)+" attempts")
	}
	if len(details) > 0 {
		fmt.Fprintf(&b, " (%s)", strings.Join(details, ", "))
	}
	if e.Err != nil {
		fmt.Fprintf(&b, ": %v", e.Err)
	}
	if e.Advice != "" {
		b.WriteString("; " + e.Advice)
	}
	return b.String()
}

// Unwrap makes errors.Is see the kind and the cause.
func (e *Error) Unwrap() []error {
	if e.Err == nil {
		return []error{e.Kind}
	}
	return []error{e.Kind, e.Err}
}

// Fail returns an *Error without response details.
func Fail(op, key string, kind, cause error) error {
	return &Error{Op: op, Key: key, Kind: kind, Err: cause}
}

// failf is Fail with a formatted cause.
func failf(op, key string, kind error, format string, args ...any) error {
	return Fail(op, key, kind, fmt.Errorf(format, args...))
}

// Exists reports whether a put with IfAbsent failed because the object exists, whoever created it.
// It is for callers that compare the content, or that need only the object's presence.
func Exists(err error) bool { return errors.Is(err, ErrExists) || errors.Is(err, ErrMayBeOwn) }

// Unknown reports whether a request that failed with err may still have taken effect.
func Unknown(err error) bool {
	if err == nil {
		return false
	}
	for _, definite := range []error{
		ErrNotFound, ErrExists, ErrNoUpload, ErrNoBucket, ErrThrottled, ErrDenied, ErrCorrupt, ErrRange, ErrInvalid,
	} {
		if errors.Is(err, definite) {
			return false
		}
	}
	return true
}

// Outcome returns a metric label for the kind of err, or "ok" for nil.
func Outcome(err error) string {
	if err == nil {
		return "ok"
	}
	for _, k := range []struct {
		kind error
		word string
	}{
		{ErrNotFound, "not_found"},
		{ErrExists, "exists"},
		{ErrNoUpload, "no_upload"},
		{ErrNoBucket, "no_bucket"},
		{ErrThrottled, "throttled"},
		{ErrDenied, "denied"},
		{ErrCorrupt, "corrupt"},
		{ErrRange, "range"},
		{ErrInvalid, "invalid"},
	} {
		if errors.Is(err, k.kind) {
			return k.word
		}
	}
	return "unavailable"
}

// ErrSyncFailed is the cause of an ErrUnavailable that lasts until the directory is opened again.
var ErrSyncFailed = errors.New(
	"an earlier fsync of the directory failed, so its content is uncertain; check the disk, then restart")
