package root

import (
	"errors"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/storage"
)

// ChangeAccess changes users, the access mode or the token secret. It is not idempotent: a
// duplicate returns OutcomeConflict, after which the caller compares the state with its goal.
type ChangeAccess struct{ access.Change }

func (*ChangeAccess) isCommand() {}

func (s *State) changeAccess(c *ChangeAccess) (*State, Result) {
	changed, err := s.Access.Apply(c.Change)
	switch {
	case errors.Is(err, storage.ErrConflict):
		return s, Result{Outcome: OutcomeConflict, Detail: "users were modified concurrently"}
	case err != nil: // proposers apply the change first, and report the precise error
		return s, Result{Outcome: OutcomeInvalid, Detail: "invalid access change"}
	}
	next := *s
	next.Access = changed
	return &next, Result{Outcome: OutcomeOK}
}

func (d *decoder) secret(b []byte) access.Secret {
	s, err := access.SecretOf(b)
	d.bad = d.bad || err != nil
	return s
}
