package metadata

import (
	"bytes"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestReleasedRulesAreUnchanged(t *testing.T) {
	inv.Covers(t, "INV-M17")
	var b strings.Builder
	fmt.Fprintf(&b, "# The bounds of each level. Those of a released one never change: "+
		"other values belong to a new level.\nevery level\n"+
		"  MaxReplicas %d\n  goneSpan %d\n  maxArcs %d\n  MaxDepth %d\n  MaxOffset %d\n  MaxBatchBytes %d\n"+
		"  MaxBatchRecords %d\n  BatchHeaderBytes %d\n",
		MaxReplicas, uint64(lostOffsetGap), maxArcs, storage.MaxDepth, uint64(storage.MaxOffset), storage.MaxBatchBytes,
		storage.MaxBatchRecords, storage.BatchHeaderBytes)
	for i, r := range byLevel {
		fmt.Fprintf(&b, "level %d\n", i+1)
		for at, v := 0, reflect.ValueOf(r); at < v.NumField(); at++ {
			if f := v.Field(at); !f.IsZero() { // fields added later are zero at older levels
				fmt.Fprintf(&b, "  %s %v\n", v.Type().Field(at).Name, f)
			}
		}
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

func TestStoredFeatureLevelSelectsRules(t *testing.T) {
	inv.Covers(t, "INV-M17", "INV-M1")
	released := byLevel
	t.Cleanup(func() { byLevel = released })
	other := released[len(released)-1]
	other.maxName = 5
	other.maxInitialRanges = 1
	other.maxLabels = 1
	other.maxTopics = 1
	other.maxRanges = 1
	other.maxSegments = 1
	other.maxSegmentHeader = 1
	other.maxBucketURL = 1
	other.maxLostPlaces = 0
	other.rememberedUpdates = 1
	other.rememberedSeals = 1
	newest := storage.Level(len(released) + 1)

	for name, log := range goldenLogs() {
		older, newer := New(storage.CurrentLevel), New(newest)
		for i, cmd := range log {
			byLevel = released
			want := apply(t, older, cmd)
			byLevel = append(released[:len(released):len(released)], other)
			if got := apply(t, newer, cmd); !reflect.DeepEqual(got, want) {
				t.Fatalf("log %s, entry %d, %T: the newer build answers %+v, the older one %+v",
					name, i, cmd, got, want)
			}
		}
		snap := snapshot(t, newer)
		if !bytes.Equal(snapshot(t, older), snap) {
			t.Errorf("log %s: the replicas have parted", name)
		}
		again := New(newest)
		if err := again.Restore(bytes.NewReader(snap)); err != nil || !bytes.Equal(snapshot(t, again), snap) {
			t.Errorf("log %s: the newer build restores another state (%v)", name, err)
		}
	}

	// After AdoptLevel the new rules apply, and existing state stays valid.
	m := New(newest)
	apply(t, m, initCommand(everything))
	must(t, m, create("orders", 1))
	must(t, m, create("a-long-name", 2))
	must(t, m, &AdoptLevel{Level: newest})
	refused(t, m, create("bills", 3), OutcomeLimit)
	refused(t, m, create("another-long-name", 4), OutcomeInvalid)
	refused(t, m, open("orders", 1, 0, 0, 10), OutcomeInvalid) // its header is longer than one byte
	again := New(newest)
	if err := again.Restore(bytes.NewReader(snapshot(t, m))); err != nil ||
		!bytes.Equal(snapshot(t, again), snapshot(t, m)) {
		t.Fatalf("with more topics than there may be now, it does not restore: %v", err)
	}
}

// The level never decreases, and a version that does not support it stops.
func TestVnodeAdoptsTheLevel(t *testing.T) {
	inv.Covers(t, "INV-M10")
	older, m := newMachineAt(t, storage.FirstLevel), New(storage.CurrentLevel)
	if err := m.Restore(bytes.NewReader(snapshot(t, older))); err != nil || m.View().Level() != storage.FirstLevel {
		t.Fatalf("a vnode of the first level is restored at level %d: %v", m.View().Level(), err)
	}
	adopt := &AdoptLevel{Level: storage.FloorLevel}
	must(t, m, adopt)
	if r := refused(t, m, adopt, OutcomeOK); !r.Already || m.View().Level() != adopt.Level {
		t.Fatalf("again: %+v, level %d", r, m.View().Level())
	}
	if _, err := older.Apply(
		encodeAt(t, LevelOf(adopt), adopt),
	); err == nil ||
		older.View().Level() != storage.FirstLevel {
		t.Fatal("a build limited to feature level 1 kept running")
	}
	if err := New(storage.FirstLevel).Restore(bytes.NewReader(snapshot(t, m))); err == nil {
		t.Fatal("a build of the first level takes a snapshot of the floor")
	}
}
