package root

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func age(d time.Duration) *tiering.Limit[time.Duration] { return ptr(tiering.Max(d)) }
func size(n uint64) *tiering.Limit[uint64]              { return ptr(tiering.Max(n)) }

// everySetting sets every one, to something else than what is built in.
func everySetting() Settings {
	return Settings{
		ReplicationFactor: ptr(1), MinReplicas: ptr(1), Acks: ptr(AcksAll), SpreadBy: ptr(""), MinDomains: ptr(1),
		Placement: ptr(PlacementSoft), SegmentMaxBytes: ptr(uint64(64 << 10)), SegmentMaxAge: ptr(time.Minute),
		RetentionMaxAge: age(0), RetentionMaxBytes: size(1 << 30),
		Tiering: ptr(false), TieringBucket: ptr("s3://b/p"), TieringStorageClass: ptr("STANDARD_IA"),
		TieringDelay:         ptr(time.Second),
		LocalRetentionMaxAge: age(0), LocalRetentionMaxBytes: size(0), SplitBytesPerSecond: size(1 << 20),
		SplitRecordsPerSecond: size(1000), MaxRanges: ptr(8), SplitForConsumers: new(false),
		MergeAfter:   age(time.Hour),
		GroupMaxIdle: age(time.Hour), ValidateKeys: ptr(true), ValidateValues: ptr(true),
		KeyIndex: new(true), Compaction: new(false), TombstoneRetention: age(time.Hour),
		RecordMaxBytes: new(uint64(2 << 20)),
	}
}

// settingsUpTo returns those of everySetting that a feature level has.
func settingsUpTo(level storage.Level) Settings {
	var later []string
	for _, f := range settings {
		if f.since > level {
			later = append(later, f.name)
		}
	}
	return everySetting().Change(Settings{}, later)
}

// Unset, off and zero stay distinct in the log, in snapshots and in effect.
func TestSettingsAreInheritedIndependently(t *testing.T) {
	inv.Covers(t, "INV-O1")
	whole := reflect.TypeFor[Settings]()
	if whole.NumField() != len(settings)+1 { // Implied
		t.Fatalf("%d settings have names, there are %d", len(settings), whole.NumField())
	}
	every := reflect.ValueOf(everySetting())
	for i, f := range settings {
		values := map[string]reflect.Value{"a value": every.Field(i)}
		if p := reflect.New(whole.Field(i).Type.Elem()); p.Elem().Kind() == reflect.Struct { // a limit
			values["off"] = p
			zero := reflect.New(whole.Field(i).Type.Elem())
			zero.Elem().FieldByName("On").SetBool(true)
			refuseZero := []string{"group_max_idle", "tombstone_retention", "merge_after"}
			if !slices.Contains(refuseZero, f.name) {
				values["zero"] = zero
			}
		}
		effects := map[any]string{}
		for name, v := range values {
			m := founded(t)
			one := register(1, 0, 1)
			one.AdvertisedLevel = storage.CurrentLevel
			want(t, m, one, OutcomeOK)
			want(t, m, &SetLevel{Expect: 1, To: storage.CurrentLevel}, OutcomeOK)
			var s Settings
			reflect.ValueOf(&s).Elem().Field(i).Set(v)
			if f.name == "acks" || f.name == "replication_factor" || f.name == "min_replicas" {
				s.ReplicationFactor = ptr(1)
			}
			want(t, m, &UpdatePolicy{
				Name: "p", Create: true, Nonce: nonce(2), ExpectVersion: m.State().PolicyVersion, Change: s,
			}, OutcomeOK)
			again := New(storage.CurrentLevel)
			if err := again.Restore(strings.NewReader(string(snapshot(t, m)))); err != nil {
				t.Fatal(err)
			}
			p := again.State().Policies[1]
			if !p.Settings.Sets(f.name) || !reflect.DeepEqual(p.Settings, s) {
				t.Errorf("%s: set to %s, restored as %+v", f.name, name, p.Settings)
			}
			effect := reflect.ValueOf(p.Policy).FieldByName(whole.Field(i).Name).Interface()
			if effect != v.Elem().Interface() {
				t.Errorf("%s: set to %s, in effect is %v", f.name, name, effect)
			}
			if other := effects[effect]; other != "" && name != "a value" && other != "a value" {
				t.Errorf("%s: %s is the same as %s", f.name, name, other)
			}
			effects[effect] = name
			want(t, m, &UpdatePolicy{
				Name: "p", Nonce: nonce(3), ExpectVersion: m.State().PolicyVersion, Unset: []string{f.name},
			}, OutcomeOK)
			if p := m.State().Policies[1]; p.Settings.Sets(f.name) {
				t.Errorf("%s is still set: %+v", f.name, p.Settings)
			}
		}
	}
}

