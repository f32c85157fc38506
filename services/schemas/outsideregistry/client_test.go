package outsideregistry

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestCredentialsRotateInTheirFiles(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		user, password, _ := r.BasicAuth()
		fmt.Fprintf(w, "%q", user+":"+password)
	}))
	defer server.Close()
	dir := t.TempDir()
	cfg := Config{URL: server.URL, UserFile: filepath.Join(dir, "user"), PasswordFile: filepath.Join(dir, "password")}
	c := newClient(cfg, new(net.Dialer).DialContext)
	var sent string
	if err := c.get(t.Context(), "/", &sent); !errors.Is(err, storage.ErrUnavailable) || cfg.CheckFiles() == nil {
		t.Errorf("without the files: %v", err)
	}
	for user, password := range map[string]string{"ann": "one", "bob": "two", "token": "", "": "token"} {
		err := errors.Join(
			os.WriteFile(cfg.UserFile, []byte(user), 0o600),
			os.WriteFile(
				cfg.PasswordFile,
				[]byte(password+"\n"),
				0o600,
			),
			cfg.CheckFiles(),
			c.get(t.Context(), "/", &sent),
		)
		if err != nil || sent != user+":"+password {
			t.Errorf("%s: sent %q, %v", user, sent, err)
		}
	}
}
