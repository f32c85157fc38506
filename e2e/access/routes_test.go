package access

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	colpb "go.opentelemetry.io/proto/otlp/collector/logs/v1"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/services/schemas/rest"
	"github.com/malachilog/malachi/services/telemetry/ops"
)

func TestEveryRouteHasARule(t *testing.T) {
	inv.Covers(t, "INV-O4")
	services := fetch.MountRoutes(
		rpc.Services{Produce: api.UnimplementedProduceServiceHandler{}, Routes: rest.Routes(rest.Deps{})}, nil)
	guarded := rpc.Patterns(ingest.Mount(services, nil, nil))
	operations := ops.New(ops.Config{}, ops.Deps{})
	guarded = slices.AppendSeq(guarded, maps.Keys(operations.Guarded()))
	for _, route := range guarded {
		// A service's prefix answers only for methods that do not exist.
		isPrefix := strings.HasSuffix(route, "/") && slices.ContainsFunc(guarded, func(other string) bool {
			return other != route && strings.HasPrefix(other, route)
		})
		if gate.HasRule(route) == slices.Contains(gate.Unguarded, route) && !isPrefix {
			t.Errorf("%s needs exactly one entry in services/api/gate/rules.go", route)
		}
	}
	for route := range operations.Probes() {
		if !slices.Contains(gate.Unguarded, route) {
			t.Errorf("%s is not guarded", route)
		}
	}
	if len(guarded) <= len(publicMethods()) {
		t.Errorf("only %d routes", len(guarded))
	}
}

var exportSpec = connect.Spec{
	StreamType: connect.StreamTypeUnary, Procedure: "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
}

func TestHTTPRoutesNeedTheirGrants(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	apiURL, opsURL := c.Brokers[0].URL(), c.Brokers[0].OpsURL()
	post := func(path, key string) int {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, apiURL+path, strings.NewReader("{}"))
		check(t, err)
		req.Header = http.Header{"Content-Type": {"application/json"}, rpc.TopicHeader: {"shop.a"}}
		res, err := bearer{c.http, key}.RoundTrip(req)
		check(t, err)
		check(t, res.Body.Close())
		return res.StatusCode
	}
	get := func(path, key string) int {
		status, _ := c.get(opsURL+path, key)
		return status
	}
	export := func(_, key string) int {
		ctx, info := connect.NewClientContext(context.WithoutCancel(t.Context()))
		info.RequestHeader().Set(rpc.TopicHeader, "shop.a")
		denial := c.denialOf(func() error {
			return c.as(key, 0, connecthttp.WithGRPC()).
				CallUnary(ctx, exportSpec, &colpb.ExportLogsServiceRequest{}, &colpb.ExportLogsServiceResponse{})
		})
		return map[connect.Code]int{0: 200, connect.CodeUnauthenticated: 401, connect.CodePermissionDenied: 403}[denial]
	}
	keys := map[string]string{"anonymous": ""}
	for _, name := range []string{"write", "manage", "other-tenant", "view", "admin"} {
		keys[name] = c.addUser(&v1.User{Name: name, Grants: principals[name]})
	}
	if err := c.as(keys["write"], 0).CallUnary(t.Context(), exportSpec, &colpb.ExportLogsServiceRequest{},
		&colpb.ExportLogsServiceResponse{}); !strings.Contains(fmt.Sprint(err), rpc.TopicHeader) {
		t.Errorf("the error does not name the missing header: %v", err)
	}
	for _, route := range []struct {
		call      func(path, key string) int
		path, who string
	}{
		{post, "/v1/topics/shop.a/records", "write"}, {post, "/v1/logs", "write"}, {export, "OTLP over gRPC", "write"},
		{get, "/metrics", "view"}, {get, "/debug/pprof/", "admin"},
	} {
		for name, key := range keys {
			want := map[bool]int{true: http.StatusUnauthorized, false: http.StatusForbidden}[key == ""]
			if name == route.who || name == "admin" {
				want = http.StatusOK
			}
			got := http.StatusServiceUnavailable
			for got == http.StatusServiceUnavailable && t.Context().Err() == nil {
				got = route.call(route.path, key)
			}
			if got != want {
				t.Errorf("%s by %s: status %d, want %d", route.path, name, got, want)
			}
		}
	}
}

// A sender such as `tail -f | curl -T -` can keep a request open for any time.
func TestUploadThatOutlastsItsKeyStoresNothing(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	for path, text := range map[string]string{
		"/v1/topics/shop.a/records": "{}", "/v1/logs": `{"resourceLogs":[{"scopeLogs":[{"logRecords":[{}]}]}]}`,
	} {
		key := c.addUser(&v1.User{Name: "u", Grants: principals["write"]})
		// The broker asks for the body only after it has accepted the headers.
		ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{Got100Continue: func() {
			for revoked := false; !revoked && t.Context().Err() == nil; {
				_, err := c.as(c.adminKey, 0).PutUser(t.Context(), &v1.PutUserRequest{User: &v1.User{Name: "u"}})
				revoked = err == nil
			}
		}})
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.Brokers[0].URL()+path,
			strings.NewReader(text))
		check(t, err)
		req.Header = http.Header{
			"Content-Type": {"application/json"}, rpc.TopicHeader: {"shop.a"}, "Expect": {"100-continue"},
		}
		res, err := bearer{
			&http.Transport{ExpectContinueTimeout: time.Hour, DisableKeepAlives: true},
			key,
		}.RoundTrip(
			req,
		)
		check(t, err)
		check(t, res.Body.Close())
		// 503 is the refusal of a broker that is too slow to confirm a denial.
		if res.StatusCode != http.StatusUnauthorized && res.StatusCode != http.StatusServiceUnavailable {
			t.Errorf("%s: status %d", path, res.StatusCode)
		}
	}
}
