package override

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// NameMessageBytes limits a Kafka batch as it is sent, and replaces the policy's record_max_bytes
// for other writers. It applies only with Set.KafkaSizes.
const NameMessageBytes = "max.message.bytes"

// defaultMessageBytes is Kafka's default of NameMessageBytes.
const defaultMessageBytes = 1<<20 + 12

// LimitMessage is the limit that NameMessageBytes sets for a Kafka batch.
var LimitMessage = storage.Limit{Name: "message_bytes", Subject: "Kafka batch", Unit: "bytes"}

// DeclaresSize reports whether changes for Set.With give NameMessageBytes a value.
func DeclaresSize(changes map[string]string) bool {
	value, given := changes[NameMessageBytes]
	return given && value != Inherit
}

// ResolveSizeUnit returns a value of NameMessageBytes as a number of bytes, if it has a unit.
func ResolveSizeUnit(text string) (bytes string, hasUnit bool) {
	if last, _ := utf8.DecodeLastRuneInString(strings.TrimSpace(text)); !unicode.IsLetter(last) {
		return text, false
	}
	bytes, err := parseBytes(text)
	if err != nil {
		return text, false
	}
	return bytes, true
}

// ResolveUnits replaces a new size with a unit by its bytes, in changes for s.With. Earlier
// releases stored such a size without effect, and it must stay so when a tool repeats it.
func (s Set) ResolveUnits(changes map[string]string) {
	text := changes[NameMessageBytes]
	bytes, hasUnit := ResolveSizeUnit(text)
	if hasUnit && text != s.Declared.Find(NameMessageBytes) {
		changes[NameMessageBytes] = bytes
	}
}

// HasDormantSize reports whether NameMessageBytes is declared, but has no effect yet.
func (s Set) HasDormantSize() bool { return !s.KafkaSizes && s.Declared.hasSize() }

// HasOwnSize reports whether NameMessageBytes applies. Only then can a topic refuse a record that
// is not large.
func (s Set) HasOwnSize() bool { return s.KafkaSizes && s.Declared.hasSize() }

// hasSize reports whether NameMessageBytes has a valid value. Any other is only stored.
func (d Declared) hasSize() bool {
	value := d.Find(NameMessageBytes)
	if value == "" {
		return false
	}
	setting, _ := FindSetting(NameMessageBytes)
	return setting.describeWanted(value) == ""
}

// Sizes says which records and batches a topic accepts.
type Sizes struct {
	// Record applies to each record, unless KafkaBatch admits its batch.
	Record batch.Limit
	// KafkaBatch is the size, as sent, up to which a Kafka batch can have any records that the
	// format can hold. Kafka limits nothing else. It is 0 if no batch is exempt from Record.
	KafkaBatch int
	// IsStrict means that a Kafka batch above KafkaBatch is refused, whatever its records are.
	IsStrict bool
}

// Sizes returns the limits of a topic with these overrides, given the limit of its policy.
func (s Set) Sizes(policy batch.Limit) Sizes {
	switch {
	case s.HasOwnSize():
		declared := int(min(s.Declared.Number(NameMessageBytes), storage.MaxBatchBytes))
		return Sizes{Record: min(max(batch.Limit(declared), 1), batch.MaxLimit), KafkaBatch: declared, IsStrict: true}
	case s.KafkaSizes || policy > batch.DefaultLimit:
		return Sizes{Record: policy, KafkaBatch: max(int(policy), defaultMessageBytes)}
	}
	return Sizes{Record: policy}
}

// AllowsLargeRecords reports whether any writer can store a large record.
func (z Sizes) AllowsLargeRecords() bool { return z.Record > batch.DefaultLimit || z.KafkaBatch > 0 }

// CheckBatch decides on a valid batch by its header. sent is its size as a Kafka batch, or 0 if it
// is from another writer. If needsRecords is set, each record must still pass Record.Check. Errors:
// *storage.LimitError.
func (z Sizes) CheckBatch(h *batch.Header, sent int) (needsRecords bool, _ error) {
	switch {
	case sent > 0 && sent <= z.KafkaBatch:
		return false, nil
	case sent > 0 && z.IsStrict:
		return false, &storage.LimitError{
			Limit: LimitMessage.WithMax(z.KafkaBatch), Actual: sent, Advice: "raise the topic's " + NameMessageBytes,
		}
	}
	return !z.Record.AllowsAll(h), nil
}

// listSizeWarnings reports a declared size that no record can have. It is not refused, because
// released versions accept it, and applications declare such sizes as a precaution.
func (d Declared) listSizeWarnings() []string {
	asked := d.Number(NameMessageBytes)
	if asked <= storage.MaxLargeRecordBytes {
		return nil
	}
	return []string{
		fmt.Sprintf("%s is %d, but a record can have at most %d bytes: lower it, and keep records below that",
			NameMessageBytes, asked, storage.MaxLargeRecordBytes),
	}
}
