package access

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Token limits.
const (
	// MaxTokenBytes keeps a token within the header limits of common proxies.
	MaxTokenBytes = 4096
	MaxSubject    = 256
	// MaxTokenLifetime cannot grow, because revocations are kept only as long.
	MaxTokenLifetime = 12 * time.Hour
)

// Secret signs the tokens of a cluster. The zero value means that there is none.
type Secret [32]byte

// Format keeps the secret out of logs and error messages.
func (Secret) Format(f fmt.State, _ rune) { _, _ = f.Write([]byte("[redacted]")) }

func (s Secret) sign(claims []byte) []byte {
	mac := hmac.New(sha256.New, s[:])
	mac.Write(claims)
	return mac.Sum(nil)
}

// Token is a short-lived credential that derives from an API key. Nothing is stored for it: a call
// must be allowed both by Scope and by the current grants of the key's user.
type Token struct {
	// Key is zero if the token was created without a credential, which the open mode allows so that
	// an application runs unchanged in development. Such a token identifies nobody, and so is
	// refused wherever access control is enforced.
	Key     KeyHash
	Expires storage.Time
	Subject string
	Scope   Grants
	// Keys limits the records that the token can read and write. It is nil if there is no limit.
	Keys *KeyScope
	// AfterRevocation is the result of State.FindRevocation for the token's user and subject.
	AfterRevocation storage.Time
	// Nonce tells apart tokens that are otherwise equal, as when their key's expiry limits them.
	Nonce uint64
}

// Sign returns the text of the token: the prefix, and its claims and their HMAC-SHA-256 in base64.
// Errors: storage.ErrInvalid, storage.ErrTooLarge.
func (t Token) Sign(secret Secret) (string, error) {
	switch {
	case secret == Secret{} || t.Expires <= 0 || len(t.Scope) == 0:
		return "", invalid("a token needs a secret, an expiry time and at least one grant")
	case len(t.Subject) > MaxSubject || !utf8.ValidString(t.Subject) || Redact(t.Subject) != t.Subject:
		return "", invalid("subject: want a name of at most %d bytes that contains no credential", MaxSubject)
	case t.Keys != nil && len(t.Keys.Write) > 0 && t.Subject == "":
		return "", invalid("a token that writes some keys needs a subject, which tells readers who wrote a record")
	}
	if err := t.Scope.validate(MaxGrants); err != nil {
		return "", err
	}
	m := &intrav1.TokenClaims{Key: t.Key[:], Expires: int64(t.Expires), Subject: t.Subject, Nonce: t.Nonce}
	m.AfterRevocation = int64(t.AfterRevocation)
	advice := "request fewer grants"
	if t.Keys != nil {
		m.KeyScope = &intrav1.KeyScopeClaims{Grants: t.Scope.records(), Keys: t.Keys.encode()}
		advice = "name fewer or shorter keys, or a prefix"
	} else {
		m.Grants = t.Scope.records()
	}
	claims, err := proto.Marshal(m)
	if err != nil {
		return "", fmt.Errorf("encode the token: %w", err)
	}
	text := TokenPrefix + base64.RawURLEncoding.EncodeToString(append(claims, secret.sign(claims)...))
	if len(text) > MaxTokenBytes {
		return "", fmt.Errorf("the token would have %d bytes, but at most %d are allowed: %s: %w",
			len(text), MaxTokenBytes, advice, storage.ErrTooLarge)
	}
	return text, nil
}

// ProveToken verifies the signature of a token, and decodes its claims only after that. It does not
// check the expiry. Errors: *Denial.
func ProveToken(text string, secret Secret) (*Proof, error) {
	encoded, ok := strings.CutPrefix(text, TokenPrefix)
	if !ok || len(text) > MaxTokenBytes || strings.ContainsAny(text, "\r\n") { // base64 skips line breaks
		return nil, errMalformedToken
	}
	raw, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	if err != nil || len(raw) <= sha256.Size {
		return nil, errMalformedToken
	}
	signed, signature := raw[:len(raw)-sha256.Size], raw[len(raw)-sha256.Size:]
	if secret == (Secret{}) || !hmac.Equal(signature, secret.sign(signed)) {
		return nil, errUnknownToken
	}
	var claims intrav1.TokenClaims
	if proto.Unmarshal(signed, &claims) != nil || len(claims.Key) != sha256.Size || claims.Expires <= 0 {
		return nil, errMalformedToken
	}
	p := &Proof{
		Kind: ByToken, Key: KeyHash(claims.Key), Expires: storage.Time(claims.Expires), Subject: claims.Subject,
		scope: grantsOf(claims.Grants), secret: secret, afterRevocation: storage.Time(claims.AfterRevocation),
		ID: HashToken(signed),
	}
	// A broker of the previous release signs a single key or prefix in this form.
	if l := claims.KeyLimit; l != nil {
		p.scope, p.Keys = grantsOf(l.Grants), &KeyScope{Read: KeySet{{Key: l.Key, Prefix: l.Prefix}}}
	}
	if s := claims.KeyScope; s != nil {
		p.scope = grantsOf(s.Grants)
		if p.Keys, ok = decodeKeyScope(s.Keys); !ok {
			return nil, errMalformedToken
		}
	}
	return p, nil
}
