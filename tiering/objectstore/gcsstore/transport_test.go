package gcsstore_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/gcsstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// useMetadataServer makes a loopback server the only source of credentials.
func useMetadataServer(t *testing.T, handler http.HandlerFunc) {
	t.Setenv("GCE_METADATA_HOST", strings.TrimPrefix(serve(t, handler), "http://"))
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", "")
	t.Setenv("HOME", t.TempDir())
}

// openGuarded opens a bucket that accepts only one token.
func openGuarded(t *testing.T, token string) objectstore.Bucket {
	return openWith(t, gcsstore.Config{Bucket: "bkt", Endpoint: serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer "+token {
			refuse(401, "authError", "Invalid Credentials")(w, r)
			return
		}
		fmt.Fprint(w, `{"name":"o"}`)
	})})
}

func TestServiceAccountKey(t *testing.T) {
	new(objecttest.GCS).Environment(t)
	path := os.Getenv("GOOGLE_APPLICATION_CREDENTIALS")
	key, err := os.ReadFile(path)
	must(t, err)
	utf16 := "\xff\xfe" + strings.Join(strings.Split(string(key), ""), "\x00") + "\x00"
	for _, saved := range []string{string(key), "\ufeff" + string(key) + "\r\n", utf16} {
		must(t, os.WriteFile(path, []byte(saved), 0o600))
		_, err := openGuarded(t, objecttest.GCSToken).Head(t.Context(), "o")
		must(t, err)
	}
}

func TestWorkloadIdentityTokenIsCachedUntilRejected(t *testing.T) {
	var issued atomic.Int64
	useMetadataServer(t, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"access_token":"token-%d","expires_in":3600}`, issued.Add(1))
	})
	b := withRetries(openGuarded(t, "token-2"))
	for range 3 {
		_, err := b.Head(t.Context(), "o")
		must(t, err)
	}
}

func TestMissingCredentialsNameTheFix(t *testing.T) {
	useMetadataServer(t, http.NotFound)
	for _, file := range []string{"", `{"private_key":"secret"}`} {
		t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", file)
		for op, err := range callAll(t, openGuarded(t, "none")) {
			text := fmt.Sprint(err)
			if !errors.Is(err, objectstore.ErrDenied) ||
				!strings.Contains(text, "set GOOGLE_APPLICATION_CREDENTIALS") ||
				strings.Contains(text, "secret") ||
				strings.Contains(text, "\n") {
				t.Errorf("%s: got %v, want ErrDenied, with one line of advice and no secret", op, err)
			}
		}
	}
}

func TestKeyFileIsReadAgainAfterARefusal(t *testing.T) {
	new(objecttest.GCS).Environment(t)
	path := os.Getenv("GOOGLE_APPLICATION_CREDENTIALS")
	key, err := os.ReadFile(path)
	must(t, err)
	revoked := serve(t, refuse(400, "invalid_grant", "the key is revoked"))
	old := regexp.MustCompile(`http://[^"]+`).ReplaceAll(key, []byte(revoked))
	must(t, os.WriteFile(path, old, 0o600))
	b := openGuarded(t, objecttest.GCSToken)
	if _, err := b.Head(t.Context(), "o"); !errors.Is(err, objectstore.ErrDenied) {
		t.Errorf("with the revoked key: %v", err)
	}
	must(t, os.WriteFile(path, key, 0o600))
	_, err = b.Head(t.Context(), "o")
	must(t, err)
}
