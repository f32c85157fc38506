package subjects

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

// Unlike the built-in registry, others have small IDs, which can collide, and schemas with rules.
func TestImportReportsTakenIDsAndRules(t *testing.T) {
	t.Setenv("MALACHI_SERVER", clienttest.Start(t).URL())
	t.Setenv("HOME", t.TempDir())
	pages := map[string]string{
		"/subjects": `["a"]`, "/config": `{"compatibilityLevel":"BACKWARD"}`, "/subjects/a/versions": `[3,5]`,
		"/subjects/a/versions/3": `{"id":1,"schema":"\"int\"","metadata":null}`,
		"/subjects/a/versions/5": `{"id":2,"schema":"\"long\"","ruleSet":{"domainRules":[{}]}}`,
	}
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		page, found := pages[r.URL.Path]
		if _, password, _ := r.BasicAuth(); !found || password != "secret" {
			w.WriteHeader(http.StatusNotFound)
			page = `{"error_code":40401}`
		}
		io.WriteString(w, page)
	}))
	defer other.Close()
	run := func(code int, want string, args ...string) {
		t.Helper()
		var out strings.Builder
		cmd := New(terminal.Streams{Out: &out, Err: &out})
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		cmd.SetArgs(args)
		err := cmd.ExecuteContext(t.Context())
		if got := strings.Join(
			strings.Fields(out.String()),
			" ",
		); exit.Code(err) != code ||
			!strings.Contains(got, want) {
			t.Fatalf("%v: got %v, want exit code %v and the text %q\n%s", args, err, code, want, got)
		}
	}
	from := strings.Replace(other.URL, "://", "://user:secret@", 1)
	run(exit.Conflict, "a 5 2 it has metadata or rules", "import", "--from", from)
	run(exit.OK, "1 1 0", "import", "--from", from, "--drop-rules")
	run(exit.OK, "a 3 1 AVRO a 5 2 AVRO", "list", "a")
	pages["/subjects/a/versions/3"] = `{"id":1,"schema":"\"string\""}`
	run(exit.Conflict, "a 3 1 the ID 1", "import", "--from", from)
	run(exit.OK, "BACKWARD READWRITE", "config", "a")
}

func TestImportAsksForDescriptorsAsRegistered(t *testing.T) {
	// Confluent's registry fails on a format that it does not know.
	for status, want := range map[int]string{http.StatusOK: "descriptor", http.StatusInternalServerError: "text"} {
		other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch {
			case r.URL.Path == "/subjects/a/versions":
				io.WriteString(w, `[1]`)
			case r.URL.Query().Get("format") == "registered":
				w.WriteHeader(status)
				io.WriteString(w, `{"error_code":500,"schema":"descriptor"}`)
			default:
				io.WriteString(w, `{"schemaType":"PROTOBUF","schema":"text"}`)
			}
		}))
		t.Cleanup(other.Close)
		h, err := readHistory(t.Context(), schemaclient.New(other.Client(), other.URL), "a")
		if err != nil || h.versions[0].Text != want {
			t.Errorf("status %d: got %+v, %v", status, h.versions, err)
		}
	}
}
