package root

import (
	"bytes"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestReleasedRulesAreUnchanged(t *testing.T) {
	inv.Covers(t, "INV-M17")
	var b strings.Builder
	b.WriteString("# The defaults and bounds of each level. Those of a released one never change: " +
		"other values belong to a new level.\n")
	for i, r := range byLevel {
		fmt.Fprintf(&b, "level %d\n", i+1)
		printFields(&b, "  ", reflect.ValueOf(r))
	}
	const path = "testdata/rules.golden"
	if *rewrite {
		if err := os.WriteFile(path, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if b.String() != string(want) {
		t.Fatalf("the rules of a level have changed: give other values a level of their own in byLevel.\n got\n"+
			"%s\nwant\n%s", b.String(), want)
	}
}

// printFields prints nonzero fields only, so adding a field does not change older levels.
func printFields(b *strings.Builder, indent string, v reflect.Value) {
	for i := range v.NumField() {
		switch f := v.Field(i); {
		case f.IsZero():
		case f.Kind() == reflect.Struct:
			fmt.Fprintf(b, "%s%s\n", indent, v.Type().Field(i).Name)
			printFields(b, indent+"  ", f)
		default:
			fmt.Fprintf(b, "%s%s %v\n", indent, v.Type().Field(i).Name, f)
		}
	}
}

func TestStoredFeatureLevelSelectsRules(t *testing.T) {
	inv.Covers(t, "INV-M17", "INV-M1")
	released := byLevel
	t.Cleanup(func() { byLevel = released })
	other := released[len(released)-1]
	other.maxVnodes = 2
	other.maxBrokers = 3
	other.maxAddresses = 0
	other.maxAttributes = 0
	other.maxPolicies = 2
	other.rememberedChanges = 1
	other.maxGeneration, other.maxBuckets, other.foundingFactor, other.maxURL = 0, 0, 1, 1
	other.builtIn.SegmentMaxBytes, other.builtIn.Acks = 1<<20, AcksAll
	newest := storage.Level(len(released) + 1)

	for name, log := range map[string][]Command{
		"first": goldenCommands(), "cluster": goldenClusterCommands(), "policies": goldenPolicyCommands(),
		"tiering": goldenTieringCommands(), "moves": goldenMoveCommands(),
	} {
		older, newer := New(storage.CurrentLevel), New(newest)
		for i, cmd := range log {
			byLevel = released
			want := apply(t, older, cmd)
			byLevel = append(released[:len(released):len(released)], other)
			if got := apply(t, newer, cmd); got != want {
				t.Fatalf("log %s, entry %d, %T: the newer build answers %+v, the older one %+v",
					name, i, cmd, got, want)
			}
		}
		snap := snapshot(t, newer)
		if !bytes.Equal(snapshot(t, older), snap) {
			t.Errorf("log %s: the replicas have parted", name)
		}
		again := New(newest)
		if err := again.Restore(bytes.NewReader(snap)); err != nil || !reflect.DeepEqual(again.State(), newer.State()) {
			t.Errorf("log %s: the newer build restores another state (%v)", name, err)
		}
	}

	// After SetLevel the new rules apply, and existing state stays valid.
	m := New(newest)
	apply(t, m, founding(4))
	for i := range 5 {
		b := joined(storage.BrokerID(i+1), 1, byte(40+i))
		b.AdvertisedLevel = newest
		want(t, m, b, OutcomeOK)
	}
	if p := m.State().Policy; p.SegmentMaxBytes != DefaultSegmentMaxBytes || p.Acks != AcksQuorum {
		t.Fatalf("at level 1: %+v", p)
	}
	want(t, m, &SetLevel{Expect: 1, To: newest}, OutcomeOK)
	if p := m.State().Policy; p.SegmentMaxBytes != 1<<20 || p.Acks != AcksAll {
		t.Fatalf("at level %d: %+v", newest, p)
	}
	late := admit(9, 61)
	late.AdvertisedLevel, late.Addresses = newest, nil
	want(t, m, late, OutcomeLimit)
	again := New(newest)
	if err := again.Restore(bytes.NewReader(snapshot(t, m))); err != nil ||
		!bytes.Equal(snapshot(t, again), snapshot(t, m)) {
		t.Fatalf("with more brokers than there may be now, it does not restore: %v", err)
	}
}

func TestNewSettingRequiresItsFeatureLevel(t *testing.T) {
	inv.Covers(t, "INV-M17")
	i, newest := settingIndex("tiering_delay"), storage.CurrentLevel+1
	settings[i].since = newest
	t.Cleanup(func() { settings[i].since = storage.FirstLevel })
	unset := &UpdatePolicy{Nonce: nonce(2), ExpectVersion: 1, Unset: []string{"tiering_delay"}}
	if l := LevelOf(unset); l != newest {
		t.Errorf("a command that names the setting is of level %d", l)
	}
	if l := LevelOf(&UpdatePolicy{Change: Settings{TieringDelay: ptr(time.Second)}}); l != newest {
		t.Errorf("a command that sets it is of level %d", l)
	}
	if l := LevelOf(&UpdatePolicy{
		Change: settingsUpTo(storage.FirstLevel).Change(Settings{}, []string{"tiering_delay"}),
	}); l != storage.FloorLevel {
		t.Errorf("a command that has nothing to do with it is of level %d", l)
	}
	// An older frontend passes on a name that it does not know.
	m := New(newest)
	apply(t, m, founding(2))
	want(t, m, unset, OutcomeInvalid)
	b := joined(0xa1, 1, 41)
	b.AdvertisedLevel = newest
	want(t, m, b, OutcomeOK)
	want(t, m, &SetLevel{Expect: 1, To: newest}, OutcomeOK)
	unset.ExpectVersion = m.State().PolicyVersion
	want(t, m, unset, OutcomeOK)
}
