package session

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/pause"
)

func TestOnlyTheOwnClustersOpsPortGetsTheKey(t *testing.T) {
	s, err := new(Session).connect(client.Config{
		Servers: []string{"http://127.0.0.1:1"}, Cluster: "own", Credential: client.StaticCredential("key"),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Quit()
	for cluster, want := range map[string]string{"own": "Bearer key", "other": "", "": ""} {
		ops := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(codec.ClusterHeader, cluster)
			if got := r.Header.Get("Authorization"); got != "" && cluster != "own" {
				t.Errorf("cluster %q received %q", cluster, got)
			}
			_, _ = io.WriteString(w, r.Header.Get("Authorization"))
		}))
		page, err := s.GetOpsPage(t.Context(), ops.Listener.Addr().String(), "/metrics", 100)
		if string(page) != want || (err != nil) != (cluster == "other") {
			t.Errorf("cluster %q: got %q, %v", cluster, page, err)
		}
		ops.Close()
	}
}

func TestRunningCommandFollowsItsKeyFile(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(home, "key")
		first, second := access.NewKey([32]byte{1}), access.NewKey([32]byte{2})
		var credential func(context.Context) (string, error)
		for _, step := range [][2]string{{first, first}, {second[:20], first}, {second, second}} {
			err := os.WriteFile(path, []byte(step[0]), 0o600)
			if err == nil && credential == nil {
				credential, err = watchKeyFile("~/key")
			}
			if err != nil {
				t.Fatal(err)
			}
			_ = pause.For(t.Context(), 2*keyFileTTL)
			if got, err := credential(t.Context()); got != step[1] {
				t.Errorf("the file has %s: got %s, %v", step[0], got, err)
			}
		}
	})
}
