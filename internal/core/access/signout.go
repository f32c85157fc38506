package access

// A sign-out ends one token. It is stored as a Revocation whose subject is the ID of that token,
// and is kept until the token has expired.

import (
	"crypto/sha256"

	"github.com/malachilog/malachi/storage"
)

// oidcUser holds the sign-outs of OIDC tokens, because the users that such a token matches can
// change. No stored user can have this name.
const oidcUser = "(oidc)"

// HashToken returns the ID of a token from its signed claims. It leaves out the signature, because
// an ECDSA signature can be altered and remain valid.
func HashToken(claims []byte) SubjectHash {
	sum := sha256.Sum256(append([]byte{0xff}, claims...)) // no subject has this byte, which is not UTF-8
	return SubjectHash(sum[:len(SubjectHash{})])
}

// SignOut returns the revocation of the caller's token, or nil if that token has no user and thus
// no rights. Errors: storage.ErrInvalid.
func (c Caller) SignOut(now storage.Time) (*Revocation, error) {
	switch {
	case c.Kind != ByToken && c.Kind != ByOIDC:
		return nil, invalid("only a token can sign out: to end another credential, remove it from its user")
	case c.isNarrowed():
		// The visitors of an application could otherwise use up its room for bans.
		return nil, invalid("a token with only some grants cannot sign out: revoke its subject with an API key")
	case len(c.Users) == 0:
		return nil, nil
	}
	return &Revocation{User: c.findSignOutUser(), Subject: c.ID, Time: now, Expires: c.Expires}, nil
}

// findSignOutUser returns the user under which the sign-out of the caller's token is stored.
func (c Caller) findSignOutUser() string {
	if c.Kind == ByOIDC {
		return oidcUser
	}
	return c.Name()
}

func (s *State) isSignedOut(c Caller) bool {
	if c.Kind != ByToken && c.Kind != ByOIDC {
		return false
	}
	_, found := s.revoked.search(c.findSignOutUser(), c.ID)
	return found
}
