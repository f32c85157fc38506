// Package oidc verifies JWTs of an OpenID Connect issuer.
//
// Run owns the goroutine that fetches the issuer's signing keys. They are kept in memory, and stay
// in use while the issuer is down. Nothing but a token with an unknown key waits for the issuer.
package oidc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/go-jose/go-jose/v4"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/access/refresh"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
)

const (
	// refetchInterval bounds how long a key that the issuer has withdrawn is accepted.
	refetchInterval = 5 * time.Minute
	maxTokenBytes   = 16 << 10
	maxKeySetBytes  = 1 << 20
)

// Config names the issuer.
type Config struct {
	Issuer   string
	Audience string // that tokens must have
}

// CheckURL requires HTTPS, or loopback: whoever can alter the issuer's responses can become any
// user.
func CheckURL(text string) error {
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || u.User != nil ||
		u.Scheme != "https" && (u.Scheme != "http" || !transport.IsLoopback(u.Hostname())) {
		return errors.New("want an https:// URL without a password, or http:// on loopback")
	}
	return nil
}

// Verifier turns tokens into proofs. It is safe for concurrent use.
type Verifier struct {
	cfg      Config
	log      *slog.Logger
	client   *http.Client
	verifier *oidc.IDTokenVerifier
	refresh  *refresh.Shared
	keys     atomic.Pointer[jose.JSONWebKeySet]
	tokenURL atomic.Value // string
	failing  bool         // owned by the goroutine of refresh
}

// New returns a verifier. It does no I/O.
func New(cfg Config, log *slog.Logger) *Verifier {
	v := &Verifier{cfg: cfg, log: log, client: &http.Client{
		CheckRedirect: func(r *http.Request, _ []*http.Request) error { return CheckURL(r.URL.String()) },
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true},
	}}
	v.keys.Store(&jose.JSONWebKeySet{})
	v.refresh = refresh.New(refresh.Config{Interval: 2 * time.Second, Timeout: 5 * time.Second}, v.fetchAndLog)
	v.verifier = oidc.NewVerifier(cfg.Issuer, keySet{v}, &oidc.Config{
		ClientID: cfg.Audience, SupportedSigningAlgs: []string{oidc.RS256, oidc.ES256},
	})
	return v
}

// Run keeps the signing keys current until ctx is done.
func (v *Verifier) Run(ctx context.Context) {
	var background sync.WaitGroup
	defer background.Wait()
	background.Go(func() { v.refresh.Run(ctx) })
	for {
		wait := refetchInterval
		if v.refresh.Wait(ctx) != nil { // logged by fetchAndLog
			wait /= 10
		}
		if pause.For(ctx, wait) != nil {
			return
		}
	}
}

func (v *Verifier) fetchAndLog(ctx context.Context) error {
	err := v.fetch(ctx)
	switch {
	case errors.Is(err, context.Canceled):
	case err != nil && !v.failing:
		v.log.WarnContext(ctx, "failed to fetch the OIDC issuer's signing keys; known keys and API keys still work",
			"issuer", v.cfg.Issuer, "error", fmt.Sprintf("%.500s", err))
	case err == nil && v.failing:
		v.log.InfoContext(ctx, "fetched the OIDC issuer's signing keys", "issuer", v.cfg.Issuer)
	}
	v.failing = err != nil
	return err
}

// fetch replaces the keys. The library's own key set is not used, because it never drops a
// withdrawn key on its own, and fetches again for every bad signature.
func (v *Verifier) fetch(ctx context.Context) error {
	provider, err := oidc.NewProvider(oidc.ClientContext(ctx, v.client), v.cfg.Issuer)
	if err != nil {
		return err
	}
	v.tokenURL.Store(provider.Endpoint().TokenURL)
	var metadata struct {
		Keys string `json:"jwks_uri"`
	}
	if err := errors.Join(provider.Claims(&metadata), CheckURL(metadata.Keys)); err != nil {
		return fmt.Errorf("jwks_uri: %w", err)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, metadata.Keys, nil)
	if err != nil {
		return err
	}
	res, err := v.client.Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = res.Body.Close() }()
	var published struct{ Keys []json.RawMessage }
	err = json.NewDecoder(io.LimitReader(res.Body, maxKeySetBytes)).Decode(&published)
	var usable jose.JSONWebKeySet
	for _, text := range published.Keys {
		var key jose.JSONWebKey
		if key.UnmarshalJSON(text) == nil && key.IsPublic() && key.Use != "enc" { // others must be ignored
			usable.Keys = append(usable.Keys, key)
		}
	}
	if err != nil || res.StatusCode != http.StatusOK || len(usable.Keys) == 0 {
		return fmt.Errorf("%s has no signing keys (%s)", metadata.Keys, res.Status)
	}
	v.keys.Store(&usable)
	return nil
}

