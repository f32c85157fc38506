package broker_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/core/access"
)

// These calls name their topics in a path, a header or a list, not in the field that most use.
func TestGrantsApplyWhereverTheTopicIsNamed(t *testing.T) {
	t.Parallel()
	cfg, keys, hashes := config(t.TempDir()), map[string]string{}, map[string]access.KeyHash{}
	for i, name := range []string{"admin", "writer", "reader"} {
		keys[name] = access.NewKey([32]byte{byte(i)})
		hash, err := access.HashKey(keys[name])
		if err != nil {
			t.Fatal(err)
		}
		hashes[name] = hash
	}
	cfg.AdminKeys = []access.KeyHash{hashes["admin"]}
	c, stop := serve(t, cfg)
	defer stop()
	user := func(name, action string) string {
		return fmt.Sprintf(
			`{"user":{"name":%q,"grants":{%q:["own"]},"keys":[{"hash":"%s"}]}}`,
			name,
			action,
			hashes[name],
		)
	}
	const (
		api    = "/malachi.v1."
		export = "/opentelemetry.proto.collector.logs.v1.LogsService/Export"
	)
	for _, call := range []struct {
		user, path, topicHeader, body string
		status                        int
	}{
		{"admin", api + "AdminService/CreateTopic", "", `{"name":"own"}`, 200},
		{"admin", api + "AdminService/CreateTopic", "", `{"name":"other"}`, 200},
		{"admin", api + "AccessService/PutUser", "", user("writer", "write"), 200},
		{"admin", api + "AccessService/PutUser", "", user("reader", "read"), 200},

		{"writer", "/v1/topics/own/records", "other", "{}", 200},
		{"writer", "/v1/topics/other/records", "own", "{}", 403},
		{"reader", "/v1/topics/own/records", "", "{}", 403},
		{"", "/v1/topics/own/records", "", "{}", 401},
		{"writer", "/v1/logs", "own", "{}", 200},
		{"writer", "/v1/logs", "other", "{}", 403},
		{"reader", "/v1/logs", "own", "{}", 403},
		{"writer", export, "own", "{}", 200},
		{"writer", export, "other", "{}", 403},
		{"reader", export, "own", "{}", 403},

		{"reader", api + "FetchService/ReadLast", "", `{"topic":"own"}`, 200},
		{"reader", api + "FetchService/ReadLast", "", `{"topic":"other"}`, 403},
		{"writer", api + "FetchService/ReadLast", "", `{"topic":"own"}`, 403},
		{"writer", api + "AdminService/GetTopicStats", "", `{"topics":["own"]}`, 200},
		{"writer", api + "AdminService/GetTopicStats", "", `{"topics":["own","other"]}`, 403},
		{"writer", api + "AdminService/GetTopicStats", "", `{}`, 400},
		{"reader", api + "GroupService/ListGroups", "", `{"topic":"own"}`, 403},
		{"admin", api + "GroupService/ListGroups", "", `{}`, 200},
	} {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, apiURL(t, c)+call.path,
			strings.NewReader(call.body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("Content-Type", "application/json")
		req.Header.Set("Malachi-Topic", call.topicHeader)
		if call.user != "" {
			req.Header.Set("Authorization", "Bearer "+keys[call.user])
		}
		if status, out := answer(t, req); status != call.status {
			t.Errorf("%+v: got %d %v, want status %d", call, status, out, call.status)
		}
	}
}
