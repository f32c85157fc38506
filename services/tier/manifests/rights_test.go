package manifests

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/core/access"
)

func TestRightsRevokeACLsAndCreateNone(t *testing.T) {
	kept := access.ACL{Principal: "User:a", Resource: access.ResourceTopic, Name: "t", Operation: access.OpRead}
	revoked, added := kept, kept
	revoked.Prefixed, added.Operation = true, access.OpWrite
	lifted, missed := kept, added
	lifted.Deny, missed.Deny = true, true
	stale, err := new(access.State).Apply(access.Change{CreateACLs: []access.ACL{kept, revoked, lifted}})
	if err != nil {
		t.Fatal(err)
	}
	newest, err := stale.Apply(access.Change{
		ExpectVersion: 1, CreateACLs: []access.ACL{added, missed}, DeleteACLs: []access.ACL{revoked, lifted},
	})
	if err != nil {
		t.Fatal(err)
	}
	file, err := encodeRights(&newest)
	if err != nil {
		t.Fatal(err)
	}
	for size := range len(file) {
		if _, err := decodeRights(file[:size]); err == nil {
			t.Errorf("the first %d bytes are accepted, want an error", size)
		}
	}
	rights, err := decodeRights(file)
	if err != nil {
		t.Fatal(err)
	}
	got, changed, err := rights.Restrict(stale, access.Secret{1})
	want := access.ACLs{kept, lifted, missed}
	if err != nil || !slices.Equal(got.ACLs(), want) || !slices.Equal(changed, []string{"User:a"}) {
		t.Errorf("the recovery keeps %v, and names %q: %v; want %v", got.ACLs(), changed, err, want)
	}
}
