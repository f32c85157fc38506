package ingest

import (
	"context"
	"errors"
	"log/slog"
	"regexp"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// logInterval is the least time between two warnings with the same message, cause and topic.
	logInterval = 10 * time.Second
	// maxLoggedTopics is how many topics get a warning with the same message and cause within
	// logInterval. It bounds memory and the log, because a refused request can name any topic.
	maxLoggedTopics = 100
)

// The causes of rejected records and refused requests, which are metric labels.
const (
	causeInvalid   = "invalid"
	causeTooLarge  = "too_large"
	causeDenied    = "denied"
	causeNotFound  = "not_found"
	causeInternal  = "internal"
	causeTemporary = "temporary"
)

// Metrics counts what is not stored. See telemetry.Telemetry.
type Metrics interface {
	IngestRejected(cause string, records int)
	IngestRefused(cause string)
}

// Reporter counts and logs rejected records and refused requests, which many senders do not show.
// It leaves out the mistakes of a site's visitors, who get the response and must not be able to
// raise an alert. It is safe for concurrent use. A nil Reporter reports nothing.
type Reporter struct {
	log      *slog.Logger
	metrics  Metrics
	warnings pause.Limiter
}

// NewReporter returns a Reporter that writes to log and metrics.
func NewReporter(log *slog.Logger, metrics Metrics) *Reporter {
	return &Reporter{log: log, metrics: metrics, warnings: pause.Limiter{MaxSubjects: maxLoggedTopics}}
}

// rejections are the records of one request that are left out.
type rejections struct {
	invalid, tooLarge int
	first             string
}

func (r *rejections) count() int { return r.invalid + r.tooLarge }

// add counts a record. describe is called only for the first one.
func (r *rejections) add(err error, describe func() string) {
	if r.count() == 0 {
		r.first = describe()
	}
	if errors.Is(err, storage.ErrTooLarge) {
		r.tooLarge++
	} else {
		r.invalid++
	}
}

// rejected reports the records that a successful request left out.
func (r *Reporter) rejected(ctx context.Context, topic string, records rejections) {
	if r == nil || records.count() == 0 || admission.IsOfVisitor(ctx) {
		return
	}
	r.metrics.IngestRejected(causeInvalid, records.invalid)
	r.metrics.IngestRejected(causeTooLarge, records.tooLarge)
	cause := causeInvalid
	if records.tooLarge > records.invalid {
		cause = causeTooLarge
	}
	r.warn(ctx, "ingested records were rejected", cause, topic, records.first, "records", records.count())
}

// refused reports a request that failed.
func (r *Reporter) refused(ctx context.Context, topic string, err error) {
	if r == nil {
		return
	}
	code, text, _, known := rpc.Describe(err)
	if sent, ok := errors.AsType[*connect.Error](err); ok && !known {
		code, text = sent.Code(), sent.Message()
	}
	cause := causeInvalid
	switch {
	case rpc.Retryable(err), code == connect.CodeUnavailable, code == connect.CodeCanceled,
		code == connect.CodeDeadlineExceeded:
		cause = causeTemporary
	case code == connect.CodeUnauthenticated, code == connect.CodePermissionDenied,
		rpc.IsGuest(ctx): // a gRPC message is decoded before it is authorized
		cause = causeDenied
	case code == connect.CodeResourceExhausted:
		cause = causeTooLarge
	case code == connect.CodeNotFound:
		cause = causeNotFound
	case code == connect.CodeInternal:
		cause = causeInternal
	}
	if cause != causeInternal && admission.IsOfVisitor(ctx) {
		return
	}
	r.metrics.IngestRefused(cause)
	r.warn(ctx, "an ingestion request was refused", cause, topic, text)
}

// errorSummary matches the position and the first clause of an error message. The details after
// that clause may quote a record, and are not logged.
var errorSummary = regexp.MustCompile(`^((line|log record) \d+: )?[^:]{0,200}`)

func (r *Reporter) warn(ctx context.Context, message, cause, topic, text string, attrs ...any) {
	const maxTopicBytes = 256 // the name has not been validated
	topic = topic[:min(len(topic), maxTopicBytes)]
	if suppressed, due := r.warnings.Count(message+" "+cause, topic, logInterval, time.Now()); due {
		r.log.WarnContext(ctx, message, append(attrs, "topic", access.Redact(topic),
			"cause", cause, "error", errorSummary.FindString(text), "suppressed", suppressed)...)
	}
}
