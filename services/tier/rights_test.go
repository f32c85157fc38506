package tier_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func changeAccess(w *World, changes ...access.Change) *root.State {
	for _, c := range changes {
		old := w.CachedState().Access
		c.ExpectVersion = old.Version()
		next, err := old.Apply(c)
		must(w.T, err)
		w.Do(func() { w.Root.Access = next })
	}
	Pass(time.Minute)
	return w.CachedState()
}

func recoverAccess(w *World, survivor *root.State) (_ *access.State, notes string) {
	open := func(context.Context, string) (objectstore.Bucket, error) { return w.Store, nil }
	merged, err := restore.SurveyBuckets(w.T.Context(), recovery.Metadata{Root: survivor}, "mem:/", open).
		Merge(restore.Survivor{Self: BrokerA, Timeline: 7, Nonce: metadata.Nonce{7}, Now: 7})
	must(w.T, err)
	return &merged.Metadata.Root.Access, strings.Join(merged.Notes, "\n")
}

func TestRecoveryRepeatsTheRevocationsThatItsSurvivorMissed(t *testing.T) {
	// newUser returns a user with a right of each kind for each letter.
	newUser := func(name, letters string) *access.User {
		u, key := &access.User{Name: name}, strings.Repeat("k", 32)
		for letter := range strings.SplitSeq(letters, "") {
			u.Keys = append(u.Keys, access.Key{Hash: access.KeyHash{letter[0]}})
			u.Grants = append(u.Grants, access.Grant{Action: access.Read, Name: letter})
			u.Claims = append(u.Claims, "sub="+letter)
			u.Certificates = append(u.Certificates, "CN="+letter)
		}
		u.Passwords = []access.Password{
			{Mechanism: access.SHA256, Iterations: access.MinIterations, Salt: letters, StoredKey: key, ServerKey: key},
		}
		return u
	}
	Bubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		w.StartAll()
		stale := changeAccess(w, access.Change{Put: newUser("ann", "ab"), Secret: access.Secret{1}},
			access.Change{Put: newUser("deleted", "d")}, access.Change{Put: newUser("same", "s")})
		enforcing := changeAccess(w, access.Change{Put: newUser("ann", "ac"), Delete: "deleted"},
			access.Change{Put: newUser("new", "n"), Mode: access.Enforce, Secret: access.Secret{2}})
		got, notes := recoverAccess(w, stale)
		ann := newUser("ann", "a")
		ann.Passwords = nil
		if len(got.Users("")) != 2 || !got.User("ann").Equal(ann) || !got.User("same").Equal(newUser("same", "s")) {
			t.Errorf("%d users, and ann is %+v", len(got.Users("")), got.User("ann"))
		}
		if got.Mode() != access.Enforce || got.Secret() == stale.Access.Secret() ||
			!strings.Contains(notes, "[ann deleted]") {
			t.Errorf("mode %d, with the notes %q", got.Mode(), notes)
		}

		opened := changeAccess(w, access.Change{Mode: access.Audit}, access.Change{Mode: access.Open})
		if got, _ = recoverAccess(w, enforcing); got.Mode() != access.Enforce ||
			got.Secret() != enforcing.Access.Secret() || got.Version() <= opened.Access.Version() {
			t.Errorf("after the cluster was opened: mode %d, version %d", got.Mode(), got.Version())
		}

		w.KillAll()
		ahead := changeAccess(w, access.Change{Put: newUser("last", "l")})
		if got, _ = recoverAccess(w, ahead); got.User("last") == nil {
			t.Error("an older backup has revoked a user")
		}
		w.Store.Damage(ClusterID.String()+"/RIGHTS", 30)
		if got, notes = recoverAccess(w, stale); len(got.Users("")) != 3 || !strings.Contains(notes, "unreadable") {
			t.Errorf("with a corrupt backup: %d users, and the notes %q", len(got.Users("")), notes)
		}
	})
}

func TestRecoveryDoesNotReturnAReplacedPasswordToPlain(t *testing.T) {
	key := strings.Repeat("k", 64)
	old := access.Password{
		Mechanism: access.SHA256, Iterations: access.MinIterations, Salt: "a", StoredKey: key[32:], ServerKey: key[32:],
	}
	next := access.Password{
		Mechanism: access.SHA512, Iterations: access.MinIterations, Salt: "b", StoredKey: key, ServerKey: key,
	}
	Bubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		w.StartAll()
		stale := changeAccess(w,
			access.Change{Put: &access.User{Name: "ann", Passwords: []access.Password{old}}, Secret: access.Secret{1}})
		changeAccess(w, access.Change{
			Put: &access.User{Name: "ann", Passwords: []access.Password{old, next}, Plain: access.SHA512},
		})
		w.Store.Damage(ClusterID.String()+"/RIGHTS", 30) // a flush writes it again
		must(t, w.Brokers[BrokerA].Service.FlushMetadata(t.Context(), anyTopic))
		if got, _ := recoverAccess(w, stale); len(got.User("ann").Passwords) > 0 {
			t.Error("PLAIN accepts the old password again")
		}
	})
}

func TestRecoveryEndsAllTokensIfItsSurvivorMissedTheRevocationOfASubject(t *testing.T) {
	inv.Covers(t, "INV-E9")
	Bubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		w.StartAll()
		stale := changeAccess(w, access.Change{Secret: access.Secret{1}})
		informed := changeAccess(w, access.Change{Revoke: &access.Revocation{User: "web", Time: 1}})
		changeAccess(w, access.Change{Mode: access.Enforce})
		if got, _ := recoverAccess(w, stale); got.Secret() == stale.Access.Secret() {
			t.Error("the revoked tokens work again")
		}
		if got, _ := recoverAccess(w, informed); got.Secret() != stale.Access.Secret() || got.SumRevocations() == 0 {
			t.Error("a survivor that knows the revocation has lost it, or its secret")
		}
	})
}

func TestRevocationOfASubjectRewritesOnlyTheRights(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		w.StartAll()
		changeAccess(w, access.Change{Secret: access.Secret{1}})
		before := w.Store.Calls(memstore.Put)
		changeAccess(w, access.Change{Revoke: &access.Revocation{User: "web", Time: 1}})
		if puts := w.Store.Calls(memstore.Put) - before; puts != 1 {
			t.Errorf("%d objects were written, want 1", puts)
		}
	})
}
