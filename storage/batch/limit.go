package batch

import "github.com/malachilog/malachi/storage"

// Limit is the size limit of the records of a topic, as Record.Bytes counts it. A limit above
// DefaultLimit also allows the keys and headers of large records.
type Limit int

const (
	// DefaultLimit allows exactly the records that fit versions 1 and 2 of the format.
	DefaultLimit Limit = storage.MaxRecordBytes
	// MaxLimit allows every record that the format can hold.
	MaxLimit Limit = storage.MaxLargeRecordBytes
)

const raiseAdvice = "raise the topic's max.message.bytes or, without one, its policy's record_max_bytes"

// Check returns a *storage.LimitError if r exceeds l. The error names the settings that raise l,
// unless no limit would allow r.
func (l Limit) Check(r *Record) error {
	own := defaultBounds
	if l > DefaultLimit {
		own = largeBounds
	}
	own.record.Max = int(l)
	exceeded := own.findExceeded(r)
	if exceeded == nil {
		return nil
	}
	if largeBounds.findExceeded(r) == nil {
		exceeded.Advice = raiseAdvice
	}
	return exceeded
}

// Exceeded returns the error for a record that was refused before its size was known.
func (l Limit) Exceeded() error {
	exceeded := &storage.LimitError{Limit: storage.LimitRecord.WithMax(int(l))}
	if l < MaxLimit {
		exceeded.Advice = raiseAdvice
	}
	return exceeded
}

// AllowsAll reports whether the header of a valid batch proves that its records pass Check.
func (l Limit) AllowsAll(h *Header) bool {
	if h.HasLargeRecord() {
		return l > DefaultLimit && (l >= MaxLimit || int(h.PlainBytes) <= int(l))
	}
	return l >= DefaultLimit || int(h.PlainBytes) <= int(l)
}

// IsLarge reports whether r exceeds DefaultLimit, and so needs version 3 of the format.
func (r *Record) IsLarge() bool { return defaultBounds.findExceeded(r) != nil }

// bounds are the limits of the parts of a record.
type bounds struct{ record, key, headers, headerKey storage.Limit }

var (
	defaultBounds = bounds{storage.LimitRecord, storage.LimitKey, storage.LimitHeaders, storage.LimitHeaderKey}
	largeBounds   = bounds{
		storage.LimitLargeRecord, storage.LimitLargeKey, storage.LimitLargeHeaders, storage.LimitLargeHeaderKey,
	}
)

// findExceeded returns the first limit that r exceeds, or nil.
func (b *bounds) findExceeded(r *Record) *storage.LimitError {
	if len(r.Headers) > b.headers.Max {
		return &storage.LimitError{Limit: b.headers, Actual: len(r.Headers)}
	}
	if len(r.Key) > b.key.Max {
		return &storage.LimitError{Limit: b.key, Actual: len(r.Key)}
	}
	size := len(r.Key) + len(r.Value)
	for i := range r.Headers {
		h := &r.Headers[i]
		if len(h.Key) > b.headerKey.Max {
			return &storage.LimitError{Limit: b.headerKey, Actual: len(h.Key)}
		}
		size += len(h.Key) + len(h.Value)
	}
	if size > b.record.Max {
		return &storage.LimitError{Limit: b.record, Actual: size}
	}
	return nil
}
