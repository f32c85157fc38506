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
	stale, err := new(access.State).Apply(access.Change{CreateACLs: []access.ACL{kept, revoked}})
	if err != nil {
		t.Fatal(err)
	}
	newest, err := stale.Apply(
		access.Change{ExpectVersion: 1, CreateACLs: []access.ACL{added}, DeleteACLs: []access.ACL{revoked}})
	if err != nil {
		t.Fatal(err)
	}
	rights, err := decodeRights(encodeRights(&newest))
	if err != nil {
		t.Fatal(err)
	}
	got, changed, err := rights.Restrict(stale, access.Secret{1})
	if err != nil || !slices.Equal(got.ACLs(), access.ACLs{kept}) || !slices.Equal(changed, []string{"User:a"}) {
		t.Errorf("the recovery keeps %v, and names %q: %v", got.ACLs(), changed, err)
	}
}
