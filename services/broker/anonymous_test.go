package broker_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

const openWarning = "THE CLUSTER IS OPEN"

func TestCallerWithoutCredentialsGetsOnlyHealthFromAnyPort(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	gossipKeys := keyFile(t, 7)
	cluster := startSecureCluster(t, []string{gossipKeys, gossipKeys, gossipKeys}, access.NewKey([32]byte{1}))
	if logged(cluster, openWarning) {
		t.Error("an enforcing cluster is reported as open")
	}
	testcluster.Call(t, cluster.Client().Admin().CreateTopic, &v1.CreateTopicRequest{Name: "payroll", Nonce: "once"})
	transport := cluster.ClientConfig.HTTPClient.Transport.(*http.Transport).Clone()
	transport.ForceAttemptHTTP2 = true
	hc := &http.Client{Transport: transport}
	defer hc.CloseIdleConnections()

	const query = "?encoding=json&message=%7B%7D"
	ports := cluster.Brokers[0].Config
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
			req.Header.Set("Content-Type", "application/json")
			if strings.Contains(path, ".v1.") {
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
			if res.StatusCode == http.StatusOK ||
				(path == "/readyz" && res.StatusCode == http.StatusServiceUnavailable) {
				served = append(served, path)
			}
		}
		if got := strings.Join(served, " "); got != want {
			t.Errorf("%s serves %q, want %q", address, got, want)
		}
	}
}