// A change to the default that would invalidate another policy is rejected.
func TestPoliciesInheritFromDefault(t *testing.T) {
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	change := func(name string, create bool, c Settings, outcome Outcome) Result {
		t.Helper()
		v := m.State().PolicyVersion
		return want(t, m, &UpdatePolicy{
			Name: name, Create: create, Nonce: nonce(byte(10 + v)), ExpectVersion: v, Change: c,
		}, outcome)
	}
	change("week", true, Settings{RetentionMaxAge: age(7 * 24 * time.Hour)}, OutcomeOK)
	change("", false, Settings{RetentionMaxAge: age(30 * 24 * time.Hour), SegmentMaxAge: ptr(2 * time.Hour)}, OutcomeOK)
	change("plain", true, Settings{}, OutcomeOK)
	week, _ := m.State().PolicyOf(&metadata.Topic{Policy: "week"})
	plain, _ := m.State().PolicyOf(&metadata.Topic{Policy: "plain"})
	if week.RetentionMaxAge.Value != 7*24*time.Hour || week.SegmentMaxAge != 2*time.Hour ||
		plain.RetentionMaxAge.Value != 30*24*time.Hour {
		t.Fatalf("week %+v\nplain %+v", week, plain)
	}
	if r := change("", false, Settings{LocalRetentionMaxAge: age(8 * 24 * time.Hour)},
		OutcomeInvalid); !strings.Contains(r.Detail, "policy week: local_retention_max_age") ||
		strings.Contains(r.Detail, "plain") {
		t.Errorf("refused with %q", r.Detail)
	}
	if r := change("", false, Settings{ReplicationFactor: ptr(3)}, OutcomeConflict); !strings.Contains(r.Detail,
		"policy week: no segment") {
		t.Errorf("refused with %q", r.Detail)
	}
	if p, ok := m.State().PolicyOf(&metadata.Topic{Policy: "default"}); !ok || p != m.State().Policy {
		t.Errorf("default is %+v", p)
	}
}

func TestAllPolicyConflictsAreReported(t *testing.T) {
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	r := want(t, m, &UpdatePolicy{Name: "p", Create: true, Nonce: nonce(2), ExpectVersion: 1, Change: Settings{
		SpreadBy: ptr(""), Placement: ptr(PlacementHard), MinDomains: ptr(2), SegmentMaxBytes: ptr(uint64(0)),
		MinReplicas: ptr(0), TieringDelay: ptr(-time.Second),
		RetentionMaxAge: age(time.Minute), LocalRetentionMaxAge: age(time.Hour), RetentionMaxBytes: size(1 << 20),
		LocalRetentionMaxBytes: size(1 << 21),
	}}, OutcomeInvalid)
	for _, text := range []string{
		"placement hard: spread_by", "min_domains 2: spread_by", "segment_max_bytes 0", "min_replicas 0",
		"tiering_delay -1s",
		"local_retention_max_age 1h0m0s: longer", "local_retention_max_bytes 2097152: more",
		"retention_max_age 1m0s: shorter than segment_max_age",
	} {
		if !strings.Contains(r.Detail, text) {
			t.Errorf("nothing is said of %q: %s", text, r.Detail)
		}
	}
	r = want(t, m, &UpdatePolicy{
		Name: "p", Create: true, Nonce: nonce(3), ExpectVersion: 1, Change: Settings{RetentionMaxBytes: size(1 << 20)},
	}, OutcomeInvalid)
	if !strings.Contains(r.Detail, "less than one segment") {
		t.Errorf("every segment would go at once: %s", r.Detail)
	}
	r = want(t, m, &UpdatePolicy{
		Name: "p", Create: true, Nonce: nonce(4), ExpectVersion: 1, Change: Settings{ReplicationFactor: ptr(1),
			Placement: ptr(PlacementHard)},
	}, OutcomeConflict)
	if !strings.Contains(r.Detail, `1 values of attribute "zone", there would be 0`) {
		t.Errorf("no broker has a zone: %s", r.Detail)
	}
}

