package root

import (
	"bytes"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// retentionAfter returns the lasting age limit of an unprotected topic after some steps. The topic
// starts in the policy "table". Both that and "other" have compaction. A step is POLICY=AGE,
// bind=POLICY, new=POLICY or OVERRIDE=VALUE, and a final "!" confirms it.
func retentionAfter(t *testing.T, level storage.Level, steps string) string {
	m, found := New(storage.CurrentLevel), founding(1)
	found.Level = level
	want(t, m, found, OutcomeOK)
	update := func(c *UpdatePolicy) {
		c.ExpectVersion, c.Time = m.State().PolicyVersion, 1
		c.Nonce = nonce(byte(c.ExpectVersion))
		want(t, m, c, OutcomeOK)
	}
	for _, name := range []string{"table", "other"} {
		update(&UpdatePolicy{Name: name, Create: true, Change: Settings{Compaction: new(true)}})
	}
	topic := &metadata.Topic{Policy: "table"}
	for step := range strings.FieldsSeq(steps) {
		step, confirmed := strings.CutSuffix(step, "!")
		name, value, _ := strings.Cut(step, "=")
		var c metadata.UpdateTopic
		switch _, isPolicy := m.State().NamedPolicy(name); {
		case isPolicy && value == "inherit":
			update(&UpdatePolicy{Name: name, Unset: []string{"retention_max_age"}, Confirmed: confirmed})
			continue
		case isPolicy:
			d, err := time.ParseDuration(value)
			limit := &tiering.Limit[time.Duration]{On: err == nil, Value: d}
			update(&UpdatePolicy{Name: name, Change: Settings{RetentionMaxAge: limit}, Confirmed: confirmed})
			continue
		case name == "new":
			topic = &metadata.Topic{Policy: value}
			topic.Hold.Inherited = m.State().InheritedHold(topic, retainrules.Retention{})
			continue
		case name == "bind":
			c.Policy = &value
		default:
			set, err := topic.Overrides.With(map[string]string{name: value})
			if err != nil {
				t.Fatal(err)
			}
			c.Overrides = &set
		}
		hold := Change{Before: m.State(), After: m.State(), Time: 1}.HoldAfter(topic, c.ApplyTo(topic), confirmed)
		c.Hold = retainrules.HoldFromProto(hold.ToProto())
		topic = c.ApplyTo(topic)
	}
	restored := New(storage.CurrentLevel)
	if err := restored.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	if limit := restored.State().EnforcedPolicyOf(topic, math.MaxInt64).RetentionMaxAge; limit.On {
		return strings.TrimSuffix(limit.Value.String(), "0m0s")
	}
	return "off"
}

func TestInheritedRetentionIsHeldUntilConfirmedOrReverted(t *testing.T) {
	inv.Covers(t, "INV-F1")
	for _, c := range []struct{ steps, want string }{
		{"default=2h", "off"},
		{"default=9h! default=2h", "9h"},
		{"default=2h default=2h!", "2h"},
		{"default=2h bind=table!", "2h"},
		{"default=2h other=inherit!", "off"},
		{"default=2h default=off default=3h!", "3h"},
		{"default=9h! default=8h default=7h default=6h default=5h default=4h default=3h", "9h"},
		{"table=off default=2h! table=inherit", "off"},

		// A retention that is set beside the compaction is not inherited.
		{"table=2h", "2h"},
		{"default=2h table=2h", "2h"},
		{"default=2h retention.ms=10800000", "3h"},

		{"default=9h new=table", "9h"},
		{"default=9h new=table default=2h", "9h"},
		{"new=default default=2h", "2h"},

		{"table=off default=2h! bind=other", "off"},
		{"table=off default=2h! bind=other default=2h!", "2h"},
		{"table=9h default=2h! bind=other bind=table", "9h"},
		{"default=2h bind=other", "off"},

		{"retention.ms=1 default=2h", "off"}, // the change would activate the override
		{"new=default cleanup.policy=compact,delete default=2h", "off"},
		{"new=default default=2h cleanup.policy=compact,delete", "2h"},
		{"default=2h cleanup.policy=compact,delete segment.ms=1", "off"},
		{"cleanup.policy=compact default=2h! cleanup.policy=inherit", "off"},
		{"cleanup.policy=compact default=2h! cleanup.policy=compact,delete", "2h"},
	} {
		if got := retentionAfter(t, storage.LevelInheritedHolds, c.steps); got != c.want {
			t.Errorf("after %s, the retention is %s, want %s", c.steps, got, c.want)
		}
	}
	if got := retentionAfter(t, storage.LevelInheritedHolds-1, "default=3h bind=other default=2h"); got != "2h" {
		t.Errorf("below the hold's level, the retention is %s, want 2h as in older versions", got)
	}
}

func TestMirrorKeepsItsTombstonesUntilItsPromotion(t *testing.T) {
	topic := &metadata.Topic{Overrides: override.Set{
		Cleanup: override.Compact, Declared: override.NameTombstones + "=5000\n", OwnTombstones: true,
	}}
	topic.Partitions.Mirror.State = partition.Copying
	if got := (Policy{}).withOverrides(topic).TombstoneRetention; got.On {
		t.Errorf("a mirror keeps tombstones for %v, want no limit", got.Value)
	}
	for policy, want := range map[time.Duration]time.Duration{time.Second: 5 * time.Second, time.Hour: time.Hour} {
		if got := (Policy{TombstoneRetention: tiering.Max(policy)}).withOverrides(
			topic,
		).TombstoneRetention; got.Value != want {
			t.Errorf("under a policy with %v, a mirror keeps tombstones for %+v, want %v", policy, got, want)
		}
	}
	topic.Partitions.Mirror.State = partition.Promoted
	if got := (Policy{}).withOverrides(topic).TombstoneRetention; got != tiering.Max(5*time.Second) {
		t.Errorf("a promoted mirror keeps tombstones for %+v, want 5s", got)
	}
}
