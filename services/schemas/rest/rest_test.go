package rest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/schemas"
	"github.com/malachilog/malachi/storage"
)

// fixture is the API on a store whose cache is empty, unless a test fills it.
type fixture struct {
	t               *testing.T
	handler         http.Handler
	current, cached *registry.Table
	unavailable     bool
	// repeats calls each plan again after its edit, as a repeated proposal does.
	repeats bool
	// overtake, if not nil, runs once before the next change.
	overtake func()
}

func newFixture(t *testing.T, outside schemas.Registry) *fixture {
	f := &fixture{t: t, current: registry.NewTable(), cached: registry.NewTable()}
	f.mount(outside, t.Output())
	return f
}

func (f *fixture) mount(outside schemas.Registry, log io.Writer) {
	routes := Routes(Deps{Store: f, Schemas: schemas.New(schemas.Deps{Store: f, Outside: outside})})
	f.handler = rpc.Handler(rpc.Services{Produce: api.UnimplementedProduceServiceHandler{}, Routes: routes},
		rpc.Deps{Logger: slog.New(slog.NewTextHandler(log, nil))})
}

func (f *fixture) CachedSchemas() *registry.Table { return f.cached }

func (f *fixture) ReadSchemas(context.Context) (*registry.Table, error) {
	if f.unavailable {
		return nil, storage.ErrUnavailable
	}
	return f.current, nil
}

func (f *fixture) ChangeSchemas(_ context.Context, plan func(*registry.Table) (*registry.Table, error)) error {
	if first := f.overtake; first != nil {
		f.overtake = nil
		f.mount(nil, f.t.Output()) // another broker
		first()
	}
	for repeat := f.repeats; ; repeat = false {
		next, err := plan(f.current)
		if err != nil || next == f.current {
			return err
		}
		if f.current, err = f.current.ApplyEdit(f.current.PlanEdit(next, 0)); err != nil || !repeat {
			return err
		}
	}
}

type recorder struct{ *httptest.ResponseRecorder }

func (recorder) SetReadDeadline(time.Time) error { return nil }

func (f *fixture) send(request, body string, header http.Header) *httptest.ResponseRecorder {
	method, path, _ := strings.Cut(request, " ")
	r, w := httptest.NewRequest(method, path, strings.NewReader(body)), httptest.NewRecorder()
	if header != nil {
		r.Header = header
	}
	f.handler.ServeHTTP(recorder{w}, r)
	return w
}

// expect takes an error code, or the answer, in which … stands for any text.
func (f *fixture) expect(request, body string, want any) (answer described) {
	f.t.Helper()
	w := f.send(request, body, nil)
	status, text := http.StatusOK, fmt.Sprint(want)
	if code, isCode := want.(int); isCode {
		status, text = statusOf(code), fmt.Sprintf(`{"error_code":%d,"message":"…"}`+"\n", code)
	}
	pattern := "(?s)^" + strings.ReplaceAll(regexp.QuoteMeta(text), "…", ".*") + "$"
	if w.Code != status || !regexp.MustCompile(pattern).Match(w.Body.Bytes()) {
		f.t.Errorf("%s %.200s:\n got %d %s\nwant %v", request, body, w.Code, w.Body, want)
	}
	_ = json.Unmarshal(w.Body.Bytes(), &answer)
	return answer
}

// draft returns a request with a schema and further members.
func draft(text string, members ...string) string {
	quoted, _ := json.Marshal(text)
	return "{" + strings.Join(append(members, `"schema":`+string(quoted)), ",") + "}"
}

func version(number int) string { return fmt.Sprintf(`{…"version":%d,…}`, number) }

var intSchema, longSchema, stringSchema = draft(`"int"`), draft(`"long"`), draft(`"string"`)

