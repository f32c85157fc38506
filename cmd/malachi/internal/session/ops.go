package session

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/codec"
)

// GetOpsPage reads a size-limited page from the operations port that a broker advertises. It sends
// the credential only if that port identifies the session's cluster. Versions that do not identify
// it need no credential.
func (s *Session) GetOpsPage(ctx context.Context, address, path string, maxBytes int64) ([]byte, error) {
	cfg := s.cfg
	if cfg.Credential != nil {
		anonymous := client.Config{TLS: cfg.TLS, HTTPClient: cfg.HTTPClient}
		_, header, err := getPage(ctx, anonymous, s.opsURL(address), "/livez", 0)
		if err != nil {
			return nil, err
		}
		switch got := header.Get(codec.ClusterHeader); {
		case got == "":
			cfg.Credential = nil
		case got != s.Cluster():
			return nil, fmt.Errorf("%s: %w", address, client.ErrWrongCluster)
		}
	}
	text, _, err := getPage(ctx, cfg, s.opsURL(address), path, maxBytes)
	return text, err
}

// GetOwnOpsPage is GetOpsPage for an address that the user named. It works while the API is down.
func (s *Session) GetOwnOpsPage(ctx context.Context, address, path string, maxBytes int64) ([]byte, error) {
	if s.Cluster() != "" {
		return s.GetOpsPage(ctx, address, path, maxBytes)
	}
	text, _, err := getPage(ctx, s.cfg, s.opsURL(address), path, maxBytes)
	return text, err
}

func (s *Session) opsURL(address string) string {
	scheme, _, _ := strings.Cut(s.cfg.Servers[0], "://")
	return scheme + "://" + address
}

// getPage makes one request with the TLS settings and credential of cfg. It follows no redirects.
func getPage(ctx context.Context, cfg client.Config, base, path string, maxBytes int64) ([]byte, http.Header, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, base+path, nil)
	if err != nil {
		return nil, nil, err
	}
	cfg.Servers = []string{base}
	if cfg.Credential != nil {
		if err := validateConfig(cfg); err != nil {
			return nil, nil, err
		}
		secret, err := cfg.Credential(ctx)
		if err != nil {
			return nil, nil, err
		}
		req.Header.Set("Authorization", "Bearer "+secret)
	}
	res, err := chooseTransport(cfg).RoundTrip(req)
	if err != nil {
		return nil, nil, err
	}
	text, err := io.ReadAll(io.LimitReader(res.Body, maxBytes))
	if res.StatusCode != http.StatusOK && res.StatusCode != http.StatusServiceUnavailable {
		// A 503 has the reason in its body.
		text, err = nil, fmt.Errorf("%s: %s", res.Status, bytes.TrimSpace(text[:min(len(text), 200)]))
	}
	return text, res.Header, errors.Join(err, res.Body.Close())
}
