package rpc

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// plans counts the calls that reach it.
type plans struct {
	malachiv1connect.UnimplementedAdminServiceHandler
	calls *int
}

func (p plans) PlanRestore(context.Context, *v1.PlanRestoreRequest) (*v1.PlanRestoreResponse, error) {
	*p.calls++
	return &v1.PlanRestoreResponse{}, nil
}

func (p plans) ListTopics(context.Context, *v1.ListTopicsRequest) (*v1.ListTopicsResponse, error) {
	*p.calls++
	return &v1.ListTopicsResponse{}, nil
}

// Programs and loopback origins are still allowed.
func TestCrossSiteRequestsAreRejected(t *testing.T) {
	calls := 0
	server := httptest.NewServer(Handler(Services{
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Fetch:   malachiv1connect.UnimplementedFetchServiceHandler{}, Admin: plans{calls: &calls},
	}, Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()}))
	defer server.Close()
	const other, own = "https://other.example", "http://localhost:3000"
	for _, c := range []struct {
		method, call, site, origin string
		reaches                    bool
	}{
		{"POST", "PlanRestore", "", "", true},
		{"GET", "ListTopics", "", "", true},
		{"GET", "PlanRestore", "", "", false}, // it calls others
		{"GET", "ListTopics", "cross-site", "", false},
		{"GET", "ListTopics", "same-site", "", false},
		{"GET", "ListTopics", "", other, false},
		{"GET", "ListTopics", "cross-site", own, true},
		{"GET", "ListTopics", "none", "", true},
		{"POST", "PlanRestore", "cross-site", other, false},
		{"POST", "PlanRestore", "same-site", own, true},
		{"POST", "PlanRestore", "same-origin", other, true}, // behind a proxy that serves the page, too
	} {
		url, before := server.URL+"/malachi.v1.AdminService/"+c.call, calls
		if c.method == "GET" {
			url += "?encoding=json&message=%7B%7D"
		}
		r, err := http.NewRequestWithContext(t.Context(), c.method, url, strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		if c.method == "GET" {
			r.Body, r.ContentLength = nil, 0
		} else {
			r.Header.Set("Content-Type", "application/json")
		}
		for k, v := range map[string]string{"Sec-Fetch-Site": c.site, "Origin": c.origin} {
			if v != "" {
				r.Header.Set(k, v)
			}
		}
		res, err := server.Client().Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = res.Body.Close()
		if (calls > before) != c.reaches || c.reaches != (res.StatusCode == http.StatusOK) {
			t.Errorf("%+v: %s, reached: %v", c, res.Status, calls > before)
		}
	}
}

func TestPeerPortRejectsBrowsers(t *testing.T) {
	web := httptest.NewServer(PeerHandler(slog.New(slog.DiscardHandler), 1, func(s *connect.Server) {
		intrav1connect.RegisterReplicaServiceHandler(s, talker{log: slog.New(slog.DiscardHandler)})
	}))
	defer web.Close()
	for origin, want := range map[string]int{"": http.StatusOK, web.URL: http.StatusForbidden} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
			web.URL+intrav1connect.ReplicaServiceTailProcedure, http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set("Content-Type", "application/proto")
		if origin != "" {
			r.Header.Set("Origin", origin)
		}
		res, err := web.Client().Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = res.Body.Close()
		if res.StatusCode != want {
			t.Errorf("called by a page of %q: %s", origin, res.Status)
		}
	}
}

func TestUnconfiguredListenerRefusesOnlyReboundPages(t *testing.T) {
	const name, chrome = "rebound.example:4040", "Mozilla/5.0 Chrome"
	type headers = map[string]string
	for who, c := range map[string]struct {
		method, host string
		headers      headers
		isRefused    bool
	}{
		"page's POST":          {"POST", name, headers{"Origin": "http://" + name}, true},
		"page without referer": {"POST", name, headers{"Origin": "null"}, true},
		"page's GET":           {"GET", name, headers{"User-Agent": chrome}, true},
		"page in disguise":     {"GET", name, headers{"User-Agent": "curl", "Accept-Language": ""}, true},
		"port forwarding":      {"GET", "localhost:8080", headers{"User-Agent": chrome}, false},
		"address":              {"GET", "192.0.2.1:4040", headers{"User-Agent": chrome}, false},
		"advertised name":      {"GET", "broker1:4040", headers{"User-Agent": chrome}, false},
		"proxy with TLS":       {"GET", name, headers{"User-Agent": chrome, "Sec-Fetch-Mode": "navigate"}, false},
		"another origin":       {"POST", name, headers{"Origin": "http://localhost:3000"}, false},
		"Prometheus":           {"GET", name, headers{"User-Agent": "Prometheus/3"}, false},
		"Node.js":              {"GET", name, headers{"Accept-Language": "*", "Sec-Fetch-Mode": "cors"}, false},
		"PowerShell":           {"POST", name, headers{"User-Agent": "Mozilla/5.0 PowerShell"}, false},
	} {
		for _, isExposed := range []bool{true, false} {
			req, res := httptest.NewRequest(c.method, "http://"+c.host, nil), httptest.NewRecorder()
			for key, value := range c.headers {
				req.Header.Set(key, value)
			}
			hosts := HostsOf("0.0.0.0:4040", "broker1", nil, func() bool { return isExposed })
			hosts.Restrict(http.NotFoundHandler()).ServeHTTP(res, req)
			if got, want := res.Code == http.StatusForbidden, c.isRefused && isExposed; got != want {
				t.Errorf("%s, exposed %t: got refused = %t, want %t", who, isExposed, got, want)
			}
		}
	}
}