func TestRegisteredSchemaIsFoundByEveryName(t *testing.T) {
	f := newFixture(t, nil)
	f.expect("GET /subjects", "", `[]`)
	f.expect("POST /subjects/a%2Fb", intSchema, codeSubjectNotFound)
	first := f.expect("POST /registry/subjects/a%2Fb/versions", intSchema, version(1))
	f.expect("POST /subjects/a%2Fb/versions/?normalize=True", intSchema, version(1))
	f.expect("POST /subjects/a%2Fb", longSchema, codeSchemaNotFound)
	f.expect("POST /subjects/a%2Fb/versions", longSchema, version(2))
	f.expect("POST /subjects/c/versions", intSchema, version(1))
	byID := fmt.Sprint("GET /schemas/ids/", first.ID)
	whole := fmt.Sprintf(`"id":%d,"guid":%q,"schemaType":"AVRO","schema":"\"int\""}`, first.ID, first.GUID)
	f.expect("POST /subjects/a%2Fb", intSchema, `{"subject":"a/b","version":1,`+whole)
	for request, want := range map[string]any{
		"GET /registry":                             `{}`,
		"GET /contexts":                             `["."]`,
		"GET /registry/schemas/types":               `["JSON","PROTOBUF","AVRO"]`,
		byID + "?subject=c":                         "{" + whole,
		"GET /schemas/guids/" + first.GUID:          "{" + whole,
		"GET /schemas/guids/" + first.GUID + "/ids": fmt.Sprintf(`[{"context":".","id":%d}]`, first.ID),
		byID + "/schema":                            `"int"`,
		byID + "/subjects":                          `["a/b","c"]`,
		byID + "/versions?offset=1":                 `[{"subject":"c","version":1}]`,

		"GET /subjects/?limit=1":                       `["a/b"]`,
		"GET /subjects?offset=9&limit=-1":              `[]`,
		"GET /subjects?subjectPrefix=:*:c":             `["c"]`,
		"GET /subjects/a%2Fb/versions":                 `[1,2]`,
		"GET /subjects/c/versions/1":                   `{"subject":"c","version":1,` + whole,
		"GET /subjects/a%2Fb/versions/latest/schema":   `"long"`,
		"GET /subjects/a%2Fb/versions/-1":              version(2),
		"GET /schemas?subjectPrefix=a&latestOnly=true": `[{"subject":"a/b","version":2,…"\"long\""}]`,
		"GET /schemas?offset=2":                        `[{"subject":"c","version":1,` + whole + `]`,

		"GET /schemas/ids/7":           codeSchemaNotFound,
		"GET /schemas/guids/x":         codeSchemaNotFound,
		"GET /subjects/d/versions":     codeSubjectNotFound,
		"GET /subjects/c/versions/2":   codeVersionNotFound,
		"GET /subjects/c/versions/0":   codeInvalidVersion,
		"GET /subjects/:.x:c/versions": codeInvalidSubject,
		"GET /subjects?offset=-1":      http.StatusBadRequest,
	} {
		f.expect(request, "", want)
	}
}

func TestOnlyACachedSchemaIsServedWithoutAQuorum(t *testing.T) {
	f := newFixture(t, nil)
	id := f.expect("POST /subjects/s/versions", intSchema, version(1)).ID
	f.cached, f.unavailable = f.current, true
	f.expect(fmt.Sprint("GET /schemas/ids/", id, "/schema"), "", `"int"`)
	f.expect("GET /schemas/ids/7", "", http.StatusServiceUnavailable)
	f.expect("GET /subjects/s/versions/latest", "", http.StatusServiceUnavailable)
}

