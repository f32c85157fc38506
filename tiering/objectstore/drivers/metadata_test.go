package drivers_test

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore/drivers"
)

// Without credentials, neither driver sends a request in a test. The metadata service and the store
// are both a server on loopback.
func TestTestsDoNotContactMetadataService(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		t.Errorf("got %s %s", r.Method, r.URL)
		w.WriteHeader(http.StatusForbidden)
	}))
	defer server.Close()
	for _, v := range os.Environ() {
		key, _, _ := strings.Cut(v, "=")
		if (strings.HasPrefix(key, "AWS_") || strings.HasPrefix(key, "MINIO_")) && key != "AWS_EC2_METADATA_DISABLED" {
			t.Setenv(key, "")
		}
	}
	t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", server.URL)
	t.Setenv("AWS_CONFIG_FILE", filepath.Join(t.TempDir(), "none"))
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", filepath.Join(t.TempDir(), "none"))
	for _, url := range []string{
		"s3://bucket?path_style=true&endpoint=" + server.URL,
		"minio://" + server.Listener.Addr().String() + "/bucket?tls=false",
	} {
		b, err := drivers.NewOpener().Open(t.Context(), url)
		if err == nil {
			defer b.Close()
			_, err = b.Head(t.Context(), "o")
		}
		if err == nil || !strings.Contains(err.Error(), "credentials") {
			t.Errorf("%s: got %v, want the text %q", url, err, "credentials")
		}
	}
}
