package oidc

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"reflect"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

// Config holds a broker's oidc_ settings. OIDC is off without an Issuer.
type Config struct {
	// Issuer is the main issuer: people sign in there, and conditions without an issuer mean it.
	Issuer string
	// Audience is what tokens must have been issued for. Default: ClientID.
	Audience string
	// ExtraAudiences are accepted in place of Audience.
	ExtraAudiences []string
	// AllowNoAudience accepts tokens without aud, unless they name a client that is no audience.
	AllowNoAudience bool
	// KeysFile is a JSON Web Key Set that replaces the issuer's discovery.
	KeysFile string
	// ExtraIssuers are URLs with the query options audience, allow_no_audience and keys_file.
	ExtraIssuers []string

	// ClientID and Scopes are what the CLI and browsers sign in with. The default scopes are
	// openid, profile, email and offline_access.
	ClientID string
	Scopes   []string
	// PublicClientSecret is given to every caller, with or without a credential.
	PublicClientSecret string
	// Prompt is the prompt parameter of a browser's authorization request. Default: none is sent.
	Prompt string
}

// issuerConfig says which tokens of one issuer are accepted.
type issuerConfig struct {
	url             string
	audiences       []string
	allowNoAudience bool
	keysFile        string
	extra           bool
}

// Validate does no I/O. Errors: storage.ErrInvalid.
func (c Config) Validate() error {
	_, err := c.issuers()
	return err
}

// Check reads the key files of a valid Config.
func (c Config) Check() (err error) {
	issuers, _ := c.issuers()
	for _, is := range issuers {
		if is.keysFile != "" {
			_, unread := readKeys(is.keysFile)
			err = errors.Join(err, unread)
		}
	}
	return err
}

// issuers returns the main issuer, followed by the others.
func (c Config) issuers() ([]issuerConfig, error) {
	switch {
	case reflect.ValueOf(c).IsZero():
		return nil, nil
	case c.Issuer == "":
		return nil, fmt.Errorf("the other oidc_ settings require oidc_issuer: %w", storage.ErrInvalid)
	case c.Audience+c.ClientID == "":
		return nil, fmt.Errorf("oidc_issuer requires oidc_audience or oidc_client_id, so that tokens for other "+
			"applications are refused: %w", storage.ErrInvalid)
	case c.ClientID == "" && c.PublicClientSecret+c.Prompt != "":
		return nil, fmt.Errorf("oidc_public_client_secret and oidc_prompt require oidc_client_id: %w",
			storage.ErrInvalid)
	}
	if err := checkURL(c.Issuer); err != nil {
		return nil, fmt.Errorf("oidc_issuer: %w: %w", err, storage.ErrInvalid)
	}
	all := []issuerConfig{{
		url: c.Issuer, audiences: append([]string{cmp.Or(c.Audience, c.ClientID)}, c.ExtraAudiences...),
		allowNoAudience: c.AllowNoAudience, keysFile: c.KeysFile,
	}}
	for i, text := range c.ExtraIssuers {
		is, err := parseExtraIssuer(text)
		if err == nil && slices.ContainsFunc(all, func(other issuerConfig) bool { return other.url == is.url }) {
			err = errors.New("the issuer is configured twice: list it once, with all its audiences")
		}
		if err != nil {
			return nil, fmt.Errorf("oidc_extra_issuers, entry %d: %w: %w", i+1, err, storage.ErrInvalid)
		}
		all = append(all, is)
	}
	return all, nil
}

// parseExtraIssuer reads URL?OPTIONS. The URL of an issuer never has a query of its own.
func parseExtraIssuer(text string) (issuerConfig, error) {
	address, query, _ := strings.Cut(text, "?")
	is := issuerConfig{url: address, extra: true}
	options, err := url.ParseQuery(query)
	if err := cmp.Or(checkURL(address), err); err != nil {
		return is, err
	}
	for _, name := range slices.Sorted(maps.Keys(options)) {
		switch values := options[name]; {
		case slices.Contains(values, ""):
			return is, fmt.Errorf("option %q has no value", name)
		case name == "audience":
			is.audiences = values
		case name == "keys_file" && len(values) == 1:
			is.keysFile = values[0]
		case name == "allow_no_audience" && len(values) == 1 && (values[0] == "true" || values[0] == "false"):
			is.allowNoAudience = values[0] == "true"
		default:
			return is, fmt.Errorf("option %q: want audience=NAME, one keys_file=PATH, or allow_no_audience=true", name)
		}
	}
	if len(is.audiences) == 0 {
		return is, errors.New("append ?audience=NAME, so that tokens for other applications are refused")
	}
	return is, nil
}

// SignInSettings returns what clients need to sign in, or nil if OIDC is off.
func (c Config) SignInSettings() *v1.OidcSettings {
	if c.Issuer == "" {
		return nil
	}
	if len(c.Scopes) == 0 {
		c.Scopes = []string{"openid", "profile", "email", "offline_access"}
	}
	return &v1.OidcSettings{
		Issuer: c.Issuer, Audience: cmp.Or(c.Audience, c.ClientID), ClientId: c.ClientID, Scopes: c.Scopes,
		ClientSecret: c.PublicClientSecret, Prompt: c.Prompt,
	}
}

// checkURL requires HTTPS, or loopback: whoever can alter the issuer's responses can become any
// user.
func checkURL(text string) error {
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || u.User != nil ||
		(u.Scheme != "https" && (u.Scheme != "http" || !transport.IsLoopback(u.Hostname()))) {
		return errors.New("want an https:// URL without a password, or http:// on loopback")
	}
	return nil
}
