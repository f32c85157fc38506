package access

import (
	"cmp"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"maps"
	"math/big"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// Limits of a password, which are frozen with feature level 18. Those of the
// iterations are Kafka's, and bound the work that a PLAIN sign-in causes.
const (
	MinIterations = 4096
	MaxIterations = 16384
	MaxSalt       = 256
)

// Mechanism is a SCRAM mechanism. The values are Kafka's. They are stored and must not change.
type Mechanism uint8

// Mechanisms.
const (
	SHA256 Mechanism = iota + 1
	SHA512
)

// Mechanisms lists all mechanisms in ascending order.
func Mechanisms() []Mechanism { return []Mechanism{SHA256, SHA512} }

// String returns the name of the mechanism in SASL.
func (m Mechanism) String() string {
	switch m {
	case SHA256:
		return "SCRAM-SHA-256"
	case SHA512:
		return "SCRAM-SHA-512"
	}
	return "unknown"
}

func (m Mechanism) newHash() hash.Hash {
	if m == SHA512 {
		return sha512.New()
	}
	return sha256.New()
}

func (m Mechanism) digest(b []byte) []byte {
	h := m.newHash()
	h.Write(b)
	return h.Sum(nil)
}

func (m Mechanism) sign(key []byte, text string) []byte {
	mac := hmac.New(m.newHash, key)
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

// Password is the verifier of a password (RFC 5802). It does not suffice to sign in, but allows
// guessing the password offline.
type Password struct {
	Mechanism                  Mechanism
	Iterations                 uint32
	Salt, StoredKey, ServerKey string // bytes
}

// Format keeps the verifier out of logs and error messages.
func (Password) Format(f fmt.State, _ rune) { _, _ = f.Write([]byte("[redacted]")) }

// MaxPasswordBytes limits the text of a new password.
const MaxPasswordBytes = 1024

// CheckPasswordText refuses a new password with which a client could not sign in. The broker cannot
// check that, because it gets only verifiers. The error never quotes the text.
func CheckPasswordText(text string) error {
	switch {
	case text == "" || len(text) > MaxPasswordBytes:
		return fmt.Errorf("want a password of 1 to %d bytes", MaxPasswordBytes)
	case !utf8.ValidString(text) || strings.ContainsAny(text, "\x00\r\n"):
		return errors.New("want the password as one line of UTF-8 text")
	case IsBearer(text):
		return errors.New("this looks like an API key or a token, which clients can send as it is: " +
			"choose another password")
	}
	return nil
}

// NewPassword returns the verifier of a text, with a salt that is made of random bytes. Like Kafka,
// it does not normalize the text.
func NewPassword(m Mechanism, text string, random [32]byte) (Password, error) {
	return Password{Mechanism: m, Iterations: MinIterations, Salt: formatSalt(random[:])}.withText(text)
}

// formatSalt returns 130 bits in base 36, as Kafka's tools do, so that a salt does not reveal who
// made it.
func formatSalt(random []byte) string {
	n := new(big.Int).SetBytes(random[:17])
	return n.Rsh(n, 6).Text(36)
}

// withText is the costly step.
func (p Password) withText(text string) (Password, error) {
	m := p.Mechanism
	salted, err := pbkdf2.Key(m.newHash, text, []byte(p.Salt), int(p.Iterations), m.newHash().Size())
	if err != nil {
		return Password{}, fmt.Errorf("hash the password: %w", err)
	}
	return p.WithSalted(salted)
}

// WithSalted returns p with the keys of a SaltedPassword. Errors: storage.ErrInvalid.
func (p Password) WithSalted(salted []byte) (Password, error) {
	m := p.Mechanism
	if size := m.newHash().Size(); len(salted) != size {
		return Password{}, invalid("the salted password has %d bytes, but %s needs %d", len(salted), m, size)
	}
	p.StoredKey, p.ServerKey = string(m.digest(m.sign(salted, "Client Key"))), string(m.sign(salted, "Server Key"))
	return p, p.validate()
}

func (p Password) validate() error {
	switch size := p.Mechanism.newHash().Size(); {
	case p.Mechanism != SHA256 && p.Mechanism != SHA512:
		return invalid("unknown SCRAM mechanism: want %s or %s", SHA256, SHA512)
	case p.Iterations < MinIterations || p.Iterations > MaxIterations:
		return invalid("%s with %d iterations: want %d to %d", p.Mechanism, p.Iterations, MinIterations, MaxIterations)
	case p.Salt == "" || len(p.Salt) > MaxSalt:
		return invalid("%s with a salt of %d bytes: want 1 to %d", p.Mechanism, len(p.Salt), MaxSalt)
	case len(p.StoredKey) != size || len(p.ServerKey) != size:
		return invalid("%s needs a stored key and a server key of %d bytes each", p.Mechanism, size)
	}
	return nil
}

// IsBearer reports whether the text of a PLAIN password is meant as an API key, a token or a JWT.
func IsBearer(text string) bool {
	text = strings.TrimSpace(text)
	if _, err := ParseKeyHash(text); err == nil { // a common mistake, which HashKey explains
		return true
	}
	encoded, _, _ := strings.Cut(text, ".")
	header, _ := base64.RawURLEncoding.DecodeString(encoded)
	return strings.HasPrefix(text, KeyPrefix) || strings.HasPrefix(text, TokenPrefix) ||
		(strings.Count(text, ".") == 2 && strings.Contains(string(header), "{") && json.Valid(header))
}

// shape is what a SCRAM challenge reveals about how a password was made.
type shape struct {
	mechanism  Mechanism
	iterations uint32
	saltBytes  int // 0: as by formatSalt
}

func (p Password) shape() shape {
	s := shape{p.Mechanism, p.Iterations, len(p.Salt)}
	if s.saltBytes > 20 && s.saltBytes <= 26 && strings.Trim(p.Salt, "0123456789abcdefghijklmnopqrstuvwxyz") == "" {
		s.saltBytes = 0
	}
	return s
}

// findPassword returns the password of a name. If there is none, it returns a decoy that no text
// matches, and that looks like most of the cluster's passwords. Every broker makes the same one.
func (s *State) findPassword(name string, m Mechanism) Password {
	common := shape{m, MinIterations, 0}
	for _, other := range slices.SortedFunc(maps.Keys(s.shapes), func(a, b shape) int {
		return cmp.Or(cmp.Compare(a.iterations, b.iterations), cmp.Compare(a.saltBytes, b.saltBytes))
	}) {
		if other.mechanism == m && s.shapes[other] > s.shapes[common] {
			common = other
		}
	}
	// Not Secret.sign, which would let callers have a token signed. The decoy is also made for a
	// name that needs none, so that both take the same time.
	random, _ := hkdf.Key(sha256.New, s.secret[:], nil, m.String()+" decoy "+name, MaxSalt) // the sizes are valid
	found := Password{Mechanism: m, Iterations: common.iterations, Salt: formatSalt(random)}
	if common.saltBytes > 0 {
		found.Salt = string(random[:common.saltBytes])
	}
	for _, p := range s.passwordsOf(name) {
		if p.Mechanism == m {
			found = p
		}
	}
	return found
}

func (s *State) passwordsOf(name string) []Password {
	if u := s.User(name); u != nil {
		return u.Passwords
	}
	return nil
}

// ChoosePlain returns User.Plain for a user that replaces old, which may be nil. Kafka's tools
// change one mechanism at a time, and PLAIN must not go on accepting the old password through the
// other one.
func (u *User) ChoosePlain(old *User) Mechanism {
	if len(u.Passwords) < 2 {
		return 0
	}
	if old == nil || len(old.Passwords) < 2 {
		return u.Plain
	}
	changed := slices.DeleteFunc(slices.Clone(u.Passwords), func(p Password) bool {
		return slices.Contains(old.Passwords, p)
	})
	switch len(changed) {
	case 0:
		return cmp.Or(u.Plain, old.Plain)
	case 1:
		return changed[0].Mechanism
	}
	return u.Plain
}

// allowsPlain reports whether PLAIN accepts a user's password of a mechanism.
func (s *State) allowsPlain(name string, m Mechanism) bool {
	u := s.User(name)
	return u != nil && (u.Plain == 0 || u.Plain == m)
}

// login is the outcome of checking a password against one state.
type login struct {
	name    string
	known   []Password // those of the user in that state
	matched Password   // zero if the check failed
	isPlain bool
}

// RefusePassword returns the proof of a wrong password.
func (s *State) RefusePassword(name string) *Proof {
	p := &Proof{Kind: ByPassword, login: &login{name: strings.Clone(name[:min(len(name), MaxUserName+1)])}}
	if u := s.User(name); u != nil { // any other name may be a password in the wrong field
		p.Subject, p.login.known = u.Name, u.Passwords
	}
	return p
}

// ProvePassword checks the text of a password. A failure takes one PBKDF2 for each mechanism,
// whether the user exists or not, and gives a proof that Identify refuses.
func (s *State) ProvePassword(name, text string) *Proof {
	proof := s.RefusePassword(name)
	for _, m := range Mechanisms() {
		stored := s.findPassword(name, m)
		if given, err := stored.withText(text); err == nil && s.allowsPlain(name, m) &&
			hmac.Equal([]byte(given.StoredKey), []byte(stored.StoredKey)) {
			proof.login.matched, proof.login.isPlain = stored, true
			break
		}
	}
	return proof
}

// IsWrongPassword reports whether the proof is that of a failed attempt to sign in.
func (p *Proof) IsWrongPassword() bool { return p.login != nil && p.login.matched == Password{} }

var (
	errWrongPassword = Unauthenticated("the user name or the password is wrong")
	// errPasswordChanged is no denial, because the same text may match the new verifier.
	errPasswordChanged = fmt.Errorf("the password was changed or removed: sign in again: %w", storage.ErrUnavailable)
)

func (s *State) identifyLogin(l *login) ([]*User, error) {
	switch current := s.passwordsOf(l.name); {
	case l.isPlain && !s.allowsPlain(l.name, l.matched.Mechanism):
		return nil, errPasswordChanged
	case slices.Contains(current, l.matched):
		return []*User{s.User(l.name)}, nil
	case !slices.Equal(current, l.known):
		return nil, errPasswordChanged
	}
	return nil, errWrongPassword
}