func TestBadRequestsAreRefused(t *testing.T) {
	f := newFixture(t, nil)
	for body, code := range map[string]int{
		``: http.StatusBadRequest, `{"schema":{"type":"int"}}`: http.StatusBadRequest,
		`{}`: codeInvalidSchema, draft(`"x"`): codeInvalidSchema, draft(`{}`, `"schemaType":"XML"`): codeInvalidSchema,
		draft(`"int"`, `"references":[{"name":"x","subject":"x","version":1}]`): codeInvalidSchema,
		draft(`"int"`, `"references":[`+strings.Repeat("{},", maxValues)+`{}]`): http.StatusBadRequest,
		draft(`"int"`, `"metadata":{"properties":{"owner":"ann"}}`):             http.StatusUnprocessableEntity,
		draft(`"int"`, `"ruleSet":{"domainRules":[{}]}`):                        http.StatusUnprocessableEntity,
		draft(`"int"`, `"id":7`):                      codeNotPermitted,
		draft(`"int"` + strings.Repeat(" ", 300<<10)): codeTooLarge,
		strings.Repeat(" ", LimitRequest.Max+1):       codeTooLarge,
	} {
		f.expect("POST /subjects/s/versions", body, code)
	}
	f.expect("POST /subjects/s/versions",
		draft(`"int"`, `"metadata":{"tags":{}},"ruleSet":null,"references":null,"id":-1,"version":0`), version(1))
	f.expect("PUT /config", `{"compatibility":"FULL","compatibilityGroup":"major"}`, http.StatusUnprocessableEntity)
	f.expect("PUT /config", `{"compatibility":"SOME"}`, codeInvalidCompatibility)
	f.expect("PUT /mode", `{"mode":"READONLY_OVERRIDE"}`, codeInvalidMode)
	if w := f.send("DELETE /subjects/s", "", http.Header{"Origin": {"https://other.example"}}); w.Code != 403 {
		t.Errorf("another site got status %d", w.Code)
	}
}

func TestAnswerHasAnAcceptedContentType(t *testing.T) {
	const own = "application/vnd.schemaregistry.v1+json"
	for accept, want := range map[string]string{
		"*/*": own, "application/json": "application/json", "application/json, " + own: own,
	} {
		w := newFixture(t, nil).send("GET /subjects", "", http.Header{"Accept": {accept}})
		if got := w.Header().Get("Content-Type"); got != want {
			t.Errorf("%s: got %s", accept, got)
		}
	}
}

func TestCompatibilityFollowsTheSettings(t *testing.T) {
	f := newFixture(t, nil)
	f.repeats = true
	const test, yes, no = "POST /compatibility/subjects/s/versions", `{"is_compatible":true}`, `{"is_compatible":false}`
	f.expect(test+"/latest", intSchema, yes)
	f.expect(test+"/1", intSchema, codeSubjectNotFound)
	f.expect("POST /subjects/s/versions", longSchema, version(1))
	f.expect("POST /subjects/s/versions", intSchema, http.StatusConflict)
	f.expect(test+"?verbose=true", intSchema, `{"is_compatible":false,"messages":["…version 1…"]}`)
	f.expect("GET /config/s", "", codeNoCompatibility)
	f.expect("PUT /config", `{"compatibility":"full"}`, `{"compatibility":"FULL"}`)
	f.expect("GET /config/s?defaultToGlobal=true", "", `{"compatibilityLevel":"FULL"}`)
	f.expect("PUT /config/s", `{"compatibility":"FORWARD"}`, `{"compatibility":"FORWARD"}`)
	f.expect("POST /subjects/s/versions", intSchema, version(2))
	f.expect(test+"/1", longSchema, yes)
	f.expect(test+"/latest", longSchema, no)
	f.expect(test, longSchema, yes) // registering it would succeed
	f.expect("DELETE /config/s", "", `{"compatibilityLevel":"FORWARD"}`)
	f.expect("DELETE /config/s", "", codeSubjectNotFound)
	f.expect("DELETE /config", "", `{"compatibilityLevel":"FULL"}`)
	f.expect("GET /config", "", `{"compatibilityLevel":"BACKWARD"}`)
}

// INV-Y3
func TestOvertakenRegistrationIsCheckedAgain(t *testing.T) {
	f := newFixture(t, nil)
	f.overtake = func() { f.expect("POST /subjects/s/versions", intSchema, version(1)) }
	f.expect("POST /subjects/s/versions", stringSchema, http.StatusConflict)
	f.overtake = func() { f.expect("POST /subjects/t/versions", intSchema, version(1)) }
	f.expect("POST /subjects/t/versions", longSchema, version(2))
}

