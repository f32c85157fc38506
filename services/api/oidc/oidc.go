// Package oidc verifies JWTs of OpenID Connect issuers.
//
// Run owns the goroutines that fetch the issuers' signing keys. They are kept in memory, and stay
// in use while an issuer is down. Nothing but a token with an unknown key waits for its issuer.
package oidc

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
)

const (
	maxTokenBytes = 16 << 10
	// latestExpiry keeps an expiry within the range of storage.Time. It is in Unix seconds.
	latestExpiry = 1 << 33
)

// Verifier turns tokens into proofs. It is safe for concurrent use.
type Verifier struct {
	client  *http.Client
	issuers []*issuer // the main one first
}

// issuer verifies the tokens of one issuer, with that issuer's keys only.
type issuer struct {
	issuerConfig
	keys     *keySet
	verifier *oidc.IDTokenVerifier
}

// New returns a verifier for a valid Config. It does no I/O. If OIDC is off, it has no issuers.
func New(cfg Config, log *slog.Logger) *Verifier {
	v := &Verifier{client: &http.Client{
		CheckRedirect: func(r *http.Request, _ []*http.Request) error { return checkURL(r.URL.String()) },
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true},
	}}
	configs, _ := cfg.issuers()
	for _, c := range configs {
		keys := newKeySet(c, v.client, log)
		v.issuers = append(v.issuers, &issuer{c, keys, oidc.NewVerifier(c.url, keys, &oidc.Config{
			SkipClientIDCheck:    true, // see checkAudience
			SupportedSigningAlgs: []string{oidc.RS256, oidc.ES256},
		})})
	}
	return v
}

// Run keeps the signing keys current until ctx is done.
func (v *Verifier) Run(ctx context.Context) {
	var background each.Group
	for _, is := range v.issuers {
		background.Go(func() { is.keys.run(ctx) })
	}
	background.Wait()
}

// Origins returns the origins that a browser calls to sign in: that of the main issuer, and that of
// its token endpoint once it is known.
func (v *Verifier) Origins() (origins []string) {
	if len(v.issuers) == 0 {
		return nil
	}
	tokenURL, _ := v.issuers[0].keys.tokenURL.Load().(string)
	for _, text := range []string{v.issuers[0].url, tokenURL} {
		if u, err := url.Parse(text); err == nil && checkURL(text) == nil && !strings.ContainsAny(u.Host, ";,'*") {
			origins = append(origins, u.Scheme+"://"+u.Host)
		}
	}
	return slices.Compact(origins)
}

// ExtraIssuers returns the URLs of all issuers but the main one, sorted.
func (v *Verifier) ExtraIssuers() (urls []string) {
	for _, is := range v.issuers {
		if is.extra {
			urls = append(urls, is.url)
		}
	}
	slices.Sort(urls)
	return urls
}

// MissingKeys returns the issuers of which no signing key was ever fetched, each with the cause.
func (v *Verifier) MissingKeys() map[string]string {
	causes := map[string]string{}
	for _, is := range v.issuers {
		if failure := is.keys.failure.Load(); is.keys.keys.Load() == nil {
			causes[is.url] = "no response yet"
			if failure != nil {
				causes[is.url] = strings.ToValidUTF8(*failure, "?") // it can quote a response
			}
		}
	}
	return causes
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
		decoder := json.NewDecoder(bytes.NewReader(signed.UnsafePayloadWithoutVerification()))
		decoder.UseNumber()
		err = decoder.Decode(&claims)
	}
	if err != nil {
		return nil, access.Unauthenticated("the OIDC token is not a JWT signed with RS256 or ES256")
	}
	from := firstText(claims, "iss")
	for _, is := range v.issuers {
		if is.url == from {
			return is.prove(ctx, token, access.HashToken(signed.UnsafePayloadWithoutVerification()), claims)
		}
	}
	accepted := "a configured issuer"
	if len(v.issuers) > 0 { // anyone can read this, and only the main issuer is public
		accepted = v.issuers[0].url
	}
	return nil, access.Unauthenticated("the OIDC token is not from %s, but has the iss %s: sign in there, or "+
		"set that exact text in oidc_issuer or oidc_extra_issuers", accepted, access.Quote(from))
}

// prove verifies a token whose unverified payload is claims.
func (is *issuer) prove(
	ctx context.Context, token string, id access.SubjectHash, claims map[string]any,
) (*access.Proof, error) {
	if err := is.keys.awaitKey(ctx, token); err != nil {
		return nil, err
	}
	verified, err := is.verifier.Verify(ctx, token)
	if _, ok := errors.AsType[*oidc.TokenExpiredError](err); ok {
		return nil, &access.Denial{Cause: access.TokenExpired, Text: "the OIDC token has expired: sign in again"}
	} else if err != nil {
		return nil, access.Unauthenticated("the OIDC token is invalid: %.200s", err)
	}
	if err := is.checkAudience(verified.Audience, firstText(claims, "client_id", "azp")); err != nil {
		return nil, err
	}
	p := &access.Proof{
		Kind: access.ByOIDC, Subject: fmt.Sprintf("%.*s", access.MaxSubject, verified.Subject),
		Expires: storage.Time(min(verified.Expiry.Unix(), latestExpiry) * int64(time.Second)),
		Claims:  listClaims(claims), Issuer: is.url, ExtraIssuer: is.extra, ID: id,
	}
	p.SubjectName = fmt.Sprintf("%.*s", access.MaxSubject, firstText(claims, "email", "preferred_username"))
	return p, nil
}

// checkAudience refuses a token that was issued for another application.
func (is *issuer) checkAudience(audiences []string, client string) error {
	accepts := func(audience string) bool { return slices.Contains(is.audiences, audience) }
	switch {
	case slices.ContainsFunc(audiences, accepts):
		return nil
	case strings.Join(audiences, "") != "": // the library reads null as one empty audience
		return access.Unauthenticated("the OIDC token has the audience %s: request one for %s",
			access.Quote(strings.Join(audiences, " ")), strings.Join(is.audiences, " or "))
	case !is.allowNoAudience:
		return access.Unauthenticated("the OIDC token has no audience: request one for %s, or let the brokers "+
			"accept such tokens with oidc_allow_no_audience", strings.Join(is.audiences, " or "))
	case client != "" && !accepts(client):
		return access.Unauthenticated("the OIDC token has no audience, and is for the client %s: "+
			"add that client to the brokers' audiences", access.Quote(client))
	}
	return nil
}
