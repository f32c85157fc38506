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
	LimitJSONItems = Limit{"json_items", "json payload", "commas", 1 << 20}
	LimitRecords   = Limit{"batch_records", "batch or request", "records", MaxBatchRecords}
	LimitBatch     = Limit{"batch_bytes", "batch", "bytes", MaxBatchBytes}
	LimitRequest   = Limit{"request_bytes", "request", "bytes", MaxRequestBytes}
	LimitFields    = Limit{"fields", "request", "fields", 1 << 16}
	LimitCursor    = Limit{"cursor_bytes", "cursor", "bytes", MaxCursorBytes}
	LimitGuest     = Limit{"guest_request_bytes", "request that needs no credential", "bytes", 4 << 10}
)

// The limits of a large record. They have the names of the limits that they replace.
var (
	LimitLargeRecord    = LimitRecord.WithMax(MaxLargeRecordBytes)
	LimitLargeKey       = LimitKey.WithMax(MaxLargeKeyBytes)
	LimitLargeHeaders   = LimitHeaders.WithMax(MaxLargeHeaders)
	LimitLargeHeaderKey = LimitHeaderKey.WithMax(MaxLargeRecordBytes)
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

// LimitFeedKeys limits the keys that one stream follows.
var LimitFeedKeys = Limit{"feed_keys", "feed", "keys", 64}

// The limits of an ingestion request.
var (
	LimitBody        = Limit{"body_bytes", "uncompressed body", "bytes", 64 << 20}
	LimitOTLPBytes   = Limit{"otlp_bytes", "OTLP request with records", "bytes", 256 << 20}
	LimitOTLPObjects = Limit{"otlp_objects", "OTLP/JSON request", "objects", 1 << 20}
)

// WithMax returns the limit with another maximum.
func (l Limit) WithMax(maximum int) Limit {
	l.Max = maximum
	return l
}

// Exceeded returns the error for input of a size. 0 means that the input was
// refused before its size was known.
func (l Limit) Exceeded(actual int) error { return &LimitError{Limit: l, Actual: actual} }

// LimitError is an ErrTooLarge that names its limit.
type LimitError struct {
	Limit
	Actual int // 0: unknown
	// Advice says how to raise the limit. It is empty if the limit is fixed.
	Advice string
}

// Error states the size and the limit.
func (e *LimitError) Error() string {
	text := fmt.Sprintf("%s of %d %s, limit %d", e.Subject, e.Actual, e.Unit, e.Max)
	if e.Actual == 0 {
		text = fmt.Sprintf("%s of more than %d %s", e.Subject, e.Max, e.Unit)
	}
	if e.Advice != "" {
		text += ": " + e.Advice
	}
	return text + ": " + ErrTooLarge.Error()
}

// Unwrap returns ErrTooLarge.
func (e *LimitError) Unwrap() error { return ErrTooLarge }
