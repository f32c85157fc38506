package model

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// Empty stands for an empty key, value or header value, because "" stands for null.
	Empty = "(empty)"
	// IDHeader is the first header of each record, and holds its ID.
	IDHeader = "model-id"

	noKeyPrefix = "(no key) "
	maxHeaders  = 64
)

// Header is a header of a record.
type Header struct{ Key, Value string }

// NoKey stands for the key of a record that has none. It is unique, because such records have no
// order, and supersede nothing.
func NoKey(id int) string { return noKeyPrefix + strconv.Itoa(id) }

// ToBytes returns the key, value or header value that a text of the model stands for.
func ToBytes(text string) []byte {
	switch {
	case text == "" || strings.HasPrefix(text, noKeyPrefix):
		return nil
	case text == Empty:
		return []byte{}
	}
	return []byte(text)
}

// ToText returns the model's text for a key, value or header value.
func ToText(data []byte, isNull bool) string {
	if len(data) == 0 && !isNull {
		return Empty
	}
	return string(data)
}

// Time returns the producer's timestamp. It is before the start of a run, and unrelated to the
// order of the records, so nothing works by mistaking it for the append time.
func (r *Record) Time() time.Time {
	age := time.Duration(r.ID*7919%100_003) * 97 * time.Millisecond
	return time.Date(2026, time.December, 31, 0, 0, 0, 0, time.UTC).Add(-age)
}

// Headers returns the record's headers. Some records have null, empty or repeated ones, and a few
// have the most that are allowed.
func (r *Record) Headers() []Header {
	all := []Header{{IDHeader, strconv.Itoa(r.ID)}}
	if r.ID%3 == 0 {
		all = append(all, Header{"tag", fmt.Sprint("ü", r.ID%2)})
	}
	if r.ID%7 == 0 {
		all = append(all, Header{"tag", Empty}, Header{"null", ""})
	}
	for r.ID%53 == 0 && len(all) < maxHeaders {
		all = append(all, Header{"h", strconv.Itoa(len(all))})
	}
	return all
}

// Size returns the bytes that count against the limit of a record.
func (r *Record) Size() int {
	size := len(ToBytes(r.Key)) + len(ToBytes(r.Value))
	for _, h := range r.Headers() {
		size += len(h.Key) + len(ToBytes(h.Value))
	}
	return size
}

// Stamp is what the brokers add to a record. It never changes.
type Stamp struct {
	RecordID   string
	AppendTime time.Time
}

// checkFields compares all fields of a record but its key, its value and its place.
func (t *Topic) checkFields(r *Record, s Seen, reader Reader) error {
	if s.Codec != 0 && s.Codec != r.Codec {
		return Violate("field", "in the %s of %s, record %d has the codec %d, want its producer's %d or none",
			reader, t.Name, r.ID, s.Codec, r.Codec)
	}
	if !s.Time.Equal(r.Time()) || !slices.Equal(s.Headers, r.Headers()) {
		return Violate("field", "in the %s of %s, record %d has the time %v and the headers %q, want %v and %q",
			reader, t.Name, r.ID, s.Time, s.Headers, r.Time(), r.Headers())
	}
	if s.RecordID == "" || r.goesEverywhere() {
		return nil
	}
	if r.stamp.RecordID == "" {
		if slices.ContainsFunc(t.records, func(o *Record) bool { return o.stamp.RecordID == s.RecordID }) {
			return Violate("field", "in the %s of %s, record %d has the record ID of another", reader, t.Name, r.ID)
		}
		r.stamp = s.Stamp
	}
	if s.RecordID != r.stamp.RecordID || !s.AppendTime.Equal(r.stamp.AppendTime) ||
		s.AppendTime.Before(r.written) || s.AppendTime.After(t.cluster.now().Add(time.Millisecond)) {
		return Violate("field", "in the %s of %s, record %d has %v; it was written at %v, and had %v",
			reader, t.Name, r.ID, s.Stamp, r.written, r.stamp)
	}
	return nil
}
