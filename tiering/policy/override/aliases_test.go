package override

import (
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func parsePairs(text string) map[string]string {
	out := map[string]string{}
	for pair := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(pair, "=")
		out[name] = value
	}
	return out
}

func TestPolicyNamesAndUnitsBecomeKafkas(t *testing.T) {
	for spelled, stored := range map[string]string{
		"retention_max_age=7d":                     "retention.ms=604800000",
		"retention-max-age=off":                    "retention.ms=-1",
		"retention_max_age=inherit":                "retention.ms=inherit",
		"retention.ms=7d retention.bytes=+01":      "retention.ms=604800000 retention.bytes=1",
		"retention_max_bytes=1KiB":                 "retention.bytes=1024",
		"compaction=on retention_max_age=off":      "cleanup.policy=compact retention.ms=-1",
		"compaction=on retention_max_age=1s":       "cleanup.policy=compact,delete retention.ms=1000",
		"cleanup.policy=compact retention.ms=1s":   "cleanup.policy=compact retention.ms=1000",
		"tombstone_retention=off":                  "delete.retention.ms=" + Unlimited,
		"record_max_bytes=2MiB key_index=on":       "max.message.bytes=2097152 key.index=true",
		"max.message.bytes=8MB segment.ms=1d x=1d": "max.message.bytes=8MB segment.ms=1d x=1d",
	} {
		for _, text := range []string{spelled, stored} {
			if got, err := Normalize(parsePairs(text)); err != nil || !maps.Equal(got, parsePairs(stored)) {
				t.Errorf("%s gives %v, %v; want %s", text, got, err, stored)
			}
		}
	}
	for _, text := range []string{
		"retention_max_age=7", "retention_max_age=", "retention.ms=500us", "retention.ms=-2", "compaction=compact",
		"retention_max_age=1d retention.ms=1",
	} {
		if got, err := Normalize(parsePairs(text)); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s gives %v, %v; want ErrInvalid", text, got, err)
		}
	}
}

func TestTombstoneRetentionAppliesOnlyOnceItChanges(t *testing.T) {
	policy := tiering.Policy{Compaction: true, TombstoneRetention: tiering.Max(time.Hour)}
	s := Set{Declared: NameTombstones + "=5000\n"} // stored by an earlier release
	for _, step := range []struct {
		changes string
		want    time.Duration // 0 is off
	}{
		{"delete.retention.ms=+05000", time.Hour},
		{"segment.ms=1", time.Hour},
		{"delete.retention.ms=6000", 6 * time.Second},
		{"delete.retention.ms=6000", 6 * time.Second},
		{"delete.retention.ms=inherit", time.Hour},
		{"delete.retention.ms=0", time.Second},
		{"delete.retention.ms=" + Unlimited, 0},
		{"cleanup.policy=delete", time.Hour},
	} {
		next, err := s.With(parsePairs(step.changes))
		if err != nil {
			t.Fatal(err)
		}
		before := s
		s = FromProto(next.AfterDeclaring(s, parsePairs(step.changes)).ToProto())
		want := tiering.Limit[time.Duration]{On: step.want != 0, Value: step.want}
		if got := s.Apply(policy, 1, 0).TombstoneRetention; got != want {
			t.Fatalf("after %s, tombstones stay for %+v, want %+v", step.changes, got, want)
		}
		if got := s.KeepsLike(before); got != (before.Apply(policy, 1, 0).TombstoneRetention == want) {
			t.Errorf("after %s, KeepsLike is %t, want the opposite", step.changes, got)
		}
		if got := s.Extends(policy); got != (!want.On || s.Cleanup == Delete) {
			t.Errorf("after %s, Extends is %t, want the opposite", step.changes, got)
		}
	}
}
