package override

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func parse(s Set, text string) (Set, error) {
	changes := map[string]string{}
	for pair := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(pair, "=")
		changes[name] = value
	}
	return s.With(changes)
}

func TestOverridesHaveKafkasMeaning(t *testing.T) {
	inv.Covers(t, "INV-T5", "INV-W6")
	type policy = tiering.Policy
	hour, second := policy{RetentionAge: tiering.Max(time.Hour)}, policy{RetentionAge: tiering.Max(time.Second)}
	sized, compacted := policy{RetentionBytes: tiering.Max[uint64](1000)}, policy{Compaction: true}
	both := policy{Compaction: true, RetentionAge: second.RetentionAge}
	for _, c := range []struct {
		base    policy
		text    string
		want    policy
		extends bool
	}{
		{both, "", both, false},
		{sized, "cleanup.policy=delete", sized, false},
		{hour, "retention.ms=1000", second, false},
		{hour, "retention.ms=3600000", hour, false},
		{second, "retention.ms=3600000", hour, true},
		{hour, "retention.ms=-1", policy{}, true},
		{hour, "retention.ms=18446744073710", policy{}, true}, // in nanoseconds, it would wrap to 0.4 ms
		{hour, "retention.ms=9223372036854775807", policy{}, true},
		{policy{}, "retention.bytes=300", sized, false},
		{sized, "retention.bytes=300", sized, true},
		{sized, "retention.bytes=-1", policy{}, true},
		{sized, "retention.bytes=6148914691236517206", policy{}, true},
		{hour, "cleanup.policy=compact", compacted, true},
		{sized, "cleanup.policy=compact", compacted, true},
		{policy{}, "cleanup.policy=compact retention.ms=1 retention.bytes=1", compacted, false},
		{compacted, "retention.ms=1", compacted, false},
		{compacted, "cleanup.policy=delete,compact retention.ms=1000", both, false},
		{both, "cleanup.policy=delete", second, true},
	} {
		s, err := parse(Set{}, c.text)
		if got := s.Apply(c.base, 3, 100); err != nil || got != c.want || s.Extends(c.base) != c.extends {
			t.Errorf("%q over %+v: %+v, extends %v, %v", c.text, c.base, got, s.Extends(c.base), err)
		}
		if again, _ := (Set{}).With(s.Texts()); again != s || FromProto(s.ToProto()) != s {
			t.Errorf("%q changes in a round trip", c.text)
		}
		s, _ = parse(s.AfterPartitions(3), "cleanup.policy=inherit retention.ms=inherit retention.bytes=inherit")
		if !s.IsZero() {
			t.Errorf("%q leaves %+v", c.text, s)
		}
	}
}

func TestInvalidOverridesAreRefused(t *testing.T) {
	for _, text := range []string{
		"retention.ms=", "retention.ms=7d", "retention.bytes=-2", "retention.ms=9223372036854775808",
		"cleanup.policy=", "cleanup.policy=compact,", "segment=1",
	} {
		if _, err := parse(Set{}, text); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", text, err)
		}
	}
}
