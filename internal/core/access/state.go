package access

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Mode says whether grants are checked. The values are stored and must not change.
type Mode uint8

// Modes. In a Change, 0 keeps the mode.
const (
	Open    Mode = iota + 1 // calls are not checked
	Audit                   // calls pass, and would-be denials are recorded
	Enforce                 // calls without their grant are denied
)

// State is the access state of a cluster. It is immutable. The zero value is an open cluster
// without users.
type State struct {
	version uint64
	mode    Mode
	secret  Secret
	users   []*User // by name
	acls    ACLs
	bytes   int
	revoked revocations
	// trailingRevocations is how many of the latest changes have only revoked a subject.
	trailingRevocations uint64

	byKey   map[KeyHash]*User
	byClaim map[string][]*User // by the indexTerm of each condition

	bySubject map[string]*User // of a certificate
	shapes    map[shape]int    // counts the passwords
}

// Enforcing returns the state of a cluster that is bootstrapped with access control.
func Enforcing(secret Secret) State { return State{version: 1, mode: Enforce, secret: secret} }

// Version increases with every change.
func (s *State) Version() uint64 { return s.version }

// UsersVersion is the version after the last change that was more than the revocation of a subject.
// Every logout can be such a revocation, so what does not depend on them follows this version.
func (s *State) UsersVersion() uint64 { return s.version - s.trailingRevocations }

// Mode returns the mode.
func (s *State) Mode() Mode { return max(s.mode, Open) }

// Secret returns the secret that signs tokens.
func (s *State) Secret() Secret { return s.secret }

// Users returns the users whose names sort after a name. The slice must not be modified.
func (s *State) Users(after string) []*User {
	i, found := s.index(after)
	if found {
		i++
	}
	return s.users[i:]
}

// User returns a user, or nil.
func (s *State) User(name string) *User {
	if i, found := s.index(name); found {
		return s.users[i]
	}
	return nil
}

// Owner returns the user that has a key, or nil.
func (s *State) Owner(key KeyHash) *User { return s.byKey[key] }

// Allows reports whether a user's grants or ACLs meet a need, with any of its credentials.
func (s *State) Allows(u *User, n Need) bool {
	allows := func(p Proof) bool {
		c := Caller{Proof: &p, Users: []*User{u}}
		c.acls = s.findACLs(c)
		return c.userMay(n)
	}
	if u.Name == Anonymous {
		return allows(Proof{})
	}
	return allows(Proof{Kind: ByKey}) || slices.ContainsFunc(u.Certificates, func(subject string) bool {
		return allows(Proof{Kind: ByCertificate, Subject: subject})
	})
}

func (s *State) index(name string) (int, bool) {
	return slices.BinarySearchFunc(s.users, name, func(u *User, name string) int {
		return strings.Compare(u.Name, name)
	})
}

// Change is one atomic change of a State. Zero fields change nothing.
type Change struct {
	// ExpectVersion must be the version of the state, so that a delayed duplicate of a change can
	// never bring back what was revoked in between.
	ExpectVersion uint64
	Put           *User
	Delete        string
	Mode          Mode
	Secret        Secret
	// DeleteACLs need not exist, and CreateACLs may. Deletions apply first.
	CreateACLs, DeleteACLs []ACL
	Revoke                 *Revocation
}

func (c Change) onlyRevokes() bool {
	changesUsers := c.Put != nil || c.Delete != "" || len(c.CreateACLs)+len(c.DeleteACLs) > 0
	return c.Revoke != nil && !changesUsers && c.Mode == 0 && c.Secret == (Secret{})
}

// Apply returns the state after a change. Errors: storage.ErrConflict if the version differs,
// storage.ErrInvalid, storage.ErrTooLarge.
func (s *State) Apply(c Change) (State, error) {
	switch {
	case c.ExpectVersion != s.version:
		return State{}, fmt.Errorf("users were modified concurrently: %w", storage.ErrConflict)
	case c.Mode > Enforce:
		return State{}, invalid("unknown access mode %d", c.Mode)
	}
	next := *s
	next.version++
	if c.Revoke != nil {
		var err error
		if next.revoked, err = s.revoked.with(*c.Revoke); err != nil {
			return State{}, err
		}
	}
	if c.onlyRevokes() {
		next.trailingRevocations++
		return next, nil
	}
	next.trailingRevocations = 0
	if c.Mode != 0 {
		next.mode = c.Mode
	}
	if c.Secret != (Secret{}) {
		next.secret = c.Secret
	}
	next.users, next.byKey, next.byClaim = slices.Clone(s.users), maps.Clone(s.byKey), maps.Clone(s.byClaim)
	next.bySubject, next.shapes = maps.Clone(s.bySubject), maps.Clone(s.shapes)
	next.remove(c.Delete)
	if err := next.changeACLs(c.CreateACLs, c.DeleteACLs); err != nil {
		return State{}, err
	}
	if c.Put != nil {
		u := c.Put.sorted()
		u.Version = next.version
		next.remove(u.Name)
		if err := next.add(u); err != nil {
			return State{}, err
		}
	}
	return next, nil
}

// add inserts a new user into an unpublished state.
func (s *State) add(u *User) error {
	if err := u.Validate(); err != nil {
		return err
	}
	if s.bytes += u.size(); len(s.users) >= MaxUsers || s.bytes > MaxStateBytes {
		return fmt.Errorf("a cluster has at most %d users, of %d MiB in total: delete some first: %w",
			MaxUsers, MaxStateBytes>>20, storage.ErrTooLarge)
	}
	if s.byKey == nil {
		s.byKey, s.byClaim = map[KeyHash]*User{}, map[string][]*User{}
		s.bySubject, s.shapes = map[string]*User{}, map[shape]int{}
	}
	for _, subject := range u.Certificates {
		if owner := s.bySubject[subject]; owner != nil {
			return invalid("certificate %s belongs to the user %s: revoke it there first", Quote(subject), owner.Name)
		}
		s.bySubject[subject] = u
	}
	for _, p := range u.Passwords {
		s.shapes[p.shape()]++
	}
	for _, k := range u.Keys {
		if owner := s.byKey[k.Hash]; owner != nil {
			return invalid("key %s belongs to the user %s: create another key", k.Hash.ID(), owner.Name)
		}
		s.byKey[k.Hash] = u
	}
	for _, c := range u.Claims {
		c = indexTerm(c)
		s.byClaim[c] = append(slices.Clip(s.byClaim[c]), u) // older states share the slice
	}
	i, _ := s.index(u.Name)
	s.users = slices.Insert(s.users, i, u)
	return nil
}

// remove deletes a user, if it exists, from an unpublished state.
func (s *State) remove(name string) {
	i, found := s.index(name)
	if !found {
		return
	}
	u := s.users[i]
	s.users, s.bytes = slices.Delete(s.users, i, i+1), s.bytes-u.size()
	for _, k := range u.Keys {
		delete(s.byKey, k.Hash)
	}
	for _, subject := range u.Certificates {
		delete(s.bySubject, subject)
	}
	for _, p := range u.Passwords {
		if s.shapes[p.shape()]--; s.shapes[p.shape()] == 0 {
			delete(s.shapes, p.shape())
		}
	}
	for _, c := range u.Claims {
		c = indexTerm(c)
		s.byClaim[c] = slices.DeleteFunc(slices.Clone(s.byClaim[c]), func(other *User) bool { return other == u })
		if len(s.byClaim[c]) == 0 {
			delete(s.byClaim, c)
		}
	}
}
