package access

import (
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// HMAC replaces a long salt by its hash, so a key in that position would be no better than its
// hash.
func TestSealingKeyDoesNotFollowFromThePublicHash(t *testing.T) {
	inv.Covers(t, "INV-A5")
	key, hash := testKey(1)
	secret, label := NewAdminSecret(key), []byte("malachi admin secret 1")
	for _, public := range [][]byte{hash[:], []byte(hash.String())} {
		guesses := []AdminSecret{NewAdminSecret(string(public)), AdminSecret(hash)}
		for _, inputs := range [][2][]byte{{public, label}, {label, public}, {public, nil}, {nil, public}} {
			guess, err := hkdf.Extract(sha256.New, inputs[0], inputs[1])
			if err != nil {
				t.Fatal(err)
			}
			guesses = append(guesses, AdminSecret(guess))
		}
		if i := slices.Index(guesses, secret); i >= 0 {
			t.Errorf("guess %d from the hash is the secret", i)
		}
	}
}

// Backups in buckets depend on this value, which was computed with Python's hmac module.
func TestSealingKeyIsFrozenAndDiffersByKeyAndCluster(t *testing.T) {
	inv.Covers(t, "INV-A5")
	key, _ := testKey(1)
	other, _ := testKey(2)
	got := NewAdminSecret(key).DeriveSealingKey(storage.ClusterID{1})
	const want = "0a6c0321e973876c5a3ed560437b668a37b57e63fe9eae5bce5f9bcbd5527684"
	if hex.EncodeToString(got[:]) != want {
		t.Errorf("got %x, want %s", got, want)
	}
	if got == NewAdminSecret(key).DeriveSealingKey(storage.ClusterID{2}) {
		t.Error("another cluster has the same sealing key")
	}
	if got == NewAdminSecret(other).DeriveSealingKey(storage.ClusterID{1}) {
		t.Error("another admin key has the same sealing key")
	}
}

func applyChanges(t *testing.T, s State, changes ...Change) State {
	t.Helper()
	for _, c := range changes {
		c.ExpectVersion = s.Version()
		next, err := s.Apply(c)
		if err != nil {
			t.Fatal(err)
		}
		s = next
	}
	return s
}

func aclToRead(user string, denies bool) ACL {
	return ACL{Principal: PrincipalOf(user), Resource: ResourceTopic, Name: "t", Operation: OpRead, Deny: denies}
}

func TestRestoredUsersNeverRelaxTheMode(t *testing.T) {
	for _, own := range []Mode{Open, Audit, Enforce} {
		for _, saved := range []Mode{Open, Audit, Enforce} {
			target, backup := applyChanges(t, State{}, Change{Mode: own}), applyChanges(t, State{}, Change{Mode: saved})
			got, err := target.WithUsersOf(&backup)
			if want := max(own, saved); err != nil || got.Mode() != want {
				t.Errorf("mode %d with a backup in mode %d: got %d, %v; want %d", own, saved, got.Mode(), err, want)
			}
		}
	}
}

func TestRestoredUsersTakeTheNextVersionAndKeepTheOwnSecret(t *testing.T) {
	_, hash := testKey(1)
	app := &User{Name: "app", Keys: []Key{{Hash: hash, Expires: 9}}, Grants: Grants{{Action: Read, Name: "t"}}}
	acls := []ACL{aclToRead("app", false), aclToRead("other", true)}
	backup := applyChanges(t, Enforcing(Secret{2}), Change{CreateACLs: acls}, Change{Put: app})
	for want, target := range map[Secret]State{{1}: Enforcing(Secret{1}), {2}: {}} {
		got, err := target.WithUsersOf(&backup)
		if err != nil || got.Secret() != want || got.Version() != target.Version()+1 {
			t.Fatalf("got secret %x and version %d, %v; want %x and %d",
				got.Secret(), got.Version(), err, want, target.Version()+1)
		}
		if u := got.Owner(hash); u == nil || !u.Equal(app) || u.Version != got.Version() {
			t.Errorf("got %+v, want %+v at version %d", u, app, got.Version())
		}
		if !slices.Equal(got.ACLs(), backup.ACLs()) {
			t.Errorf("got %v, want %v", got.ACLs(), backup.ACLs())
		}
	}
}

func TestStateWithAUserOrAnACLTakesNoBackup(t *testing.T) {
	backup := Enforcing(Secret{1})
	for _, own := range []Change{{Put: &User{Name: "own"}}, {CreateACLs: []ACL{aclToRead("own", true)}}} {
		target := applyChanges(t, State{}, own)
		if _, err := target.WithUsersOf(&backup); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("after %+v: got %v, want ErrConflict", own, err)
		}
	}
}

func TestWithoutAnonymousKeepsDenialsAndOtherUsers(t *testing.T) {
	kept := SortACLs([]ACL{aclToRead(Anonymous, true), aclToRead("app", false)})
	base := applyChanges(t, State{}, Change{Put: &User{Name: "app"}, CreateACLs: kept})
	for i, added := range []Change{
		{},
		{Put: &User{Name: Anonymous, Grants: Grants{{Action: Read, Name: "t"}}}},
		{CreateACLs: []ACL{aclToRead(Anonymous, false)}},
	} {
		s := applyChanges(t, base, added)
		got, hadAny, err := s.WithoutAnonymous()
		if err != nil || hadAny != (i > 0) {
			t.Fatalf("after %+v: got %t, %v; want %t", added, hadAny, err, i > 0)
		}
		if users := got.Users(""); len(users) != 1 || users[0].Name != "app" || !slices.Equal(got.ACLs(), kept) {
			t.Errorf("after %+v: got %v and %v, want app and %v", added, users, got.ACLs(), kept)
		}
	}
}

func TestOIDCCallerMustNotLoseTheUserThatDeniesIt(t *testing.T) {
	old := applyChanges(t, State{},
		Change{Put: &User{Name: "staff", Claims: []string{"groups=staff"}}},
		Change{Put: &User{Name: "interns", Claims: []string{"groups=interns", "groups=guests"}}},
		Change{CreateACLs: []ACL{aclToRead("interns", true)}})
	for name, c := range map[string]struct {
		change Change
		want   bool
	}{
		"another user is deleted": {Change{Delete: "staff"}, true},
		"it is deleted":           {Change{Delete: "interns"}, false},
		"it loses a condition":    {Change{Put: &User{Name: "interns", Claims: []string{"groups=interns"}}}, false},
	} {
		if next := applyChanges(t, old, c.change); next.KeepsDenials(&old) != c.want {
			t.Errorf("%s: got %t, want %t", name, !c.want, c.want)
		}
	}
}
