package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// codedError is an error with an explicit Kafka code.
type codedError struct {
	code *kerr.Error
	text string
}

func (e *codedError) Error() string { return e.text }
func (e *codedError) Unwrap() error { return e.code }

// Fail returns an error with a Kafka code. Its text is sent to the client.
func Fail(code *kerr.Error, format string, args ...any) error {
	return &codedError{code, fmt.Sprintf(format, args...)}
}

// codes has the Reasons that Kafka has a specific code for.
var codes = map[v1.Reason]*kerr.Error{
	v1.Reason_INVALID_ARGUMENT:   kerr.InvalidRequest,
	v1.Reason_INVALID_TOPIC_NAME: kerr.InvalidTopicException,
	v1.Reason_INVALID_BATCH:      kerr.InvalidRecord,
	v1.Reason_INVALID_RECORD:     kerr.InvalidRecord,
	v1.Reason_UNKNOWN_CODEC:      kerr.UnsupportedCompressionType,
	v1.Reason_TOPIC_NOT_FOUND:    kerr.UnknownTopicOrPartition,
	v1.Reason_TOPIC_EXISTS:       kerr.TopicAlreadyExists,
	v1.Reason_LIMIT_EXCEEDED:     kerr.PolicyViolation,
	v1.Reason_CONFLICT:           kerr.PolicyViolation,
	v1.Reason_CONSENT_REQUIRED:   kerr.PolicyViolation,
	v1.Reason_POLICY_UNRESOLVED:  kerr.PolicyViolation,
	v1.Reason_STALE_SEQUENCE:     kerr.OutOfOrderSequenceNumber,
	v1.Reason_FENCED_PRODUCER:    kerr.InvalidProducerEpoch,
	v1.Reason_RANGE_BLOCKED:      kerr.NotEnoughReplicas,
	v1.Reason_DISK_FULL:          kerr.KafkaStorageError,
	v1.Reason_STORAGE_FAILED:     kerr.KafkaStorageError,
	v1.Reason_DEADLINE:           kerr.RequestTimedOut,
	v1.Reason_UNAUTHENTICATED:    kerr.TopicAuthorizationFailed,
	v1.Reason_TOKEN_EXPIRED:      kerr.TopicAuthorizationFailed,
	v1.Reason_PERMISSION_DENIED:  kerr.TopicAuthorizationFailed,
}

// describeError returns the code and message for an error about a topic or partition.
func describeError(err error) (*kerr.Error, string) {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return code, access.Redact(err.Error())
	}
	_, text, detail, _ := rpc.Describe(err)
	code := cmp.Or(codeOfLimit(err), codes[detail.GetReason()])
	switch {
	case detail.GetOutcomeUnknown() && (code == kerr.InvalidRecord || code == kerr.MessageTooLarge):
		return kerr.UnknownServerError, text // it ends the retries without denying that records are stored
	case detail.GetOutcomeUnknown() && code != kerr.OutOfOrderSequenceNumber && code != kerr.InvalidProducerEpoch:
		return kerr.RequestTimedOut, text // no retry could resolve the other two
	case code != nil:
		return code, text
	case rpc.Retryable(err):
		return kerr.NotLeaderForPartition, text
	}
	return kerr.UnknownServerError, text
}

// maxMessages limits the explanations in one response, which can be much longer than what was
// asked.
const maxMessages = 1000

// Report returns the code and message that a response carries for an error, or 0 and nil for nil.
// The request is counted under its first one. An error from Fail or package kerr keeps its code,
// and any other is taken to be about a topic or partition. A retryable code is replaced unless
// retryableCodes lists it for the API.
func (c *Call) Report(ctx context.Context, err error) (int16, *string) {
	if err == nil {
		return 0, nil
	}
	code, text := describeError(err)
	if sent := restrictCode(c.api, code); sent != code {
		if errors.Is(err, code) { // it has no native reason, and is counted under the code that is sent
			err = Fail(sent, "%s", text)
		}
		code = sent
	}
	c.failure = cmp.Or(c.failure, code)
	c.noteFailure("", err)
	if code == kerr.UnknownServerError {
		c.Warn(ctx, "a Kafka request failed unexpectedly", "error", err)
	}
	if c.messages++; c.messages > maxMessages {
		return code.Code, &code.Message
	}
	return code.Code, new(fmt.Sprintf("%.500s", text))
}

// nameOutcome returns the label under which a request is counted.
func (c *Call) nameOutcome(err error) string {
	switch {
	case c.failure != nil:
		return c.failure.Message
	case err != nil:
		return "DISCONNECTED"
	}
	return "NONE"
}

// codeOfLimit returns the code for an exceeded limit of a record or a batch, and otherwise nil.
func codeOfLimit(err error) *kerr.Error {
	exceeded, ok := errors.AsType[*storage.LimitError](err)
	if !ok {
		return nil
	}
	switch exceeded.Name {
	case storage.LimitRecord.Name, storage.LimitRecords.Name, storage.LimitBatch.Name, override.LimitMessage.Name:
		return kerr.MessageTooLarge
	case storage.LimitKey.Name, storage.LimitHeaders.Name, storage.LimitHeaderKey.Name:
		return kerr.InvalidRecord
	}
	return nil
}

// wrapBatchError gives its code to an error of records.Importer.
func wrapBatchError(err error) error {
	code := kerr.InvalidRecord
	switch limit := codeOfLimit(err); {
	case errors.Is(err, records.ErrChecksum):
		code = kerr.CorruptMessage
	case errors.Is(err, records.ErrOldFormat):
		code = kerr.UnsupportedForMessageFormat
	case errors.Is(err, records.ErrTimestamp):
		code = kerr.InvalidTimestamp
	case limit != nil:
		code = limit
	case errors.Is(err, batch.ErrUnknownCodec), !errors.Is(err, storage.ErrInvalid):
		return err
	}
	return Fail(code, "%s", storage.Text(err))
}