func TestDeletionIsSoftAndThenPermanent(t *testing.T) {
	for _, repeats := range []bool{false, true} {
		f := newFixture(t, nil)
		f.repeats = repeats
		byID := fmt.Sprint("GET /schemas/ids/", f.expect("POST /subjects/s/versions", intSchema, version(1)).ID)
		f.expect("POST /subjects/s/versions", longSchema, version(2))
		f.expect("DELETE /subjects/s/versions/2?permanent=true", "", codeVersionNotDeleted)
		f.expect("DELETE /subjects/s?permanent=true", "", codeSubjectNotDeleted)
		f.expect("DELETE /subjects/s/versions/latest", "", "2")
		f.expect("DELETE /subjects/s/versions/2", "", codeVersionDeleted)
		f.expect("GET /subjects/s/versions", "", `[1]`)
		f.expect("GET /subjects/s/versions?deletedOnly=true", "", `[2]`)
		f.expect("POST /subjects/s", longSchema, codeSchemaNotFound)
		f.expect("POST /subjects/s?deleted=true", longSchema, `{…"deleted":true}`)
		f.expect("DELETE /subjects/s/versions/2?permanent=true", "", "2")
		f.expect("DELETE /subjects/s", "", `[1]`)
		f.expect("DELETE /subjects/s", "", codeSubjectDeleted)
		f.expect("GET /subjects", "", `[]`)
		f.expect("GET /subjects?deleted=true", "", `["s"]`)
		f.expect(byID+"/schema", "", `"int"`)
		f.expect("DELETE /subjects/s?permanent=true", "", `[1]`)
		f.expect("DELETE /subjects/s?permanent=true", "", codeSubjectNotFound)
		f.expect(byID, "", codeSchemaNotFound)
	}
}

func TestReferencedVersionCannotBeDeleted(t *testing.T) {
	f := newFixture(t, nil)
	const references = `"references":[{"name":"F","subject":"f","version":1}]`
	f.expect("POST /subjects/f/versions", draft(`{"type":"fixed","name":"F","size":1}`), version(1))
	id := f.expect("POST /subjects/s/versions", draft(`["null","F"]`, references), version(1)).ID
	f.expect("GET /subjects/s/versions/1", "", "{…"+references+"…}")
	f.expect("GET /subjects/f/versions/1/referencedby", "", fmt.Sprintf("[%d]", id))
	f.expect("DELETE /subjects/f", "", codeReferenced)
	f.expect("DELETE /subjects/s", "", `[1]`)
	f.expect("GET /subjects/f/versions/latest/referencedby", "", `[]`)
	f.expect("DELETE /subjects/f", "", `[1]`)
}

func TestModesLimitRegistrations(t *testing.T) {
	f := newFixture(t, nil)
	const imports = `{"mode":"IMPORT"}`
	f.expect("POST /subjects/s/versions", intSchema, version(1))
	f.expect("GET /mode/s", "", codeNoMode)
	f.expect("PUT /mode/s", `{"mode":"READONLY"}`, `{"mode":"READONLY"}`)
	f.expect("POST /subjects/s/versions", intSchema, version(1))
	f.expect("POST /subjects/s/versions", longSchema, codeNotPermitted)
	f.expect("PUT /mode/s", imports, codeNotPermitted)
	f.expect("DELETE /mode/s", "", `{"mode":"READONLY"}`)
	f.expect("PUT /mode/t", imports, imports)
	f.expect("PUT /mode", imports, codeNotPermitted)
	f.expect("PUT /mode?force=true", imports, imports)
	f.expect("GET /mode/s?defaultToGlobal=true", "", imports)
	f.expect(
		"POST /subjects/s/versions",
		draft(`"string"`, `"id":7,"version":5,"subject":"s"`),
		`{"version":5,"id":7,…}`,
	)
	f.expect("POST /subjects/t/versions", draft(`"long"`, `"id":7`), codeNotPermitted)
}

func TestOnlyImportsAreTakenBesideAnOutsideRegistry(t *testing.T) {
	f := newFixture(t, struct{ schemas.Registry }{})
	f.expect("POST /subjects/s/versions", intSchema, codeNotPermitted)
	f.expect("POST /compatibility/subjects/s/versions", intSchema, codeNotPermitted)
	f.expect("PUT /mode", `{"mode":"IMPORT"}`, "…")
	f.expect("POST /subjects/s/versions", draft(`"int"`, `"id":7`), version(1))
}
