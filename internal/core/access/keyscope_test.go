package access

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

func scopedToken(scope KeyScope) Token {
	return Token{
		Expires: 1 << 62, AfterRevocation: 1 << 62, Subject: strings.Repeat("s", 64), Keys: &scope,
		Scope: Grants{{Action: Write, Name: strings.Repeat("t", 64)}, {Action: Read, Name: strings.Repeat("t", 64)}},
	}
}

// The manual states these numbers.
func TestHowManyKeysFitIntoAToken(t *testing.T) {
	for _, c := range []struct{ keys, bytes int }{{64, 40}, {200, 10}} {
		var set KeySet
		for i := range 2 * c.keys {
			set = append(set, KeyLimit{Key: fmt.Appendf(nil, "%0*d", c.bytes, i)})
		}
		if _, err := scopedToken(KeyScope{set[:c.keys], set[:c.keys]}).Sign(Secret{1}); err != nil {
			t.Errorf("%+v: %v", c, err)
		}
		if _, err := scopedToken(KeyScope{Read: set}).Sign(Secret{1}); !errors.Is(err, storage.ErrTooLarge) {
			t.Errorf("twice %+v: got %v, want ErrTooLarge", c, err)
		}
	}
}

func FuzzKeyScope(f *testing.F) {
	f.Add([]byte("ann"), []byte("ann/"), []byte("ann/1"), byte(6))
	f.Add([]byte{}, []byte{4}, []byte{}, byte(1))
	f.Fuzz(func(t *testing.T, read, write, key []byte, kinds byte) {
		scope := KeyScope{KeySet{{read, kinds&1 != 0}}, KeySet{{write, kinds&2 != 0}, {read, kinds&4 != 0}}}
		text, err := scopedToken(scope).Sign(Secret{1})
		if err != nil {
			return
		}
		p, err := ProveToken(text, Secret{1})
		if err != nil || p.Keys.Read.Covers(key, nil) != scope.Read.Covers(key, nil) ||
			p.Keys.Write.Covers(key, nil) != scope.Write.Covers(key, nil) {
			t.Fatalf("got %+v, %v; want %+v", p, err, scope)
		}
	})
}

// The claims are arbitrary, and correctly signed.
func FuzzSignedClaims(f *testing.F) {
	for _, keys := range [][][]byte{{{3, 'a'}}, {{}}, {{8, 'a'}}} {
		claims, _ := proto.Marshal(&intrav1.TokenClaims{
			Key: make([]byte, 32), Expires: 1, KeyScope: &intrav1.KeyScopeClaims{Keys: keys},
		})
		f.Add(claims)
	}
	f.Fuzz(func(t *testing.T, claims []byte) {
		secret := Secret{1}
		text := TokenPrefix + base64.RawURLEncoding.EncodeToString(
			append(claims[:len(claims):len(claims)], secret.sign(claims)...),
		)
		p, err := ProveToken(text, secret)
		var m intrav1.TokenClaims
		if err == nil && proto.Unmarshal(claims, &m) == nil &&
			(p.Keys != nil) != (m.KeyScope != nil || m.KeyLimit != nil) {
			t.Fatalf("the claims %v give the keys %+v", &m, p.Keys)
		}
	})
}
