package access

import (
	"cmp"
	"crypto/hkdf"
	"crypto/sha256"
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// AdminSecret is what the text of an admin key proves beyond its public hash. It is never stored.
type AdminSecret [sha256.Size]byte

// NewAdminSecret derives the secret from a key's text.
//
// The text must be the secret input of HKDF, and never its salt. HMAC hashes a salt that is longer
// than a block, and that hash is the public KeyHash (INV-A5).
func NewAdminSecret(key string) AdminSecret {
	secret, err := hkdf.Extract(sha256.New, []byte(key), []byte("malachi admin secret 1"))
	if err != nil {
		panic(err) // only for a short input, and an API key is long
	}
	return AdminSecret(secret)
}

// SealingKey seals a cluster's backup of its users for one admin key.
type SealingKey struct {
	Admin KeyHash
	Key   [32]byte
}

// DeriveSealingKey returns the key for one cluster. It opens nothing of another cluster that has
// the same admin key.
func (s AdminSecret) DeriveSealingKey(cluster storage.ClusterID) [32]byte {
	key, err := hkdf.Expand(sha256.New, s[:], "malachi sealing key 1 "+cluster.String(), 32)
	if err != nil {
		panic(err) // only for a long output
	}
	return [32]byte(key)
}

// IsEmpty reports whether the state has no users and no ACLs.
func (s *State) IsEmpty() bool { return len(s.users)+len(s.acls) == 0 }

// WithUsersOf returns the next version of an empty state, with the users and ACLs of a backup. It
// has the stricter of the two modes. It keeps its token secret, or else takes that of the backup,
// which must be a new one. Errors: storage.ErrConflict, storage.ErrCorrupt.
func (s *State) WithUsersOf(backup *State) (State, error) {
	if !s.IsEmpty() {
		return State{}, fmt.Errorf("the cluster has users: %w", storage.ErrConflict)
	}
	r := &intrav1.AccessRecord{
		Version: s.version + 1, Mode: uint32(max(s.Mode(), backup.Mode())),
		Secret: cmp.Or(s.secret, backup.secret).Bytes(), Acls: aclRecords(backup.acls),
		Revocations: s.revoked.records(),
	}
	for _, u := range backup.users {
		stored := u.record()
		stored.Version = r.Version
		r.Users = append(r.Users, stored)
	}
	return StateOf(r)
}

// WithoutAnonymous returns the state without the rights of callers who have no credential.
func (s *State) WithoutAnonymous() (_ State, hadAny bool, _ error) {
	allowed := slices.DeleteFunc(slices.Clone(s.acls.Of(PrincipalOf(Anonymous))), func(a ACL) bool { return a.Deny })
	next, err := s.Apply(Change{ExpectVersion: s.version, Delete: Anonymous, DeleteACLs: allowed})
	return next, s.User(Anonymous) != nil || len(allowed) > 0, err
}

// KeepsDenials reports whether every OIDC caller that a DENY ACL applies to in old still has it in
// s. Such a caller is all the users that it matches, so the removal of one can give it more rights.
func (s *State) KeepsDenials(old *State) bool {
	return !slices.ContainsFunc(old.users, func(u *User) bool {
		isDenied := len(u.Claims) > 0 && len(old.ACLsOf(u).Denying()) > 0
		return isDenied && (s.User(u.Name) == nil || !containsAll(s.User(u.Name).Claims, u.Claims))
	})
}
