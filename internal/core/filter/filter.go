// Package filter selects records by key, headers, value and time. Brokers and the Go client share
// it, so that both select the same records.
//
// The package does no I/O. A Filter is safe for concurrent use; a Scanner is not.
package filter

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Filter matches the records that meet all of its conditions. A nil field is no condition, and a
// nil Filter matches every record.
type Filter struct {
	// Key and KeyPrefix never match a record without a key, even if they are empty.
	Key, KeyPrefix []byte
	// DecodedKey is a key in any encoding. It needs MatchKey, which reports whether a record has
	// that key, and is called like Decode.
	DecodedKey []byte
	MatchKey   func(r *batch.Record, appended storage.Time) bool
	// Headers must each be present. A nil Value matches any value.
	Headers []batch.RecordHeader
	// Contains is a substring of the value. With UnescapeJSON, it may instead be a substring of the
	// value after its JSON escape sequences are decoded.
	Contains     []byte
	UnescapeJSON bool
	// Decode, if not nil, returns the text in which Contains is looked for, instead of the value.
	// The Filter is then only as safe for concurrent use as Decode is.
	Decode func(r *batch.Record, appended storage.Time) []byte
	// IsSpent, if not nil, reports that a Scanner should call Decode and MatchKey no more.
	IsSpent func() bool
	// From (inclusive) and Until (exclusive) bound the producer's timestamp.
	From, Until *storage.Time
}

// Check validates a filter. Errors: *storage.LimitError, storage.ErrInvalid.
func (f *Filter) Check() error {
	size := len(f.KeyPrefix) + len(f.DecodedKey) + len(f.Contains)
	for _, h := range f.Headers {
		size += len(h.Key) + len(h.Value)
	}
	switch {
	case len(f.Headers) > storage.LimitFilterHeaders.Max:
		return storage.LimitFilterHeaders.Exceeded(len(f.Headers))
	case len(f.Key) > storage.LimitLargeKey.Max: // every stored key can be looked up
		return storage.LimitLargeKey.Exceeded(len(f.Key))
	case size > storage.LimitFilter.Max:
		return storage.LimitFilter.Exceeded(size)
	case f.From != nil && f.Until != nil && *f.From > *f.Until:
		return fmt.Errorf("the filter's time span ends before it starts: swap the two times: %w", storage.ErrInvalid)
	}
	return nil
}

// Match reports whether r meets all conditions. Only Decode and MatchKey use its append time.
func (f *Filter) Match(r *batch.Record, appended storage.Time) bool {
	if f == nil {
		return true
	}
	// The cheap conditions come first, because MatchKey and Decode can be expensive.
	if !f.matchesRawKey(r.Key) || !f.matchesTime(r.Time) {
		return false
	}
	for _, want := range f.Headers {
		if !slices.ContainsFunc(r.Headers, func(h batch.RecordHeader) bool {
			return bytes.Equal(h.Key, want.Key) && (want.Value == nil || bytes.Equal(h.Value, want.Value))
		}) {
			return false
		}
	}
	if f.DecodedKey != nil && !f.MatchKey(r, appended) {
		return false
	}
	text := r.Value
	if f.Decode != nil && len(f.Contains) > 0 {
		text = f.Decode(r, appended)
	}
	return bytes.Contains(text, f.Contains) || (f.UnescapeJSON && containsUnescaped(text, f.Contains))
}

// matchesRawKey checks Key and KeyPrefix.
func (f *Filter) matchesRawKey(key []byte) bool {
	if key == nil {
		return f.Key == nil && f.KeyPrefix == nil
	}
	return (f.Key == nil || bytes.Equal(key, f.Key)) && bytes.HasPrefix(key, f.KeyPrefix)
}

func (f *Filter) matchesTime(t storage.Time) bool {
	return (f.From == nil || t >= *f.From) && (f.Until == nil || t < *f.Until)
}

func (f *Filter) isSpent() bool { return f != nil && f.IsSpent != nil && f.IsSpent() }

// HasKey reports whether the filter selects a single key.
func (f *Filter) HasKey() bool { return f != nil && f.Key != nil }

// Bound converts a time to a value for From or Until. It clamps a time that no record can have.
func Bound(unixSeconds int64, nanos int) *storage.Time {
	const second, earliest, latest = 1_000_000_000, -1 << 63, 1<<63 - 1
	t := storage.Time(unixSeconds*second + int64(nanos))
	switch {
	case unixSeconds > latest/second || (unixSeconds > 0 && t < 0):
		t = latest
	case unixSeconds < earliest/second-1 || (unixSeconds < 0 && t > 0):
		t = earliest
	}
	return &t
}
