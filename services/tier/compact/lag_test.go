package compact_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering/override"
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
