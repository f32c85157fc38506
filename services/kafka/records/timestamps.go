package records

import (
	"fmt"
	"math"

	"github.com/malachilog/malachi/storage"
)

// TimestampRules says which timestamps a topic accepts. The zero value accepts all that can be
// stored.
type TimestampRules struct {
	// AreHidden means that consumers get the append time instead, so no timestamp is refused.
	AreHidden bool
	// Before and After limit how far a timestamp may be from the broker's clock.
	Before, After TimestampLimit
}

// TimestampLimit is a distance from the broker's clock. The zero value is no limit.
type TimestampLimit struct {
	// Setting is the name of the topic setting that has the limit.
	Setting string
	Millis  int64
}

func (l TimestampLimit) isExceededBy(millis int64) bool { return l.Setting != "" && millis > l.Millis }

// convert returns the time to store for a Kafka timestamp. Errors: ErrTimestamp.
func (r *TimestampRules) convert(millis int64, now storage.Time) (storage.Time, error) {
	isStorable := 0 <= millis && millis <= math.MaxInt64/nanosPerMilli
	switch ahead := millis - toMillis(now); {
	case millis == noTimestamp || (r.AreHidden && !isStorable):
		return now, nil
	case r.AreHidden:
	case !isStorable:
		return 0, fmt.Errorf("send Unix milliseconds between the years 1970 and 2262: %w", ErrTimestamp)
	case r.Before.isExceededBy(-ahead):
		return 0, r.Before.refuse(-ahead, "before")
	case r.After.isExceededBy(ahead):
		return 0, r.After.refuse(ahead, "after")
	}
	return storage.Time(millis * nanosPerMilli), nil
}

func (l TimestampLimit) refuse(distance int64, side string) error {
	return fmt.Errorf("its time is %d ms %s the broker's, but the topic's %s is %d: %w",
		distance, side, l.Setting, l.Millis, ErrTimestamp)
}
