package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/url"
	"os"
	"strings"
)

const (
	keyPrefix   = "mlk_"
	tokenPrefix = "mlt_"
	// maxCredentialBytes leaves room for an OIDC token with many claims.
	maxCredentialBytes = 64 << 10
)

// StaticCredential returns a Config.Credential that always sends the same API key or token. With
// an empty string, the client sends none.
func StaticCredential(key string) func(context.Context) (string, error) {
	return func(context.Context) (string, error) { return key, nil }
}

// ReadKeyFile returns the API key or token in a file, without a byte order mark or surrounding
// white space. The file may be UTF-8 or UTF-16. Errors never quote a key.
func ReadKeyFile(path string) (string, error) {
	text, err := readPrefix(path, maxCredentialBytes+1)
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		if resemblesCredential(path) {
			return "", fmt.Errorf("key file: want the path of a file, not the key or token itself: %w", ErrInvalid)
		}
		return "", fmt.Errorf("key file %s: %w", path, failed.Err)
	}
	if err != nil {
		return "", fmt.Errorf("key file %s: %w", path, err)
	}
	for _, mark := range []string{"\xef\xbb\xbf", "\xff\xfe", "\xfe\xff"} {
		text = bytes.TrimPrefix(text, []byte(mark))
	}
	// A credential is ASCII, so UTF-16 only adds zero bytes.
	key, err := cleanCredential(strings.ReplaceAll(string(text), "\x00", ""))
	if err == nil && key == "" {
		err = fmt.Errorf("the file is empty: create a key with malachi key create: %w", ErrInvalid)
	}
	if err != nil {
		return "", fmt.Errorf("key file %s: %w", path, err)
	}
	return key, nil
}

func readPrefix(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	text, err := io.ReadAll(io.LimitReader(f, limit))
	return text, errors.Join(err, f.Close())
}

// resemblesCredential reports whether s may hold a key, a token or a JWT.
func resemblesCredential(s string) bool {
	return len(s) > 32 &&
		(strings.Contains(s, keyPrefix) || strings.Contains(s, tokenPrefix) || strings.Contains(s, ".eyJ"))
}

// cleanCredential trims s and checks that it can be sent in a header.
func cleanCredential(s string) (string, error) {
	s = strings.TrimSpace(s)
	switch {
	case strings.HasPrefix(strings.ToLower(s), "sha256:"):
		return "", fmt.Errorf("this is the hash of a key: use the key itself, which starts with %s: %w",
			keyPrefix, ErrInvalid)
	case len(s) > maxCredentialBytes || strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' }):
		return "", fmt.Errorf("want one API key (%s...) or token and no other text: %w", keyPrefix, ErrInvalid)
	}
	return s, nil
}

// mayCarryCredential reports whether a credential may be sent to a base URL.
func (c Config) mayCarryCredential(base string) bool {
	u, err := url.Parse(base)
	if err != nil {
		return false
	}
	return c.AllowPlaintext || u.Scheme == "https" || strings.EqualFold(u.Hostname(), "localhost") ||
		net.ParseIP(u.Hostname()).IsLoopback()
}
