package oidc

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/storage"
)

// These tests cover forged tokens and the passing of time. e2e/oidc uses a real issuer.

const issuerURL = "https://issuer.example"

// issuer publishes one key, and is down without one.
type issuer struct {
	key     atomic.Pointer[jose.JSONWebKey]
	fetches atomic.Int64
}

func (s *issuer) RoundTrip(r *http.Request) (*http.Response, error) {
	key, w := s.key.Load(), httptest.NewRecorder()
	if key == nil {
		return nil, errors.New("connection refused")
	}
	body := map[string]any{"issuer": issuerURL, "jwks_uri": issuerURL + "/keys"}
	if r.URL.Path == "/keys" {
		s.fetches.Add(1)
		body = map[string]any{"keys": []any{map[string]string{"kty": "future"}, key.Public()}}
	}
	err := json.NewEncoder(w).Encode(body)
	return w.Result(), err
}

func newKey(t *testing.T, id string) *jose.JSONWebKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return &jose.JSONWebKey{Key: key, KeyID: id}
}

func start(t *testing.T) (*Verifier, *issuer) {
	v, s := New(Config{Issuer: issuerURL, Audience: "malachi"}, slog.New(slog.DiscardHandler)), &issuer{}
	s.key.Store(newKey(t, "one"))
	v.client.Transport = s
	go v.Run(t.Context())
	synctest.Wait()
	return v, s
}

func sign(t *testing.T, algorithm jose.SignatureAlgorithm, key any, changes map[string]any) string {
	claims := map[string]any{"iss": issuerURL, "aud": "malachi", "sub": "ann", "exp": time.Now().Add(time.Hour).Unix()}
	maps.Copy(claims, changes)
	payload, err := json.Marshal(claims)
	signer, signerErr := jose.NewSigner(jose.SigningKey{Algorithm: algorithm, Key: key}, nil)
	if err := errors.Join(err, signerErr); err != nil {
		t.Fatal(err)
	}
	signed, err := signer.Sign(payload)
	if err != nil {
		t.Fatal(err)
	}
	text, err := signed.CompactSerialize()
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func causeOf(_ *access.Proof, err error) access.Cause {
	if d, ok := errors.AsType[*access.Denial](err); ok {
		return d.Cause
	}
	return 0
}

func TestInvalidTokensAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := start(t)
		with := func(claim string, value any) string {
			return sign(t, jose.ES256, s.key.Load(), map[string]any{claim: value})
		}
		valid, other := strings.Split(with("x", 1), "."), strings.Split(with("groups", "admin"), ".")
		for name, token := range map[string]string{
			"other audience": with("aud", "wiki"),
			"other issuer":   with("iss", issuerURL+"/"),
			"issuer object":  with("iss", map[string]any{}),
			"not yet valid":  with("nbf", time.Now().Add(30*time.Minute).Unix()),
			"too large":      with("x", strings.Repeat("x", maxTokenBytes)),
			"other key":      sign(t, jose.ES256, newKey(t, "one"), nil),
			"shared secret":  sign(t, jose.HS256, make([]byte, 32), nil),
			"unsigned":       base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + valid[1] + ".",
			"altered":        valid[0] + "." + other[1] + "." + valid[2],
		} {
			if got := causeOf(v.Prove(t.Context(), token)); got != access.NotAuthenticated {
				t.Errorf("%s: cause %d", name, got)
			}
		}
		for _, expiry := range []any{time.Now().Unix() - 1, 0} {
			if got := causeOf(v.Prove(t.Context(), with("exp", expiry))); got != access.TokenExpired {
				t.Errorf("expiry %v: cause %d", expiry, got)
			}
		}
	})
}

func TestClaimsAreFlattened(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := start(t)
		p, err := v.Prove(t.Context(), sign(t, jose.ES256, s.key.Load(), map[string]any{
			"groups": []string{"a", "b=c"}, "realm": map[string]any{"roles": []string{"r"}}, "id": 12345678901234567,
			"email": "boss@example.net", "email_verified": false, "groups=admin": "x", "exp": 1 << 40,
		}))
		if err != nil {
			t.Fatal(err)
		}
		want := []string{
			"aud=malachi",
			"email_verified=false",
			"exp=1099511627776",
			"groups=a",
			"groups=b=c",
			"id=12345678901234567",
			"iss=" + issuerURL,
			"realm.roles=r",
			"sub=ann",
		}
		if got := slices.Sorted(slices.Values(p.Claims)); !slices.Equal(got, want) || p.Expires <= 0 {
			t.Errorf("claims %q, expiry %d", got, p.Expires)
		}
	})
}

func TestKeysFollowTheIssuer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := start(t)
		prove := func(key *jose.JSONWebKey) error {
			_, err := v.Prove(t.Context(), sign(t, jose.ES256, key, nil))
			return err
		}
		one, two := s.key.Swap(nil), newKey(t, "two")
		<-time.After(time.Hour)
		if known, unknown := prove(one), prove(two); known != nil || !errors.Is(unknown, storage.ErrUnavailable) {
			t.Fatalf("while the issuer is down: %v, %v", known, unknown)
		}
		s.key.Store(two)
		if err := prove(two); err != nil {
			t.Fatalf("a new key: %v", err)
		}
		s.key.Store(one)
		<-time.After(refetchInterval + time.Minute)
		before := s.fetches.Load()
		for range 100 {
			go func() {
				if err := prove(two); causeOf(nil, err) != access.NotAuthenticated {
					t.Errorf("a withdrawn key: %v", err)
				}
			}()
		}
		<-time.After(time.Minute)
		if n := s.fetches.Load() - before; n > 2 {
			t.Errorf("100 bad tokens caused %d fetches", n)
		}
	})
}
