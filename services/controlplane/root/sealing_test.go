package root

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

func storeKey(n byte) *SetSealingKey {
	return &SetSealingKey{access.SealingKey{Admin: access.KeyHash{n}, Key: [32]byte{7, n}}}
}

func dropKey(n byte) *SetSealingKey {
	return &SetSealingKey{access.SealingKey{Admin: access.KeyHash{n}}}
}

func foundSealing() *Found {
	found := founding(2)
	found.Level, found.AccessSecret = 23, access.Secret{1}
	return found
}

// restoreApp restores an open cluster with a user and an ACL.
func restoreApp(version uint64) *RestoreUsers {
	backup, err := new(access.State).Apply(access.Change{
		Mode: access.Open, Secret: access.Secret{2},
		Put: &access.User{Name: "app", Keys: []access.Key{{Hash: access.KeyHash{3}}}},
		CreateACLs: []access.ACL{
			{Principal: "User:app", Resource: access.ResourceTopic, Name: "t", Operation: access.OpRead},
		},
	})
	if err != nil {
		panic(err)
	}
	return &RestoreUsers{ExpectVersion: version, Backup: backup}
}

func goldenSealingCommands() []Command {
	return []Command{
		foundSealing(), storeKey(3), storeKey(1), storeKey(1), storeKey(2), dropKey(2), dropKey(2),
		restoreApp(0), restoreApp(1), restoreApp(1), restoreApp(2),
	}
}

func TestSealingCommandsNeedTheirLevel(t *testing.T) {
	for _, c := range []Command{storeKey(1), dropKey(1), restoreApp(1)} {
		entry, err := Encode(c)
		if err != nil || LevelOf(c) != 23 {
			t.Fatalf("%T: got level %d, %v; want %d", c, LevelOf(c), err, 23)
		}
		if _, err := New(23 - 1).Apply(entry); !errors.Is(err, storage.ErrNewerFormat) {
			t.Errorf("%T in an older version: got %v, want ErrNewerFormat", c, err)
		}
	}
}

func TestSealingKeysAreLimitedAndADropMakesRoom(t *testing.T) {
	m := New(storage.CurrentLevel)
	apply(t, m, foundSealing())
	for n := range byte(MaxSealingKeys) {
		apply(t, m, storeKey(n))
	}
	full := m.st
	before := slices.Clone(full.SealingKeys)
	for i, step := range []struct {
		cmd  Command
		want Outcome
	}{{storeKey(99), OutcomeLimit}, {storeKey(1), OutcomeOK}, {dropKey(1), OutcomeOK}, {storeKey(99), OutcomeOK}} {
		if got := apply(t, m, step.cmd); got.Outcome != step.want {
			t.Errorf("step %d: got %+v, want outcome %v", i, got, step.want)
		}
	}
	want := slices.Concat(before[:1], before[2:], []access.SealingKey{storeKey(99).SealingKey})
	if !slices.Equal(m.st.SealingKeys, want) {
		t.Errorf("got %v, want %v", m.st.SealingKeys, want)
	}
	if !slices.Equal(full.SealingKeys, before) {
		t.Error("a published state has changed")
	}
}

func TestUsersAreRestoredOnlyOnce(t *testing.T) {
	m := New(storage.CurrentLevel)
	apply(t, m, foundSealing())
	if got := apply(t, m, restoreApp(0)); got.Outcome != OutcomeConflict {
		t.Errorf("at another version: got %+v, want a conflict", got)
	}
	if got := apply(t, m, restoreApp(1)); got.Outcome != OutcomeOK || m.st.Access.User("app") == nil {
		t.Fatalf("got %+v and %v, want the user", got, m.st.Access.Users(""))
	}
	apply(t, m, &ChangeAccess{access.Change{ExpectVersion: 2, Delete: "app", DeleteACLs: m.st.Access.ACLs()}})
	if got := apply(t, m, restoreApp(3)); got.Outcome != OutcomeConflict || !m.st.Access.IsEmpty() {
		t.Errorf("after the deletion: got %+v and %v, want a conflict and no users", got, m.st.Access.Users(""))
	}
}

func TestSnapshotKeepsSealingKeysAndTheRestoredVersion(t *testing.T) {
	m, again := New(storage.CurrentLevel), New(storage.CurrentLevel)
	for _, c := range goldenSealingCommands() {
		apply(t, m, c)
	}
	if err := again.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	want := []access.SealingKey{storeKey(1).SealingKey, storeKey(3).SealingKey}
	if got := again.st; !slices.Equal(got.SealingKeys, want) || got.RestoredAccessVersion != 2 {
		t.Errorf("got %v and version %d, want %v and 2", got.SealingKeys, got.RestoredAccessVersion, want)
	}
}

func goldenRevocationCommands() []Command {
	revoke := func(version uint64, subject string, at storage.Time) Command {
		entry := &access.Revocation{User: "web", Subject: access.HashSubject(subject), Time: at}
		return &ChangeAccess{access.Change{ExpectVersion: version, Revoke: entry}}
	}
	return []Command{
		foundAt(23, 1), revoke(0, "ann", 5), revoke(0, "ann", 5), revoke(1, "ben", 9), revoke(2, "ann", 3),
		revoke(3, "eve", 0), revoke(3, "eve", 6+storage.Time(access.RevocationLifetime)),
	}
}

func goldenSignOutCommands() []Command {
	const hour = storage.Time(time.Hour)
	signOut := func(version uint64, user, token string, at, expires storage.Time) Command {
		entry := &access.Revocation{User: user, Subject: access.HashToken([]byte(token)), Time: at, Expires: expires}
		return &ChangeAccess{access.Change{ExpectVersion: version, Revoke: entry}}
	}
	return []Command{
		foundAt(24, 1), signOut(0, "web", "a", 5, hour), signOut(1, "(oidc)", "b", 6, 48*hour),
		signOut(2, "(oidc)", "c", 7, 0), signOut(2, "web", "d", 24*hour, 25*hour),
	}
}
