package client

import (
	"fmt"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Filter selects records on the broker. All fields that are set must match, and bytes are compared
// exactly. The zero value matches every record.
type Filter struct {
	// Key and KeyPrefix apply unless they are nil, and never match a record without a key. With
	// Key, the broker reads only the ranges that can hold it.
	Key, KeyPrefix []byte
	// DecodedKey selects a key in every encoding of a schema registry, and reads all ranges. It is
	// JSON, or a string without its quotes. It needs MatchKey, which repeats the comparison for a
	// stored record on the loop's goroutine, because brokers can send other records too.
	DecodedKey []byte
	MatchKey   func(*Record) bool `json:"-"`
	// Headers must each be present, and are limited to 16. A nil Value matches any value.
	Headers []Header
	// Contains is a substring of the value.
	Contains []byte
	// UnescapeJSON also looks for Contains after decoding the JSON escape sequences in the value.
	UnescapeJSON bool
	// TimeFrom (inclusive) and TimeUntil (exclusive) bound Record.Time.
	TimeFrom, TimeUntil time.Time
}

// IsZero reports whether the filter has no condition.
func (f *Filter) IsZero() bool {
	selectsKeys := f.Key != nil || f.KeyPrefix != nil || f.DecodedKey != nil
	selectsContent := len(f.Headers) > 0 || len(f.Contains) > 0
	selectsTimes := !f.TimeFrom.IsZero() || !f.TimeUntil.IsZero()
	return !selectsKeys && !selectsContent && !selectsTimes
}

// Matcher returns a function that applies the filter in this process, for example to the records
// of a consumer group. Its error wraps ErrInvalid or ErrTooLarge.
func (f *Filter) Matcher() (func(*Record) bool, error) {
	compiled, err := f.compile()
	if err != nil {
		return nil, err
	}
	return func(r *Record) bool { return matchRecord(compiled, r) }, nil
}

func matchRecord(f *filter.Filter, r *Record) bool {
	stored := batch.Record{Key: r.Key, Value: r.Value, Time: storage.Time(r.Time.UnixNano()), Tombstone: r.Tombstone}
	if f != nil && (len(f.Headers) > 0 || f.DecodedKey != nil) {
		stored.Headers = toStoredHeaders(r.Headers)
	}
	return f.Match(&stored, storage.Time(r.AppendTime.UnixNano()))
}

func toStoredHeaders(headers []Header) (out []batch.RecordHeader) {
	for _, h := range headers {
		out = append(out, batch.RecordHeader{Key: []byte(h.Key), Value: h.Value})
	}
	return out
}

// compile returns nil for the zero value. The client applies the result to the batches that it
// receives, because they also hold other records.
func (f *Filter) compile() (*filter.Filter, error) {
	if f.IsZero() {
		return nil, nil
	}
	for _, h := range f.Headers {
		if !utf8.ValidString(h.Key) {
			return nil, fmt.Errorf("the filter's header key %q is not UTF-8: %w", h.Key, ErrInvalid)
		}
	}
	bound := func(t time.Time) *storage.Time {
		if t.IsZero() {
			return nil
		}
		return filter.Bound(t.Unix(), t.Nanosecond())
	}
	out := &filter.Filter{
		Key: f.Key, KeyPrefix: f.KeyPrefix, Headers: toStoredHeaders(f.Headers), Contains: f.Contains,
		UnescapeJSON: f.UnescapeJSON, From: bound(f.TimeFrom), Until: bound(f.TimeUntil),
	}
	if match := f.MatchKey; f.DecodedKey != nil {
		if match == nil {
			return nil, fmt.Errorf("the filter has a DecodedKey, but no MatchKey: %w", ErrInvalid)
		}
		out.DecodedKey = f.DecodedKey
		out.MatchKey = func(r *batch.Record, appended storage.Time) bool {
			return match(new(toRecord(r, time.Unix(0, int64(appended)))))
		}
	}
	return out, out.Check()
}

func encodeFilter(f *filter.Filter) *malachiv1.Filter {
	if f == nil {
		return nil
	}
	timestamp := func(t *storage.Time) *timestamppb.Timestamp {
		if t == nil {
			return nil
		}
		return timestamppb.New(time.Unix(0, int64(*t)))
	}
	m := &malachiv1.Filter{
		Key: encodePayload(f.Key), KeyPrefix: encodePayload(f.KeyPrefix), Contains: encodePayload(f.Contains),
		UnescapeJson: f.UnescapeJSON, TimeFrom: timestamp(f.From), TimeUntil: timestamp(f.Until),
		DecodedKey: encodePayload(f.DecodedKey),
	}
	for _, h := range f.Headers {
		m.Headers = append(m.Headers, &malachiv1.Header{Key: string(h.Key), Value: encodePayload(h.Value)})
	}
	return m
}

func encodePayload(b []byte) *malachiv1.Payload {
	if b == nil {
		return nil
	}
	return &malachiv1.Payload{Form: &malachiv1.Payload_Data{Data: b}}
}
