package root

import (
	"errors"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// ChangeAccess changes users, the access mode or the token secret. It is not idempotent: a
// duplicate returns OutcomeConflict, after which the caller compares the state with its goal.
type ChangeAccess struct{ access.Change }

func (c *ChangeAccess) requiredLevel() storage.Level {
	return max(storage.FloorLevel, storage.LevelIf(c.Revoke != nil && c.Revoke.Expires != 0, storage.LevelSignOut))
}

func (c *ChangeAccess) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_ChangeAccess{ChangeAccess: c.Record()}
}

func (d *decoder) decodeChangeAccess(p *intrav1.ChangeAccess) *ChangeAccess {
	change, err := access.ChangeOf(p)
	d.bad = d.bad || err != nil
	return &ChangeAccess{change}
}

func (c *ChangeAccess) apply(s *State) (*State, Result) {
	changed, err := s.Access.Apply(c.Change)
	// Earlier versions can decode an ACL for User:*, and refuse it.
	isTooNew := s.Level < storage.LevelDenyACLs && c.needsDenyLevel()
	switch {
	case errors.Is(err, storage.ErrConflict):
		return s, Result{Outcome: OutcomeConflict, Detail: "users were modified concurrently"}
	case err != nil, isTooNew: // proposers apply the change first, and report the precise error
		return s, Result{Outcome: OutcomeInvalid, Detail: "invalid access change"}
	}
	next := *s
	next.Access = changed
	return &next, Result{Outcome: OutcomeOK}
}

// needsDenyLevel reports whether the change has anything from storage.LevelDenyACLs or above.
func (c *ChangeAccess) needsDenyLevel() bool {
	return c.Revoke != nil || slices.ContainsFunc(slices.Concat(c.CreateACLs, c.DeleteACLs), func(a access.ACL) bool {
		return a.Deny || a.Principal == access.Everyone
	})
}

func (d *decoder) secret(b []byte) access.Secret {
	s, err := access.SecretOf(b)
	d.bad = d.bad || err != nil
	return s
}
