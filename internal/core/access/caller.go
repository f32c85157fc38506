package access

import (
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Kind is the kind of a credential. The zero value means none.
type Kind uint8

// Kinds of credentials.
const (
	ByKey Kind = iota + 1
	ByToken
	ByOIDC
	ByCertificate
	ByPassword
)

// Proof is what a verified credential says. It gives no rights until State.Identify accepts it, so
// it can be cached. The zero value is a caller without a credential.
type Proof struct {
	Kind    Kind
	Key     KeyHash // the key, or the key that created the token
	Subject string
	Expires storage.Time // 0: never
	// ID is the result of HashToken, for a token or an OIDC token.
	ID SubjectHash
	// Keys is set for a token that can use only some records.
	Keys *KeyScope

	// These are of an OIDC token.
	Claims      []string // as "claim=value"
	Issuer      string
	ExtraIssuer bool   // Issuer is not the main one
	SubjectName string // email or preferred_username, for people to read

	scope  Grants // of a token
	secret Secret // that the token was verified with
	login  *login // of a password

	afterRevocation storage.Time // see Token
}

// AdminKeyUser is the user of the keys in a broker's configuration. No stored user can have this
// name.
const AdminKeyUser = "(admin key)"

// Users that are not stored.
var (
	adminKeyUser = &User{Name: AdminKeyUser, Grants: Grants{{Action: Admin}}}
	noGrants     = &User{Name: Anonymous}
)

// Caller is a proof with the users that it stands for in one state.
type Caller struct {
	*Proof
	// Users has one entry, except for OIDC: then it has all users that match, by name.
	Users []*User
	// KeyExpires is the expiry of Proof.Key, or 0.
	KeyExpires storage.Time

	acls aclRights
}

// Identify returns the caller for a proof. adminKeys are admins whatever the state says. Errors:
// *Denial, or storage.ErrUnavailable if a password has changed since it was checked.
func (s *State) Identify(p *Proof, adminKeys []KeyHash, now storage.Time) (c Caller, err error) {
	c.Proof = p
	switch {
	case p.Kind == ByPassword:
		c.Users, err = s.identifyLogin(p.login)
	case p.Kind == ByCertificate && now >= p.Expires:
		return c, errExpiredCertificate
	case p.Kind == ByCertificate:
		c.Users, err = s.identifyCertificate(p.Subject)
	case p.Expires != 0 && now >= p.Expires:
		return c, errExpiredToken
	case p.Kind == ByToken && p.secret != s.secret:
		return c, errUnknownToken
	case p.Kind == ByToken && p.Key == KeyHash{}: // even if a placeholder in a configuration has that hash
		return c, errKeylessToken
	case p.Kind == 0:
		c.Users = []*User{noGrants}
		if u := s.User(Anonymous); u != nil {
			c.Users[0] = u
		}
	case p.Kind == ByOIDC:
		c.Users = s.matchUsers(p)
	case slices.Contains(adminKeys, p.Key):
		c.Users = []*User{adminKeyUser}
	default:
		u := s.byKey[p.Key]
		if u == nil {
			return c, Unauthenticated("the API key %s is unknown or revoked: ask an admin for a new one", p.Key.ID())
		}
		c.Users = []*User{u}
		c.KeyExpires = u.Keys[slices.IndexFunc(u.Keys, func(k Key) bool { return k.Hash == p.Key })].Expires
		if c.KeyExpires != 0 && now >= c.KeyExpires {
			return c, Unauthenticated("the API key %s has expired: ask an admin for a new one", p.Key.ID())
		}
	}
	if err == nil && s.isRevoked(c) {
		return Caller{Proof: p}, errRevokedToken
	}
	if err == nil && s.isSignedOut(c) {
		return Caller{Proof: p}, errSignedOut
	}
	if err == nil && len(s.acls) > 0 {
		c.acls = s.findACLs(c)
	}
	return c, err
}

// Name returns the name of the caller's first user, or "" if it has none.
func (c Caller) Name() string {
	if len(c.Users) == 0 {
		return ""
	}
	return c.Users[0].Name
}

// May reports whether the caller meets a need.
func (c Caller) May(n Need) bool { return c.userMay(n) && (c.Kind != ByToken || c.scope.Meet(n)) }

func (c Caller) userMay(n Need) bool {
	return (c.grantsMeet(n) && c.acls.findLimit(n) == nil) || c.acls.meet(n)
}

func (c Caller) grantsMeet(n Need) bool {
	return slices.ContainsFunc(c.Users, func(u *User) bool { return u.Grants.Meet(n) })
}

// CheckCreating returns a *Denial if an ACL goes beyond what the caller has, so that the right to
// change ACLs gains nothing else. That includes a DENY ACL, with which one team could otherwise
// lock out all others. An admin can create any ACL.
func (c Caller) CheckCreating(a ACL) error {
	if c.May(toAdminister) {
		return nil
	}
	covers := func(allowed ACLs) bool { return allowed.find(a.withoutWildcard()) != nil }
	isCovered := slices.ContainsFunc(c.acls.own, covers) || covers(c.acls.everyone)
	if !isCovered || c.isNarrowed() {
		return notPermitted("the user %s cannot allow or deny %s, because it has no such ACL itself: "+
			"ask an admin to create it", c.Name(), a)
	}
	for _, denied := range c.acls.denied {
		if i := slices.IndexFunc(denied, a.overlaps); i >= 0 && !a.Deny {
			return notPermitted("the user %s cannot allow %s, because it is denied %s: ask an admin to create it",
				c.Name(), a, denied[i])
		}
	}
	return nil
}

// CheckDeleting returns a *Denial if a caller who may change ACLs must not delete this one.
func (c Caller) CheckDeleting(a ACL) error {
	if a.Deny && !c.May(toAdminister) {
		return notPermitted("the user %s cannot delete the ACL that denies %s: only an admin can delete a DENY ACL",
			c.Name(), a)
	}
	return nil
}

// isNarrowed reports whether the credential is a token with only some of its user's rights.
func (c Caller) isNarrowed() bool { return c.Kind == ByToken && !c.scope.Meet(toAdminister) }

// IsAdmin reports whether the caller has the admin grant.
func (c Caller) IsAdmin() bool { return c.May(toAdminister) }

// ACLs returns the ACLs that apply to the caller. A token with only some grants gets none, although
// they can allow and deny its calls.
func (c Caller) ACLs() ACLs {
	if c.isNarrowed() {
		return nil
	}
	return SortACLs(slices.Concat(c.acls.everyone, slices.Concat(c.acls.own...), slices.Concat(c.acls.denied...)))
}

// Check returns nil if the caller meets a need, and otherwise a *Denial that names the grant.
func (c Caller) Check(n Need) error {
	if c.May(n) {
		return nil
	}
	d := &Denial{Cause: NotPermitted, Grant: n.Grant()}
	switch deny := c.acls.findLimit(n); {
	case deny != nil && c.Kind == 0: // no grant would help
		return errNoCredential
	case deny != nil && !c.userMay(n):
		return notPermitted("an ACL denies %s %s: ask an admin to delete or narrow it", deny.Principal, deny)
	case c.Kind == 0:
		d.Cause, d.Text = NotAuthenticated, errNoCredential.Text
	case c.userMay(n):
		d.Text = fmt.Sprintf("the token lacks the grant `%s`: create a token that has it", d.Grant)
		return d
	case len(c.Users) == 0:
		d.Text = fmt.Sprintf("no user matches the OIDC subject %s: ask an admin for the grant `%s`; "+
			"`malachi whoami` shows the claims", Quote(c.Subject), d.Grant)
		return d
	case len(c.acls.own) > 0 && n.describeACLs() != "": // its access is managed with Kafka's tools
		d.Text = fmt.Sprintf("the user %s has no ACLs that allow %s: ask an admin to add them",
			c.Name(), n.describeACLs())
		if n.AnyName {
			return d
		}
	case n.AnyName && !d.Grant.Action.OnCluster(): // the grant for all names would be far too much
		d.Text = fmt.Sprintf("the user %s has no `%s` grant: ask an admin for one", c.Name(), d.Grant.Action)
		return d
	default:
		d.Text = fmt.Sprintf("the user %s lacks the grant `%s`: ask an admin to add it", c.Name(), d.Grant)
	}
	d.Grantable = d.Grant.Validate() == nil
	return d
}

// CheckSignedIn returns a *Denial if the caller has no credential.
func (c Caller) CheckSignedIn() error {
	if c.Kind == 0 {
		return errNoCredential
	}
	return nil
}

// Grants returns what the caller may do, apart from its ACLs. A token also has the grants whose
// main use its user's ACLs allow.
func (c Caller) Grants() Grants {
	var out Grants
	for _, g := range c.scope {
		if c.acls.meet(g.Need()) {
			out = append(out, g)
		}
	}
	for _, u := range c.Users {
		if c.Kind != ByToken {
			out = append(out, u.Grants...)
		}
		for _, g := range u.Grants {
			for _, s := range c.scope {
				if both, ok := intersect(g, s); ok {
					out = append(out, both)
				}
			}
		}
	}
	return out.Sorted()
}

// Cause is why a call is denied.
type Cause uint8

// Causes of denials.
const (
	NotAuthenticated Cause = iota + 1
	TokenExpired
	NotPermitted
)

// Denial is the refusal of a call. It contains no credential, and does not depend on which topics
// exist.
type Denial struct {
	Cause Cause
	Text  string
	// Grant is the missing grant, if any. Grantable means that adding it to the user would help.
	Grant     Grant
	Grantable bool
	// OfKeys means that the token does not name a record key.
	OfKeys bool
}

func (d *Denial) Error() string { return d.Text }

// Unauthenticated returns the denial of an invalid credential.
func Unauthenticated(format string, args ...any) *Denial {
	return &Denial{Cause: NotAuthenticated, Text: fmt.Sprintf(format, args...)}
}

func notPermitted(format string, args ...any) *Denial {
	return &Denial{Cause: NotPermitted, Text: fmt.Sprintf(format, args...)}
}

// IsRevokedSubject reports whether err refuses a token because its subject was revoked.
func IsRevokedSubject(err error) bool { return errors.Is(err, errRevokedToken) }

var (
	errNoCredential = Unauthenticated("this call needs a credential: send an API key or token as " +
		"`Authorization: Bearer`")
	errMalformedToken = Unauthenticated("the token is malformed: copy it again")
	errUnknownToken   = Unauthenticated("the token was revoked, altered, or issued by another cluster: get a new one")
	errRevokedToken   = Unauthenticated("the tokens of this subject were revoked: get a new one")
	errSignedOut      = Unauthenticated("the token has signed out: sign in again")
	errKeylessToken   = Unauthenticated("the token was created without an API key, while access control was off: " +
		"create a new one with a key")
	errExpiredToken = &Denial{Cause: TokenExpired, Text: "the token has expired: get a new one"}
)
