package root

import (
	"bytes"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// MaxSealingKeys limits State.SealingKeys.
const MaxSealingKeys = 16

// SetSealingKey stores the sealing key of an admin key, or drops it if Key is zero. It is
// idempotent. A delayed duplicate does no harm, because brokers keep comparing the stored keys with
// their admin keys, and seal only for those that they list.
type SetSealingKey struct{ access.SealingKey }

func (c *SetSealingKey) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_SetSealingKey{SetSealingKey: sealingKeyToProto(c.SealingKey)}
}

func sealingKeyToProto(k access.SealingKey) *intrav1.SetSealingKey {
	return &intrav1.SetSealingKey{AdminKey: k.Admin[:], Key: access.Secret(k.Key).Bytes()}
}

func (d *decoder) decodeSetSealingKey(p *intrav1.SetSealingKey) *SetSealingKey {
	c := &SetSealingKey{}
	c.Key = d.secret(p.GetKey())
	if len(p.GetAdminKey()) != len(c.Admin) {
		d.bad = true
	}
	copy(c.Admin[:], p.GetAdminKey())
	return c
}

func (c *SetSealingKey) apply(s *State) (*State, Result) {
	at, isStored := slices.BinarySearchFunc(s.SealingKeys, c.Admin, func(k access.SealingKey, h access.KeyHash) int {
		return bytes.Compare(k.Admin[:], h[:])
	})
	next := *s
	switch drops := c.Key == ([32]byte{}); {
	case drops != isStored: // the key follows from the admin key, so a stored one is the same
		return s, Result{Outcome: OutcomeOK, Already: true}
	case drops:
		next.SealingKeys = slices.Delete(slices.Clone(s.SealingKeys), at, at+1)
	case len(s.SealingKeys) >= MaxSealingKeys:
		return s, Result{Outcome: OutcomeLimit, Detail: "at most 16 admin keys can seal the backup of users"}
	default:
		next.SealingKeys = slices.Insert(slices.Clone(s.SealingKeys), at, c.SealingKey)
	}
	return &next, Result{Outcome: OutcomeOK}
}

// MaxRestoredUsersBytes limits the encoded users of RestoreUsers, which are one log entry.
const MaxRestoredUsersBytes = 16 << 20

// RestoreUsers gives a cluster without users those of a backup, all at once: see
// access.State.WithUsersOf. It applies only once in a cluster's life, so a repeated restore brings
// back no user that was deleted here. A duplicate returns OutcomeConflict.
type RestoreUsers struct {
	ExpectVersion uint64
	Backup        access.State
}

func (c *RestoreUsers) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_RestoreUsers{
		RestoreUsers: &intrav1.RestoreUsers{ExpectVersion: c.ExpectVersion, Access: c.Backup.Record()},
	}
}

func (d *decoder) decodeRestoreUsers(p *intrav1.RestoreUsers) *RestoreUsers {
	backup, err := access.StateOf(p.GetAccess())
	d.bad = d.bad || err != nil
	return &RestoreUsers{ExpectVersion: p.GetExpectVersion(), Backup: backup}
}

func (c *RestoreUsers) apply(s *State) (*State, Result) {
	if c.ExpectVersion != s.Access.Version() || !s.AcceptsUsers() {
		return s, Result{Outcome: OutcomeConflict, Detail: "users were modified concurrently"}
	}
	restored, err := s.Access.WithUsersOf(&c.Backup)
	if err != nil {
		return s, Result{Outcome: OutcomeInvalid, Detail: "invalid users"}
	}
	next := *s
	next.Access, next.RestoredAccessVersion = restored, restored.Version()
	return &next, Result{Outcome: OutcomeOK}
}

// AcceptsUsers reports whether RestoreUsers can apply.
func (s *State) AcceptsUsers() bool { return s.Access.IsEmpty() && s.RestoredAccessVersion == 0 }
