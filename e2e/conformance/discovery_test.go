package conformance

import (
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/codec"
)

// onlyUsersDiscoverBrokers checks the broker's side of discovery, with a call that guests may make.
func onlyUsersDiscoverBrokers(t *testing.T, c *cluster) {
	for key, want := range map[string]string{c.key: c.urls[0], "": ""} {
		url := c.urls[0] + "/malachi.v1.AccessService/WhoAmI"
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader("{}"))
		check(t, err)
		req.Header.Set("Content-Type", "application/json")
		req.Header.Set(codec.DiscoverHeader, "1")
		if key != "" {
			req.Header.Set("Authorization", "Bearer "+key)
		}
		res, err := http.DefaultClient.Do(req)
		check(t, err)
		check(t, res.Body.Close())
		if got := res.Header.Get(codec.ServersHeader); res.StatusCode != http.StatusOK || got != want {
			t.Errorf("status %d and servers %q, want %q", res.StatusCode, got, want)
		}
	}
}