// Origins returns the origins that a browser calls to sign in: that of the issuer, and that of its
// token endpoint once it is known.
func (v *Verifier) Origins() (origins []string) {
	tokenURL, _ := v.tokenURL.Load().(string)
	for _, text := range []string{v.cfg.Issuer, tokenURL} {
		if u, err := url.Parse(text); err == nil && CheckURL(text) == nil && !strings.ContainsAny(u.Host, ";,'*") {
			origins = append(origins, u.Scheme+"://"+u.Host)
		}
	}
	return slices.Compact(origins)
}

func parse(token string) (*jose.JSONWebSignature, error) {
	return jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.RS256, jose.ES256})
}

// keySet implements oidc.KeySet with the known keys.
type keySet struct{ v *Verifier }

// VerifySignature implements oidc.KeySet.
func (s keySet) VerifySignature(_ context.Context, token string) ([]byte, error) {
	signed, err := parse(token)
	if err != nil {
		return nil, err
	}
	for _, key := range s.v.keys.Load().Keys {
		if id := signed.Signatures[0].Header.KeyID; id == "" || id == key.KeyID {
			if payload, err := signed.Verify(key); err == nil {
				return payload, nil
			}
		}
	}
	return nil, errors.New("no key of the issuer has signed it")
}

// Prove verifies a token. Errors: *access.Denial, or storage.ErrUnavailable if the token's key is
// unknown and the issuer is down.
func (v *Verifier) Prove(ctx context.Context, token string) (*access.Proof, error) {
	if len(token) > maxTokenBytes {
		return nil, access.Unauthenticated("the OIDC token has more than %d bytes: request fewer claims", maxTokenBytes)
	}
	signed, err := parse(token)
	var claims map[string]any
	if err == nil {
		decoder := json.NewDecoder(strings.NewReader(string(signed.UnsafePayloadWithoutVerification())))
		decoder.UseNumber()
		err = decoder.Decode(&claims)
	}
	if err != nil {
		return nil, access.Unauthenticated("the OIDC token is not a JWT signed with RS256 or ES256")
	}
	if claims["iss"] != v.cfg.Issuer {
		return nil, access.Unauthenticated("the OIDC token is not from %s: sign in there", v.cfg.Issuer)
	}
	if _, err := (keySet{v}).VerifySignature(ctx, token); err != nil && v.refresh.Wait(ctx) != nil {
		return nil, fmt.Errorf("the OIDC token has an unknown signing key, and the issuer does not respond: "+
			"retry, or use an API key: %w", storage.ErrUnavailable)
	}
	verified, err := v.verifier.Verify(ctx, token)
	if _, ok := errors.AsType[*oidc.TokenExpiredError](err); ok {
		return nil, &access.Denial{Cause: access.TokenExpired, Text: "the OIDC token has expired: sign in again"}
	} else if err != nil {
		return nil, access.Unauthenticated("the OIDC token is invalid: %.200s", err)
	}
	if checked, ok := claims["email_verified"]; ok && checked != true && checked != "true" {
		delete(claims, "email") // many issuers let people enter any address
	}
	return &access.Proof{
		Kind: access.ByOIDC, Subject: fmt.Sprintf("%.*s", access.MaxSubject, verified.Subject),
		Expires: storage.Time(min(verified.Expiry.Unix(), latestExpiry) * int64(time.Second)),
		Claims:  slices.Clip(flatten(nil, "", claims)),
	}, nil
}

// latestExpiry keeps an expiry within the range of storage.Time. It is in Unix seconds.
const latestExpiry = 1 << 33

// flatten appends claims as "name=value". Each element of a list is a value, and the names of
// nested objects are joined with dots.
func flatten(out []string, name string, value any) []string {
	switch v := value.(type) {
	case nil:
	case map[string]any:
		for key, inner := range v {
			if !strings.Contains(key, "=") { // it could pose as a value of another claim
				out = flatten(out, strings.TrimPrefix(name+"."+key, "."), inner)
			}
		}
	case []any:
		for _, inner := range v {
			out = flatten(out, name, inner)
		}
	default:
		if claim := fmt.Sprint(name, "=", v); len(claim) <= access.MaxClaim {
			out = append(out, claim)
		}
	}
	return out
}
