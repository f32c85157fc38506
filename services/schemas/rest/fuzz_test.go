package rest

import (
	"bufio"
	"bytes"
	"encoding/json/v2"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/schemas"
)

// scripts have one request per line: the method, the target and the body.
var scripts = [][]string{
	{
		"POST /subjects/s/versions " + intSchema, "POST /registry/subjects/s/versions/ " + longSchema,
		"POST /compatibility/subjects/s/versions/1?verbose=true " + stringSchema,
		"DELETE /subjects/s/versions/latest", "POST /subjects/s?deleted=true " + longSchema,
		"DELETE /subjects/s/versions/2?permanent=true", "POST /subjects/a%2Fb/versions " + longSchema,
		"GET /schemas?subjectPrefix=:*:&latestOnly=true&offset=1&limit=1", "GET /subjects?deletedOnly=true",
	},
	{
		`PUT /mode?force=true {"mode":"IMPORT"}`, "POST /subjects/s/versions " + draft(`"int"`, `"id":7,"version":2`),
		"GET /schemas/ids/7/versions?deleted=true", "DELETE /subjects/s", "DELETE /subjects/s?permanent=true",
		"POST /subjects/s/versions " + draft(`"long"`, `"id":7`),
		"POST /subjects/s/versions " + draft(`"int"`, `"id":8,"version":2147483647`),
		"DELETE /mode", "POST /subjects/s/versions " + longSchema, "GET /mode/s?defaultToGlobal=true",
	},
	{
		"POST /subjects/m/versions " + draft(`message M {}`, `"schemaType":"PROTOBUF"`),
		"POST /subjects/s/versions " + draft(`import "m"; message S { optional M m = 1; }`,
			`"schemaType":"PROTOBUF","references":[{"name":"m","subject":"m","version":-1}]`),
		"GET /subjects/s/versions/1/schema?format=serialized", "GET /subjects/m/versions/1/referencedby",
		"DELETE /subjects/s", "DELETE /subjects/m", "DELETE /subjects/m?permanent=true",
		"GET /subjects/s/versions/1?deleted=true&format=serialized",
	},
	{
		`PUT /config/s {"compatibility":"FULL_TRANSITIVE","normalize":true}`,
		"POST /subjects/s/versions " + draft(`{"type":"object"}`, `"schemaType":"JSON"`),
		"POST /subjects/s/versions " + draft(`{"maxItems":1}`, `"schemaType":"JSON","metadata":{}`),
		"POST /compatibility/subjects/s/versions?verbose=true " + intSchema,
		"GET /config/s", "DELETE /config/s", `PUT /mode/s {"mode":"READONLY"}`, "DELETE /subjects/s",
	},
	{
		"GET /schemas/guids/00000000-0000-0000-0000-000000000000/ids", "GET /schemas/ids/%ff", "HEAD /contexts",
		"GET /subjects/%ff/versions", "GET /subjects?limit=%ff", "PUT /config {\"\xff\":1}",
		"PATCH /config", "GET /registry/exporters", "GET /subjects//versions",
	},
}

// INV-Y1
func FuzzRequests(f *testing.F) {
	for _, script := range scripts {
		f.Add(strings.Join(script, "\n"), false)
		f.Add(strings.Join(script, "\n"), true)
	}
	var log bytes.Buffer
	api, routes := new(fixture), http.NewServeMux()
	api.mount(nil, &log)
	for _, route := range Routes(Deps{}) {
		routes.Handle(route.Pattern, http.NotFoundHandler())
	}
	f.Fuzz(func(t *testing.T, script string, repeats bool) {
		api.t, api.current, api.cached, api.repeats = t, registry.NewTable(), registry.NewTable(), repeats
		log.Reset()
		seen := map[schema.ID]sighting{}
		for line := range strings.SplitSeq(script, "\n") {
			method, rest, _ := strings.Cut(line, " ")
			target, body, _ := strings.Cut(rest, " ")
			request := method + " " + target
			r, err := http.ReadRequest(bufio.NewReader(strings.NewReader(request + " HTTP/1.0\r\n\r\n")))
			if err != nil || !strings.HasPrefix(target, "/") { // net/http answers it
				continue
			}
			w := api.send(request, body, nil)
			if w.Code >= http.StatusInternalServerError {
				t.Fatalf("%q: got %d %s, want a status below 500\n%s", line, w.Code, w.Body, &log)
			}
			if _, pattern := routes.Handler(r); pattern != "" && w.Code >= http.StatusBadRequest {
				var refusal struct {
					Code    int    `json:"error_code"`
					Message string `json:"message"`
				}
				err := json.Unmarshal(w.Body.Bytes(), &refusal, json.RejectUnknownMembers(true))
				if err != nil || statusOf(refusal.Code) != w.Code || refusal.Message == "" {
					t.Fatalf("%q: got %d %s, want a message, and an error code that fits the status",
						line, w.Code, w.Body)
				}
			}
			api.checkIDs(seen)
		}
	})
}

// sighting is what an ID has named. After a permanent deletion, its schema can return with other
// whitespace, so source is reset.
type sighting struct{ digest, source registry.Digest }

// checkIDs fails if an ID names another schema than before, or if its schema cannot be read.
func (f *fixture) checkIDs(seen map[schema.ID]sighting) {
	for e := range f.current.Entries() {
		now := sighting{digest: e.Digest}
		if !e.IsRetired() {
			source, err := f.current.ReadSource(e)
			if err != nil {
				f.t.Fatalf("schema %d: %v", e.ID, err)
			}
			now.source = schemas.DigestSource(source)
			var got described
			w := f.send(fmt.Sprint("GET /schemas/ids/", e.ID), "", nil)
			if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil || got.Schema != source.Text {
				f.t.Fatalf("schema %d is %q, but served as %s", e.ID, source.Text, w.Body)
			}
		}
		before, known := seen[e.ID]
		isLive := before.source != registry.Digest{} && !e.IsRetired()
		if (known && before.digest != now.digest) || (isLive && before != now) {
			f.t.Fatalf("schema %d has changed", e.ID)
		}
		seen[e.ID] = now
	}
}
