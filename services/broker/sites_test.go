package broker_test

import (
	"net/http"
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

// This prevents DNS rebinding. With allowed_hosts, it applies to every listener.
func TestUnknownHostHeaderIsRejectedOnLoopback(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		listen, host string
		good         bool
	}{
		{"127.0.0.1:0", "", true},
		{"127.0.0.1:0", "localhost:4040", true},
		{"127.0.0.1:0", "[::1]:4040", true},
		{"127.0.0.1:0", "logs.localhost", true},
		{"127.0.0.1:0", "Logs.example.net", true},
		{"127.0.0.1:0", "127.0.0.1.evil.example", false},
		{"127.0.0.1:0", "evil.example:4040", false},
		{"0.0.0.0:0", "any.example", false},
		{"0.0.0.0:0", "192.0.2.1:4040", true},
	} {
		cfg := config(t.TempDir())
		cfg.API, cfg.Ops, cfg.Insecure, cfg.AllowedHosts = c.listen, c.listen, true, []string{"logs.example.net"}
		if c.listen != cfg.RPC {
			cfg.Advertise = "127.0.0.1"
		}
		client, stop := serve(t, cfg)
		if _, err := client.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "t"}); err != nil {
			t.Fatal(err)
		}
		status, err := client.Admin().GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{})
		if err != nil {
			t.Fatal(err)
		}
		for port, path := range map[string]string{"api": "/malachi.v1.AdminService/DeleteTopic", "ops": "/livez"} {
			method := map[string]string{"api": http.MethodPost, "ops": http.MethodGet}[port]
			req, err := http.NewRequestWithContext(t.Context(), method,
				"http://"+status.GetBrokers()[0].GetAddresses()[port]+path, strings.NewReader(`{"name":"t"}`))
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Content-Type", "application/json")
			req.Host = c.host
			res, err := http.DefaultClient.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			if err := res.Body.Close(); err != nil {
				t.Error(err)
			}
			if want := map[bool]int{true: http.StatusOK, false: http.StatusForbidden}[c.good]; res.StatusCode != want {
				t.Errorf("%s on %s, called as %q: %s", port, c.listen, c.host, res.Status)
			}
		}
		stop()
	}
}

func TestOpenListenerRefusesABrowserThatUsesAnUnknownName(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.API, cfg.Advertise, cfg.Insecure = "0.0.0.0:0", "127.0.0.1", true
	client, stop := serve(t, cfg)
	defer stop()
	for origin, want := range map[string]int{"": http.StatusOK, "http://any.example": http.StatusForbidden} {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
			apiURL(t, client)+"/malachi.v1.AdminService/ListTopics", strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		req.Host, req.Header = "any.example", http.Header{"Content-Type": {"application/json"}, "Origin": {origin}}
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
		if res.StatusCode != want {
			t.Errorf("origin %q: got %s, want %d", origin, res.Status, want)
		}
	}
}

// Clients would otherwise take the 404 for a proxy's, and retry.
func TestEveryResponseNamesTheClusterOnce(t *testing.T) {
	t.Parallel()
	client, stop := serve(t, config(t.TempDir()))
	defer stop()
	for call, want := range map[string]int{
		"AdminService/ListTopics": http.StatusOK, "LaterService/Call": http.StatusNotFound,
	} {
		url := apiURL(t, client) + "/malachi.v1." + call
		res, err := http.Post(url, "application/json", strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
		if res.StatusCode != want || len(res.Header.Values("Malachi-Cluster")) != 1 {
			t.Errorf("%s: got %s with %v, want %d with one Malachi-Cluster", call, res.Status, res.Header, want)
		}
	}
}

func TestOnlyAllowedOriginsPassCORS(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.AllowedOrigins = []string{"https://App.example.net:443/"}
	client, stop := serve(t, cfg)
	defer stop()
	for origin, good := range map[string]bool{
		"https://app.example.net": true, "http://app.example.net": false, "https://example.net": false, "null": false,
	} {
		ask := func(method string, header map[string]string) *http.Response {
			req, err := http.NewRequestWithContext(t.Context(), method,
				apiURL(t, client)+"/malachi.v1.AdminService/ListTopics", strings.NewReader("{}"))
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Origin", origin)
			req.Header.Set("Sec-Fetch-Site", "cross-site")
			for k, v := range header {
				req.Header.Set(k, v)
			}
			res, err := http.DefaultClient.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			if err := res.Body.Close(); err != nil {
				t.Error(err)
			}
			return res
		}
		for _, headers := range []string{
			"connect-protocol-version,connect-timeout-ms,content-type",
			"content-type,grpc-timeout,x-grpc-web,x-user-agent", "x-request-id",
		} {
			leave := ask(http.MethodOptions, map[string]string{
				"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": headers,
			})
			if got := leave.Header.Get("Access-Control-Allow-Origin"); (got == origin) != good ||
				(good && leave.Header.Get("Access-Control-Allow-Headers") == "") {
				t.Errorf("a page of %s that would send %s: %v", origin, headers, leave.Header)
			}
		}
		if res := ask(http.MethodPost,
			map[string]string{"Content-Type": "application/json"}); (res.StatusCode == http.StatusOK) != good {
			t.Errorf("a call of a page of %s: %s", origin, res.Status)
		}
	}
	for _, bad := range []string{
		"*", "app.example.net", "https://*.example.net", "https://a.example/path", "ftp://a.example",
	} {
		c := broker.Config{Data: "x", AllowedOrigins: []string{bad}}
		if err := c.Validate(); err == nil || !strings.Contains(err.Error(), "allowed_origins") {
			t.Errorf("%s in the list: %v", bad, err)
		}
	}
}
