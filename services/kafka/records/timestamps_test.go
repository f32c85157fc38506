package records

import (
	"errors"
	"math"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestTimestampsAreCheckedAgainstTheTopicsRules(t *testing.T) {
	const now, refused = 1_000_000, -1
	limited := TimestampRules{Before: TimestampLimit{"before.ms", 100}, After: TimestampLimit{"after.ms", 0}}
	hidden := limited
	hidden.AreHidden = true
	for _, c := range []struct {
		rules        TimestampRules
		millis, want int64
		text         string
	}{
		{TimestampRules{}, 0, 0, ""},
		{TimestampRules{}, math.MaxInt64, refused, "Unix milliseconds"},
		{TimestampRules{}, math.MinInt64, refused, "Unix milliseconds"},
		{limited, noTimestamp, now, ""},
		{limited, now - 100, now - 100, ""},
		{limited, now - 101, refused, "before.ms is 100"},
		{limited, now, now, ""},
		{limited, now + 1, refused, "after.ms is 0"},
		{hidden, now + 1, now + 1, ""},
		{hidden, math.MaxInt64, now, ""},
	} {
		got, err := c.rules.convert(c.millis, now*nanosPerMilli)
		if c.want != refused && (err != nil || got != storage.Time(c.want*nanosPerMilli)) {
			t.Errorf("%+v: got %d, %v", c, got, err)
		}
		if c.want == refused && (!errors.Is(err, ErrTimestamp) || !strings.Contains(err.Error(), c.text)) {
			t.Errorf("%+v: got %v, want ErrTimestamp and the text %q", c, err, c.text)
		}
	}
}