func TestMissingPolicyRetainsAllData(t *testing.T) {
	inv.Covers(t, "INV-O2")
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	want(t, m, &UpdatePolicy{
		Nonce: nonce(2), ExpectVersion: 1, Change: Settings{RetentionMaxAge: age(0), RetentionMaxBytes: size(0),
			LocalRetentionMaxAge: age(0), LocalRetentionMaxBytes: size(0)},
	}, OutcomeOK)
	want(t, m, &UpdatePolicy{Name: "p", Create: true, Nonce: nonce(3), ExpectVersion: 2}, OutcomeOK)
	if p, ok := m.State().NamedPolicy("p"); !ok || !p.Tiers().Resolved || !p.Tiers().RetentionAge.On {
		t.Fatalf("got %+v, want Resolved and On", p)
	}
	want(t, m, &DeletePolicy{Name: "p", Nonce: nonce(4), ExpectVersion: 2}, OutcomeConflict)
	want(t, m, &DeletePolicy{Name: "p", Nonce: nonce(5), ExpectVersion: 3}, OutcomeOK)
	want(t, m, &DeletePolicy{Name: DefaultPolicy, Nonce: nonce(6), ExpectVersion: 4}, OutcomeConflict)
	p, ok := m.State().PolicyOf(&metadata.Topic{Policy: "p"})
	if ok || p.Tiers() != (tiering.Policy{}) || p.SegmentMaxBytes != DefaultSegmentMaxBytes {
		t.Fatalf("of a policy that is gone: %v %+v", ok, p)
	}
	if p, ok := (&State{}).PolicyOf(&metadata.Topic{Policy: ""}); ok || p.Tiers().Resolved {
		t.Fatalf("before there is a cluster: %+v", p)
	}
}

func TestWithReplicationMatchesLastSegment(t *testing.T) {
	p := Policy{MinReplicas: 3, Placement: PlacementHard, MinDomains: 3, SpreadBy: "zone"}
	for rf := 2; rf <= MaxReplicationFactor; rf++ {
		for _, q := range []int{rf/2 + 1, rf} {
			if l := p.WithReplication(rf, q); l.Quorum() != q || l.ReplicationFactor != rf ||
				l.EffectiveMinReplicas() != q || l.requirements().domains != 0 {
				t.Errorf("like %d of %d: %+v", q, rf, l)
			}
		}
	}
	if !slices.Contains(SettingNames(), "min_replicas") {
		t.Error("settings have no names")
	}
}

func TestMissingPolicyKeepsTheTopicsValidation(t *testing.T) {
	topic := &metadata.Topic{}
	topic.Policy, topic.Overrides.Declared = "missing", "confluent.value.schema.validation=true\n"
	if p, resolved := new(State).PolicyOf(topic); resolved || !p.ValidateValues || p.ValidateKeys {
		t.Errorf("the policy is %+v", p)
	}
}
