package manifests

import (
	"encoding/binary"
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

// Whoever can write to the bucket can also compute the object's digest.
func TestRightsIgnoreAnAllowACLInTheBucket(t *testing.T) {
	forged, err := access.ACLs{
		{Principal: access.Everyone, Resource: access.ResourceTopic, Name: "*", Operation: access.OpAll},
	}.Encode()
	if err != nil {
		t.Fatal(err)
	}
	file := append(binary.BigEndian.AppendUint64([]byte(denyingMagic), uint64(len(forged))), forged...)
	file = binary.BigEndian.AppendUint64(file, 1) // the version
	file = binary.BigEndian.AppendUint64(file, uint64(access.Enforce))
	rights, err := decodeRights(binary.BigEndian.AppendUint64(file, computeDigest(file)))
	if err != nil {
		t.Fatal(err)
	}
	if got, _, err := rights.Restrict(access.State{}, access.Secret{1}); err != nil || len(got.ACLs()) > 0 {
		t.Errorf("got %v, %v, want no ACLs", got.ACLs(), err)
	}
}
