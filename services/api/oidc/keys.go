package oidc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/go-jose/go-jose/v4"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/refresh"
	"github.com/malachilog/malachi/storage"
)

const (
	// refetchInterval bounds how long a key that the issuer has withdrawn is accepted.
	refetchInterval = 5 * time.Minute
	maxKeySetBytes  = 1 << 20
)

// keySet holds the signing keys of one issuer. The library's own key set is not used, because it
// never drops a withdrawn key on its own, and fetches again for every bad signature.
type keySet struct {
	issuer, file string
	log          *slog.Logger
	client       *http.Client
	refresh      *refresh.Shared

	keys     atomic.Pointer[[]jose.JSONWebKey] // nil until the first success
	failure  atomic.Pointer[string]            // of the last fetch, or nil
	tokenURL atomic.Value                      // string
}

func newKeySet(cfg issuerConfig, client *http.Client, log *slog.Logger) *keySet {
	s := &keySet{issuer: cfg.url, file: cfg.keysFile, log: log, client: client}
	s.refresh = refresh.New(refresh.Config{Interval: 2 * time.Second, Timeout: 5 * time.Second}, s.update)
	return s
}

// run keeps the keys current until ctx is done.
func (s *keySet) run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "oidc-key-refresh", s.refresh.Run)
	loops.Start(ctx, "oidc-key-refresh", s.refetchLoop)
	loops.Wait()
}

func (s *keySet) refetchLoop(ctx context.Context) {
	for {
		wait := refetchInterval
		if s.refresh.Wait(ctx) != nil { // logged by update
			wait /= 10
		}
		if pause.For(ctx, wait) != nil {
			return
		}
	}
}

// update replaces the keys, or keeps them if it fails.
func (s *keySet) update(ctx context.Context) error {
	keys, err := s.fetch(ctx)
	switch {
	case errors.Is(err, context.Canceled):
	case err != nil:
		if text := fmt.Sprintf("%.500s", err); s.failure.Swap(&text) == nil {
			s.log.WarnContext(ctx, "failed to fetch the OIDC issuer's signing keys; known keys and API keys still work",
				"issuer", s.issuer, "error", text)
		}
	default:
		s.keys.Store(&keys)
		if s.failure.Swap(nil) != nil {
			s.log.InfoContext(ctx, "fetched the OIDC issuer's signing keys", "issuer", s.issuer)
		}
	}
	return err
}

func (s *keySet) fetch(ctx context.Context) ([]jose.JSONWebKey, error) {
	if s.file != "" {
		return readKeys(s.file)
	}
	provider, err := oidc.NewProvider(oidc.ClientContext(ctx, s.client), s.issuer)
	if err != nil {
		return nil, err
	}
	s.tokenURL.Store(provider.Endpoint().TokenURL)
	var metadata struct {
		Keys string `json:"jwks_uri"`
	}
	if err := errors.Join(provider.Claims(&metadata), checkURL(metadata.Keys)); err != nil {
		return nil, fmt.Errorf("jwks_uri: %w", err)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, metadata.Keys, nil)
	if err != nil {
		return nil, err
	}
	res, err := s.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = res.Body.Close() }()
	keys := decodeKeys(res.Body)
	if res.StatusCode != http.StatusOK || len(keys) == 0 {
		return nil, fmt.Errorf("%s has no signing keys (%s)", metadata.Keys, res.Status)
	}
	return keys, nil
}

func readKeys(path string) ([]jose.JSONWebKey, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("read the OIDC keys file: %w", err)
	}
	defer func() { _ = f.Close() }() // it was only read
	keys := decodeKeys(f)
	if len(keys) == 0 {
		return nil, fmt.Errorf("the OIDC keys file %s has no public signing keys: "+
			"save the JSON Web Key Set of the issuer's jwks_uri in it: %w", path, storage.ErrInvalid)
	}
	return keys, nil
}

// decodeKeys returns the public signing keys of a JSON Web Key Set. Other keys must be ignored.
func decodeKeys(r io.Reader) (usable []jose.JSONWebKey) {
	var published struct{ Keys []json.RawMessage }
	if json.NewDecoder(io.LimitReader(r, maxKeySetBytes)).Decode(&published) != nil {
		return nil
	}
	for _, text := range published.Keys {
		var key jose.JSONWebKey
		if key.UnmarshalJSON(text) == nil && key.IsPublic() && key.Use != "enc" {
			usable = append(usable, key)
		}
	}
	return usable
}

func parse(token string) (*jose.JSONWebSignature, error) {
	return jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.RS256, jose.ES256})
}

// VerifySignature implements oidc.KeySet with the known keys.
func (s *keySet) VerifySignature(_ context.Context, token string) ([]byte, error) {
	signed, err := parse(token)
	if err != nil {
		return nil, err
	}
	if keys := s.keys.Load(); keys != nil {
		for _, key := range *keys {
			if id := signed.Signatures[0].Header.KeyID; id == "" || id == key.KeyID {
				if payload, err := signed.Verify(key); err == nil {
					return payload, nil
				}
			}
		}
	}
	return nil, errors.New("no key of the issuer has signed it")
}

// awaitKey refreshes the keys unless a known one has signed the token. Errors:
// storage.ErrUnavailable.
func (s *keySet) awaitKey(ctx context.Context, token string) error {
	if _, err := s.VerifySignature(ctx, token); err == nil || s.refresh.Wait(ctx) == nil {
		return nil
	}
	cause := "the issuer does not respond"
	if s.file != "" {
		cause = "the broker cannot read the issuer's keys file"
	}
	return fmt.Errorf("the OIDC token has an unknown signing key, and %s: retry, or use an API key: %w",
		cause, storage.ErrUnavailable)
}
