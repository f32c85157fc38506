package storage

import "fmt"

// Limit is a fixed bound on input.
type Limit struct {
	Name    string // in the error's metadata; never changes
	Subject string // what is bounded, for people
	Unit    string // plural
	Max     int
}

// The limits of a request.
var (
	LimitRecord    = Limit{"record_bytes", "record", "bytes", MaxRecordBytes}
	LimitKey       = Limit{"key_bytes", "record key", "bytes", MaxKeyBytes}
	LimitHeaders   = Limit{"headers", "record", "headers", MaxHeaders}
	LimitHeaderKey = Limit{"header_key_bytes", "header key", "bytes", MaxHeaderKey}
	LimitJSONDepth = Limit{"json_depth", "json payload", "levels", 100}
	LimitRecords   = Limit{"batch_records", "batch or request", "records", MaxBatchRecords}
	LimitBatch     = Limit{"batch_bytes", "batch", "bytes", MaxBatchBytes}
	LimitRequest   = Limit{"request_bytes", "request", "bytes", MaxRequestBytes}
	LimitFields    = Limit{"fields", "request", "fields", 1 << 16}
	LimitCursor    = Limit{"cursor_bytes", "cursor", "bytes", MaxCursorBytes}
	LimitGuest     = Limit{"guest_request_bytes", "request that needs no credential", "bytes", 4 << 10}
)

// The limits of a transaction.
var (
	LimitTransactionTopics = Limit{"transaction_topics", "native transaction", "topics", 64}
	LimitTransactionalID   = Limit{"transactional_id_bytes", "transactional ID", "bytes", 500}
)

// The limits of a filter.
var (
	LimitFilter        = Limit{"filter_bytes", "filter", "bytes", 128 << 10}
	LimitFilterHeaders = Limit{"filter_headers", "filter", "headers", 16}
)

// The limits of an ingestion request.
var (
	LimitBody        = Limit{"body_bytes", "uncompressed body", "bytes", 64 << 20}
	LimitOTLPBytes   = Limit{"otlp_bytes", "OTLP request with records", "bytes", 256 << 20}
	LimitOTLPObjects = Limit{"otlp_objects", "OTLP/JSON request", "objects", 1 << 20}
)

// Exceeded returns the error for input of a size. 0 means that the input was
// refused before its size was known.
func (l Limit) Exceeded(actual int) error { return &LimitError{l, actual} }

// LimitError is an ErrTooLarge that names its limit.
type LimitError struct {
	Limit
	Actual int // 0: unknown
}

// Error states the size and the limit.
func (e *LimitError) Error() string {
	if e.Actual == 0 {
		return fmt.Sprintf("%s of more than %d %s: %v", e.Subject, e.Max, e.Unit, ErrTooLarge)
	}
	return fmt.Sprintf("%s of %d %s, limit %d: %v", e.Subject, e.Actual, e.Unit, e.Max, ErrTooLarge)
}

// Unwrap returns ErrTooLarge.
func (e *LimitError) Unwrap() error { return ErrTooLarge }
