package compactor_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func TestCompactionLagKeepsYoungRecordsButDelaysNoErasure(t *testing.T) {
	inv.Covers(t, "INV-T5")
	bubble(t, func(t *testing.T, f *fixture) {
		f.MustApply(&metadata.UpdateTopic{
			Name: name, UID: f.uid, Nonce: f.NextNonce(), ExpectVersion: f.topic().MetaVersion,
			Overrides: &override.Set{Declared: "min.compaction.lag.ms=3600000\n"},
		})
		f.StartAll()
		f.write("a", "a", "x")
		f.erase("x")
		Pass(40 * time.Minute)
		f.write("a")
		f.must(f.service().RequestPass(t.Context(), name))
		Pass(40 * time.Minute)
		f.expectActivity(override.NameCompactionLag)
		f.expect("a", "a", "-x", "a")
		Pass(30 * time.Minute)
		f.expect("-x", "a")
	})
}

func TestMaximumLagCompactsAFewNewRecordsOnce(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.CountsControls = true
		f.Fold.Segments, f.Fold.PageEntries = 64, 64 // a folded entry is as old as its first segment
		f.StartAll()
		f.write("a", "b", "c", "d", "e", "f")
		f.compact()
		f.MustApply(&metadata.UpdateTopic{
			Name: name, UID: f.uid, Nonce: f.NextNonce(), ExpectVersion: f.topic().MetaVersion,
			Overrides: &override.Set{Declared: "max.compaction.lag.ms=2400000\n"},
		})
		f.write("a")
		Pass(15 * time.Minute)
		f.expect("a", "b", "c", "d", "e", "f", "a")
		Pass(10 * time.Minute) // half of the lag has passed since the seal
		f.expect("b", "c", "d", "e", "f", "a")
		passes := f.service().Counters.Passes.Load()
		Pass(time.Hour)
		if idle := f.service().Counters.Passes.Load() - passes; idle > 0 {
			t.Errorf("the idle topic had %d more passes", idle)
		}
	})
}
