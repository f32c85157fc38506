package compactor_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// The survivor has missed the change of the topic, and the bucket has both holds.
func TestRecoveryKeepsHolds(t *testing.T) {
	inv.Covers(t, "INV-F1", "INV-F4")
	bubble(t, func(t *testing.T, f *fixture) {
		now := storage.Time(time.Now().UnixNano())
		f.recreate(1)
		survivor := f.View()
		hold := retainrules.Hold{End: now + 1, PolicyVersion: f.Root.PolicyVersion}
		f.MustApply(&metadata.UpdateTopic{
			Name: name, UID: f.uid, Nonce: f.NextNonce(), ExpectVersion: f.topic().MetaVersion,
			DeletionProtection: new(true), Hold: hold,
		})
		next, res := f.Root.DryRun(&root.UpdatePolicy{
			Nonce: f.NextNonce(), ExpectVersion: f.Root.PolicyVersion, Time: now,
			Change: root.Settings{RetentionMaxAge: new(tiering.Max(2 * time.Hour))},
		})
		f.Root = *next
		if res.Outcome != root.OutcomeOK {
			t.Fatalf("got %+v, want OutcomeOK", res)
		}
		f.StartAll()
		f.put(0, "k", "v")
		Pass(3 * time.Minute) // for the upload and the manifests
		f.KillAll()
		f.recoverFrom(survivor, nil)
		if k := f.Root.KeepingOf(
			f.topic(),
			now,
		); f.topic().Hold != hold ||
			k.HoldEnd != now+storage.Time(retainrules.HoldDuration) {
			t.Errorf("the topic has the hold %+v, and keeps %+v", f.topic().Hold, k)
		}
	})
}
