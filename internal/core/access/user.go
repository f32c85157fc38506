package access

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Limits of the state. Replicas must agree on them, so a change needs a new feature level.
const (
	MaxUsers    = 10_000
	MaxUserName = 128
	MaxGrants   = 256 // of one user or token
	MaxKeys     = 8   // of one user
	MaxClaims   = 32  // OIDC conditions of one user
	MaxClaim    = 512 // bytes of one condition
	// MaxStateBytes bounds the names, patterns, credentials and ACLs of all users together.
	MaxStateBytes = 32 << 20
	// entryOverhead is what each entry counts against MaxStateBytes, besides its text.
	entryOverhead = 16
)

// Anonymous is the user of callers without a credential. It has no grants unless it is created.
const Anonymous = "anonymous"

// User holds grants, and the credentials that they apply to. Stored users are immutable.
type User struct {
	Name    string
	Version uint64 // of the state when the user last changed
	Grants  Grants
	Keys    []Key
	Claims  []string // conditions; an OIDC token that meets any of them is this user
	Limits  Limits

	Passwords    []Password // at most one for each mechanism
	Plain        Mechanism  // of the only password that PLAIN accepts; 0: any
	Certificates []string   // subjects; a client certificate with any of them is this user
}

// Key is an API key of a user.
type Key struct {
	Hash    KeyHash
	Expires storage.Time // 0: never
}

// Limits apply to a user on each broker. 0 means unlimited.
type Limits struct {
	WriteRate, ReadRate uint64 // bytes per second
	OpenCalls           uint32
	// Ranges bounds the active ranges of the topics that the user may manage, in the whole cluster.
	Ranges uint32
}

// Validate checks everything that does not depend on other users. Errors: storage.ErrInvalid,
// storage.ErrTooLarge.
func (u *User) Validate() error {
	switch {
	case !isUserName(u.Name):
		return invalid("user name %s: want 1 to %d printable ASCII characters that start with a letter, a digit, "+
			"_ or $, and do not end with a space", Quote(u.Name), MaxUserName)
	case u.Name == Anonymous && len(u.Keys)+len(u.Claims)+len(u.Passwords)+len(u.Certificates) > 0:
		return invalid("the user %s stands for callers without a credential: it has no keys, OIDC claims, "+
			"passwords or certificates", Anonymous)
	case u.Plain > SHA512:
		return invalid("unknown mechanism for PLAIN: want %s or %s", SHA256, SHA512)
	case len(u.Certificates) > MaxCertificates:
		return fmt.Errorf("a user has at most %d certificates: revoke one first: %w",
			MaxCertificates, storage.ErrTooLarge)
	case len(u.Keys) > MaxKeys:
		return fmt.Errorf("a user has at most %d keys: revoke one first: %w", MaxKeys, storage.ErrTooLarge)
	case len(u.Claims) > MaxClaims:
		return fmt.Errorf(
			"a user has at most %d OIDC claims: match a group instead: %w",
			MaxClaims,
			storage.ErrTooLarge,
		)
	}
	for i, k := range u.Keys {
		if k.Expires < 0 {
			return invalid("key %s: the expiry time must be after 1970", k.Hash.ID())
		}
		if slices.ContainsFunc(u.Keys[:i], func(other Key) bool { return other.Hash == k.Hash }) {
			return invalid("key %s is listed twice", k.Hash.ID())
		}
	}
	for _, c := range u.Claims {
		if err := validateCondition(c); err != nil {
			return err
		}
	}
	for i, p := range u.Passwords {
		if slices.ContainsFunc(u.Passwords[:i], func(other Password) bool { return other.Mechanism == p.Mechanism }) {
			return invalid("a user has one password for %s", p.Mechanism)
		}
		if err := p.validate(); err != nil {
			return err
		}
	}
	for _, subject := range u.Certificates {
		if err := validateSubject(subject); err != nil {
			return err
		}
	}
	return u.Grants.validate(MaxGrants)
}

// isUserName reports whether a name is valid at feature level 18. Its first character
// keeps it from looking like a flag, a path or AdminKeyUser.
func isUserName(s string) bool {
	return s != "" && len(s) <= MaxUserName && (isName(s[:1], 1, "") || s[0] == '_' || s[0] == '$') &&
		!strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' }) &&
		!strings.HasSuffix(s, " ") && Redact(s) == s
}

// sorted returns a copy in the form in which users are stored.
func (u *User) sorted() *User {
	out := *u
	out.Grants = u.Grants.Sorted()
	out.Keys = slices.SortedFunc(
		slices.Values(u.Keys),
		func(a, b Key) int { return bytes.Compare(a.Hash[:], b.Hash[:]) },
	)
	out.Claims = slices.Compact(slices.Sorted(slices.Values(u.Claims)))
	out.Certificates = slices.Compact(slices.Sorted(slices.Values(u.Certificates)))
	out.Passwords = slices.SortedFunc(slices.Values(u.Passwords), func(a, b Password) int {
		return cmp.Compare(a.Mechanism, b.Mechanism)
	})
	return &out
}

// Equal reports whether two users are the same apart from their versions and the order of lists.
func (u *User) Equal(other *User) bool {
	a, b := u.sorted(), other.sorted()
	return a.Name == b.Name && a.Limits == b.Limits && a.Plain == b.Plain && slices.Equal(a.Grants, b.Grants) &&
		slices.Equal(a.Keys, b.Keys) && slices.Equal(a.Claims, b.Claims) &&
		slices.Equal(a.Passwords, b.Passwords) && slices.Equal(a.Certificates, b.Certificates)
}

// Keeps reports whether u still allows every credential of old to do all that it could.
func (u *User) Keeps(old *User) bool {
	for _, g := range old.Grants {
		if !slices.ContainsFunc(u.Grants, func(own Grant) bool { return own.Covers(g) }) {
			return false
		}
	}
	for _, k := range old.Keys {
		if !slices.Contains(u.Keys, k) && !slices.Contains(u.Keys, Key{Hash: k.Hash}) {
			return false
		}
	}
	return containsAll(u.Claims, old.Claims) && containsAll(u.Passwords, old.Passwords) &&
		containsAll(u.Certificates, old.Certificates) && (u.Plain == 0 || u.Plain == old.Plain)
}

func containsAll[T comparable](all, subset []T) bool {
	return !slices.ContainsFunc(subset, func(each T) bool { return !slices.Contains(all, each) })
}

// size is what the user counts against MaxStateBytes.
func (u *User) size() int {
	n := len(u.Name) + len(u.Keys)*(len(KeyHash{})+entryOverhead)
	for _, g := range u.Grants {
		n += len(g.Name) + len(g.Group) + entryOverhead
	}
	for _, c := range slices.Concat(u.Claims, u.Certificates) {
		n += len(c) + entryOverhead
	}
	for _, p := range u.Passwords {
		n += len(p.Salt) + len(p.StoredKey) + len(p.ServerKey) + entryOverhead
	}
	return n
}
