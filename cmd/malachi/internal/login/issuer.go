package login

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/host/transport"
)

const (
	// requestTimeout bounds one request to the issuer.
	requestTimeout = 8 * time.Second
	// refreshMargin is how long before its expiry a token is refreshed. It covers a long poll and
	// some clock skew.
	refreshMargin = time.Minute
)

// newIssuerClient follows no redirects, which could take a refresh token elsewhere.
func newIssuerClient() *http.Client {
	return &http.Client{
		Timeout:       requestTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// SignIn runs the device flow for a cluster. It calls prompt with the page to open and the code to
// confirm there, and waits for the user.
func SignIn(ctx context.Context, cluster string, at *v1.OidcSettings, prompt func(page, code string)) (*Login, error) {
	ctx = oidc.ClientContext(ctx, newIssuerClient())
	l := &Login{
		Cluster:      cluster,
		ClientID:     at.GetClientId(),
		ClientSecret: at.GetClientSecret(),
		Audience:     at.GetAudience(),
	}
	deviceURL, err := l.discoverEndpoints(ctx, at.GetIssuer())
	if err != nil {
		return nil, err
	}
	cfg := l.oauthConfig()
	cfg.Endpoint.DeviceAuthURL, cfg.Scopes = deviceURL, at.GetScopes()
	if len(cfg.Scopes) == 0 {
		cfg.Scopes = []string{oidc.ScopeOpenID, oidc.ScopeOfflineAccess}
	}
	// Some issuers require PKCE in the device flow too, and the others ignore it.
	verifier := oauth2.GenerateVerifier()
	options := []oauth2.AuthCodeOption{oauth2.S256ChallengeOption(verifier)}
	if l.ClientSecret != "" { // the library sends it only to the token endpoint
		options = append(options, oauth2.SetAuthURLParam("client_secret", l.ClientSecret))
	}
	if l.Audience != l.ClientID { // some issuers select the API by this parameter, and the others ignore it
		options = append(options, oauth2.SetAuthURLParam("audience", l.Audience))
	}
	device, err := cfg.DeviceAuth(ctx, options...)
	if err != nil {
		return nil, describeIssuerError("start the login", err, "allow the device flow for the client "+l.ClientID)
	}
	prompt(cmp.Or(device.VerificationURIComplete, device.VerificationURI), device.UserCode)
	token, err := cfg.DeviceAccessToken(ctx, device, oauth2.VerifierOption(verifier))
	if err != nil {
		return nil, describeIssuerError("wait for the confirmation", err, "run malachi login again")
	}
	return l, l.accept(token)
}

// discoverEndpoints fills in the URLs of l, and returns that of the device authorization endpoint.
func (l *Login) discoverEndpoints(ctx context.Context, issuer string) (string, error) {
	if err := requireTLS(issuer); err != nil {
		return "", err
	}
	provider, err := oidc.NewProvider(ctx, issuer)
	var more struct {
		Revocation string `json:"revocation_endpoint"`
	}
	if err == nil {
		err = provider.Claims(&more)
	}
	if err != nil {
		return "", fmt.Errorf("read the configuration of the issuer %s: %.300s: %w",
			issuer, err.Error(), client.ErrUnavailable)
	}
	at := provider.Endpoint()
	if at.DeviceAuthURL == "" {
		return "", fmt.Errorf("the issuer %s does not offer the device flow: enable it, or use an API key", issuer)
	}
	l.TokenURL, l.RevocationURL = at.TokenURL, more.Revocation
	return at.DeviceAuthURL, requireTLS(at.DeviceAuthURL, l.TokenURL, cmp.Or(l.RevocationURL, l.TokenURL))
}

func requireTLS(endpoints ...string) error {
	for _, endpoint := range endpoints {
		if u, err := url.Parse(endpoint); err != nil || (u.Scheme != "https" && !transport.IsLoopback(u.Hostname())) {
			return fmt.Errorf("the issuer's URL %.200q is not https, so tokens would be sent unencrypted", endpoint)
		}
	}
	return nil
}

func (l *Login) oauthConfig() *oauth2.Config {
	return &oauth2.Config{
		ClientID: l.ClientID, ClientSecret: l.ClientSecret,
		Endpoint: oauth2.Endpoint{TokenURL: l.TokenURL, AuthStyle: oauth2.AuthStyleInParams},
	}
}

func (l *Login) refresh(ctx context.Context) error {
	if l.RefreshToken == "" {
		return fmt.Errorf("the login has expired: run malachi login: %w", exit.ErrDenied)
	}
	ctx = oidc.ClientContext(ctx, newIssuerClient())
	token, err := l.oauthConfig().TokenSource(ctx, &oauth2.Token{RefreshToken: l.RefreshToken}).Token()
	if err != nil {
		return describeIssuerError("refresh the login", err, "run malachi login")
	}
	return l.accept(token)
}

// accept takes the access token if it is a JWT for the audience, and otherwise the ID token.
func (l *Login) accept(token *oauth2.Token) error {
	idToken, _ := token.Extra("id_token").(string)
	for _, candidate := range []string{token.AccessToken, idToken} {
		lifetime, ok := readLifetime(candidate, l.Audience)
		if !ok {
			continue
		}
		l.Token, l.RefreshToken, l.TokenKind = candidate, token.RefreshToken, accessTokenKind
		if candidate != token.AccessToken {
			l.TokenKind = idTokenKind
		}
		l.Expires = time.Now().Add(lifetime)
		l.RefreshAt = l.Expires
		if l.RefreshToken != "" {
			l.RefreshAt = l.Expires.Add(-min(refreshMargin, lifetime/2))
		}
		return nil
	}
	return fmt.Errorf("the issuer returned no JWT for the audience %q: add that audience to the client %s, "+
		"or correct the brokers' oidc_audience: %w", l.Audience, l.ClientID, exit.ErrDenied)
}

// DescribeToken says which of the issuer's tokens the login uses and why, or "" if that is unknown.
func (l *Login) DescribeToken() string {
	switch l.TokenKind {
	case accessTokenKind:
		return "the login uses the access token, so claims that are only in the ID token do not count"
	case idTokenKind:
		return fmt.Sprintf("the login uses the ID token, because the access token is not a JWT for the audience %q: "+
			"add the claims to the ID token, or that audience to the access token", l.Audience)
	}
	return ""
}

// readLifetime returns how long a new JWT is valid, if it is for the audience. The signature is for
// brokers to verify.
func readLifetime(jwt, audience string) (time.Duration, bool) {
	parts := strings.Split(jwt, ".")
	if len(parts) != 3 {
		return 0, false
	}
	var claims struct {
		Audience any     `json:"aud"`
		Issued   float64 `json:"iat"`
		Expires  float64 `json:"exp"`
	}
	payload, err := base64.RawURLEncoding.DecodeString(parts[1])
	if err != nil || json.Unmarshal(payload, &claims) != nil {
		return 0, false
	}
	list, _ := claims.Audience.([]any)
	// Counting from iat makes the result independent of this machine's clock.
	seconds := claims.Expires - cmp.Or(claims.Issued, float64(time.Now().Unix()))
	return time.Duration(seconds) * time.Second, slices.Contains(append(list, claims.Audience), any(audience))
}

// describeIssuerError separates a refusal from an outage. It omits the body of the response, which
// might hold a token.
func describeIssuerError(op string, err error, advice string) error {
	refusal, ok := errors.AsType[*oauth2.RetrieveError](err)
	switch {
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("%s: %w", op, exit.ErrInterrupted)
	case !ok && errors.As(err, new(*url.Error)):
		// A wrapped network error would be reported as one of the broker.
		return fmt.Errorf("%s: cannot reach the issuer: %s: %w", op, err.Error(), client.ErrUnavailable)
	case !ok:
		return fmt.Errorf("%s: %w: %s", op, err, advice)
	case refusal.Response.StatusCode >= 500, refusal.Response.StatusCode == http.StatusTooManyRequests:
		return fmt.Errorf("%s: the issuer responds %s: %w", op, refusal.Response.Status, client.ErrUnavailable)
	}
	why := cmp.Or(refusal.ErrorDescription, refusal.ErrorCode, refusal.Response.Status)
	return fmt.Errorf("%s: the issuer refused (%.200s): %s: %w", op, why, advice, exit.ErrDenied)
}

// Revoke asks the issuer to invalidate the refresh token, if it supports that.
func (l *Login) Revoke(ctx context.Context) error {
	if l.RevocationURL == "" || l.RefreshToken == "" {
		return nil
	}
	form := url.Values{"token": {l.RefreshToken}, "token_type_hint": {"refresh_token"}, "client_id": {l.ClientID}}
	if l.ClientSecret != "" {
		form.Set("client_secret", l.ClientSecret)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, l.RevocationURL, strings.NewReader(form.Encode()))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	res, err := newIssuerClient().Do(req)
	if err != nil {
		return err
	}
	if res.StatusCode != http.StatusOK {
		err = errors.New(res.Status)
	}
	return errors.Join(err, res.Body.Close())
}
