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
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// These tests cover forged tokens and the passing of time. e2e/oidc uses a real issuer.

const issuerURL = "https://issuer.example"

// mockIssuer publishes one key, and is down without one.
type mockIssuer struct {
	key     atomic.Pointer[jose.JSONWebKey]
	fetches atomic.Int64
}

func (s *mockIssuer) RoundTrip(r *http.Request) (*http.Response, error) {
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

func start(t *testing.T) (*Verifier, *mockIssuer) { return startWith(t, Config{}) }

func startWith(t *testing.T, cfg Config) (*Verifier, *mockIssuer) {
	cfg.Issuer, cfg.Audience = issuerURL, "malachi"
	if err := cfg.Validate(); err != nil {
		t.Fatal(err)
	}
	v, s := New(cfg, slog.New(slog.DiscardHandler)), &mockIssuer{}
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
			"no audience":    with("aud", nil),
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
			"scope": "a  b", "scp": "c", "name": "A B",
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
			"name=A B",
			"realm.roles=r",
			"scope=a",
			"scope=a  b",
			"scope=b",
			"scp=c",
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

func TestAudiences(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := startWith(t, Config{ExtraAudiences: []string{"jobs"}, AllowNoAudience: true})
		for _, c := range []struct {
			claims   map[string]any
			accepted bool
		}{
			{map[string]any{"aud": "malachi"}, true},
			{map[string]any{"aud": []string{"wiki", "jobs"}}, true},
			{map[string]any{"aud": "wiki", "client_id": "jobs"}, false},
			{map[string]any{"aud": nil}, true},
			{map[string]any{"aud": nil, "client_id": "jobs"}, true},
			{map[string]any{"aud": nil, "client_id": "wiki"}, false},
			{map[string]any{"aud": nil, "azp": "wiki"}, false},
		} {
			if _, err := v.Prove(t.Context(), sign(t, jose.ES256, s.key.Load(), c.claims)); (err == nil) != c.accepted {
				t.Errorf("%v: got %v, want success: %t", c.claims, err, c.accepted)
			}
		}
	})
}

func writeKeys(t *testing.T, path string, key jose.JSONWebKey) {
	text, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{key}})
	if err := errors.Join(err, os.WriteFile(path, text, 0o600)); err != nil {
		t.Fatal(err)
	}
}

func TestEachIssuerHasItsOwnKeysAndAudiences(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const extra = "https://cluster.example"
		path, key := filepath.Join(t.TempDir(), "keys.json"), newKey(t, "one")
		cfg := Config{
			Issuer:       issuerURL,
			Audience:     "a",
			ExtraIssuers: []string{extra + "?audience=jobs&keys_file=" + path},
		}
		v, s := startWith(t, cfg)
		prove := func(key *jose.JSONWebKey, iss, aud string) (*access.Proof, error) {
			return v.Prove(t.Context(), sign(t, jose.ES256, key, map[string]any{"iss": iss, "aud": aud}))
		}
		_, err := prove(key, extra, "jobs")
		if missing := v.MissingKeys(); !errors.Is(err, storage.ErrUnavailable) || len(missing) != 1 ||
			!strings.Contains(missing[extra], path) {
			t.Errorf("without the file: %v, %v", err, missing)
		}
		writeKeys(t, path, *key)
		if err := cfg.Check(); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("a file with a private key: %v", err)
		}
		writeKeys(t, path, key.Public())
		p, err := prove(key, extra, "jobs")
		if err != nil || p.Issuer != extra || !p.ExtraIssuer || len(v.MissingKeys()) > 0 || cfg.Check() != nil {
			t.Fatalf("with the file: %+v, %v", p, err)
		}
		for name, cause := range map[string]access.Cause{
			"the extra key for the main issuer": causeOf(prove(key, issuerURL, "malachi")),
			"the main key for the extra issuer": causeOf(prove(s.key.Load(), extra, "jobs")),
			"the main issuer's audience":        causeOf(prove(key, extra, "malachi")),
		} {
			if cause != access.NotAuthenticated {
				t.Errorf("%s: cause %d", name, cause)
			}
		}
		if _, err := prove(key, extra+"/", "jobs"); err == nil || !strings.Contains(err.Error(), `"`+extra+`/"`) {
			t.Errorf("the error does not show the token's issuer: %v", err)
		}
		writeKeys(t, path, newKey(t, "two").Public())
		<-time.After(refetchInterval + time.Minute)
		if causeOf(prove(key, extra, "jobs")) != access.NotAuthenticated {
			t.Error("a key that was removed from the file still works")
		}
	})
}

func TestProofNamesThePersonAndExplainsMissingClaims(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := start(t)
		for _, c := range []struct {
			claims     map[string]any
			name, hint string
		}{
			{map[string]any{"email": "a@x", "email_verified": true, "preferred_username": "a"}, "a@x", ""},
			{map[string]any{"email": "boss@x", "email_verified": false, "preferred_username": "a"}, "a", "not verified"},
			{map[string]any{
				"_claim_names":   map[string]any{"groups": "src1"},
				"_claim_sources": map[string]any{"src1": map[string]any{"endpoint": "https://graph.example"}},
			}, "", "group overage"},
			{map[string]any{"hasgroups": true}, "", "group overage"},
		} {
			p, err := v.Prove(t.Context(), sign(t, jose.ES256, s.key.Load(), c.claims))
			if err != nil {
				t.Fatal(err)
			}
			hints := strings.Join(v.Explain(p), "\n")
			if p.SubjectName != c.name || !strings.Contains(hints, c.hint) || (c.hint == "" && hints != "") {
				t.Errorf("%v: name %q, hints %q", c.claims, p.SubjectName, hints)
			}
		}
	})
}

func TestInvalidSettingsAreRefused(t *testing.T) {
	extra := func(text string) Config {
		return Config{Issuer: issuerURL, Audience: "a", ExtraIssuers: []string{text}}
	}
	for want, cfg := range map[string]Config{
		"require oidc_issuer":    {KeysFile: "keys.json"},
		"requires oidc_audience": {Issuer: issuerURL, AllowNoAudience: true},
		"require oidc_client_id": {Issuer: issuerURL, Audience: "a", PublicClientSecret: "s"},
		"append ?audience":       extra("https://b.example"),
		"has no value":           extra("https://b.example?audience="),
		`option "aud"`:           extra("https://b.example?aud=a"),
		"allow_no_audience=true": extra("https://b.example?audience=a&allow_no_audience=yes"),
		"want an https":          extra("http://b.example?audience=a"),
		"configured twice":       extra(issuerURL + "?audience=b"),
	} {
		if err := cfg.Validate(); !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q: %v", want, err)
		}
	}
}
