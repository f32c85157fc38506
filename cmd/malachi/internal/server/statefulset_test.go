package server

import (
	"encoding/pem"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestReplicaCountComesFromTheScaleOfTheStatefulSet(t *testing.T) {
	for name, c := range map[string]struct {
		status           int
		body             string
		replicas         int
		fails, isRetried bool
	}{
		"five":       {status: http.StatusOK, body: `{"spec":{"replicas":5},"status":{"replicas":6}}`, replicas: 5},
		"zero":       {status: http.StatusOK, body: `{"spec":{},"status":{"replicas":6}}`},
		"from one":   {status: http.StatusOK, body: `{"spec":{"replicas":5,"ordinals":{"start":1}}}`, fails: true},
		"deleted":    {status: http.StatusNotFound},
		"forbidden":  {status: http.StatusForbidden, fails: true},
		"overloaded": {status: http.StatusTooManyRequests, fails: true, isRetried: true},
		"cut off":    {status: http.StatusOK, body: `{"spec":{"repl`, fails: true, isRetried: true},
	} {
		api := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			const path = "/apis/apps/v1/namespaces/prod/statefulsets/logs"
			if key := r.Header.Get("Authorization"); r.URL.Path != path || key != "Bearer dummy" {
				t.Errorf("%s: got a request for %s with %q, want %s with the token", name, r.URL.Path, key, path)
			}
			w.WriteHeader(c.status)
			io.WriteString(w, c.body)
		}))
		set := statefulSet{name: "logs", address: api.Listener.Addr().String(), accountDir: t.TempDir()}
		for file, content := range map[string][]byte{
			"namespace": []byte("prod"), "token": []byte("dummy\n"),
			"ca.crt": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw}),
		} {
			if err := os.WriteFile(filepath.Join(set.accountDir, file), content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		got, err := set.readReplicas(t.Context())
		api.Close()
		if got != c.replicas || (err != nil) != c.fails || errors.Is(err, storage.ErrUnavailable) != c.isRetried {
			t.Errorf("%s: got %d and %v, want %+v", name, got, err, c)
		}
	}
}
