package broker_test

import (
	"crypto/tls"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/broker"
)

const openWarning = "THE CLUSTER IS OPEN"

func TestCallerWithoutCredentialsGetsOnlyHealthFromAnyPort(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	files, pool := certificates(t)
	gossipKeys, key := keyFile(t, 7), access.NewKey([32]byte{1})
	hash, err := access.HashKey(key)
	if err != nil {
		t.Fatal(err)
	}
	said := &logs{}
	brokers, _ := startSecureCluster(t, files, []string{gossipKeys, gossipKeys, gossipKeys}, said, hash)
	if said.has(openWarning) {
		t.Error("an enforcing cluster is reported as open")
	}
	hc := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}, ForceAttemptHTTP2: true}}
	defer hc.CloseIdleConnections()
	api, _ := brokers[0].URLs()
	c, err := client.New(
		client.Config{Servers: []string{api}, HTTPClient: hc, Credential: client.StaticCredential(key)},
	)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	retryUntilOK(t, func() error {
		_, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "payroll", Nonce: "once"})
		return err
	})

	const query = "?encoding=json&message=%7B%7D"
	ports := brokers[0].SameAddresses(broker.Config{})
	open := map[string]string{
		ports.API: "/ /grpc.health.v1.Health/Check /malachi.v1.AccessService/WhoAmI",
		ports.Ops: "/ /livez /startupz /readyz", ports.RPC: "", ports.Raft: "", ports.Gossip: "",
	}
	for address, want := range open {
		var served []string
		for _, path := range []string{
			"/", "/livez", "/startupz", "/readyz", "/metrics", "/debug/pprof/", "/grpc.health.v1.Health/Check",
			"/malachi.v1.AccessService/WhoAmI", "/malachi.v1.AdminService/ListTopics",
			"/malachi.v1.AdminService/GetClusterStatus", "/malachi.internal.v1.AccessPeerService/GetAccessUsage",
		} {
			req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet,
				"https://127.0.0.1"+address[strings.LastIndex(address, ":"):]+path+query, strings.NewReader("{}"))
			if req.Header.Set("Content-Type", "application/json"); strings.Contains(path, ".v1.") {
				req.Method = http.MethodPost
			}
			res, err := hc.Do(req)
			if err != nil {
				continue
			}
			body, _ := io.ReadAll(res.Body)
			_ = res.Body.Close()
			if want == "" || strings.Contains(string(body), "payroll") {
				t.Errorf("%s responds to %s with %s: %s", address, path, res.Status, body)
			}
			if res.StatusCode == http.StatusOK || path == "/readyz" && res.StatusCode == http.StatusServiceUnavailable {
				served = append(served, path)
			}
		}
		if got := strings.Join(served, " "); got != want {
			t.Errorf("%s serves %q, want %q", address, got, want)
		}
	}
}
