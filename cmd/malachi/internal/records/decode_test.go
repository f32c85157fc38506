package records

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// Version 0.5.0 does not know the filter decoded_key, and so returns the records of all keys.
func TestKeyIsFoundIfTheBrokerIgnoresIt(t *testing.T) {
	broker := clienttest.Start(t)
	broker.Client(t, "t")
	target, _ := url.Parse(broker.URL())
	proxy := httputil.NewSingleHostReverseProxy(target)
	var ignored atomic.Int32
	old := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		var req v1.ReadLastRequest
		isSearch := strings.HasSuffix(r.URL.Path, "/ReadLast") && proto.Unmarshal(body, &req) == nil
		if isSearch && req.GetFilter().GetDecodedKey() != nil {
			ignored.Add(1)
			req.Filter.DecodedKey = nil
			body, _ = proto.Marshal(&req)
		}
		r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
		proxy.ServeHTTP(w, r)
	}))
	defer old.Close()
	t.Setenv("MALACHI_SERVER", old.URL)
	t.Setenv("HOME", t.TempDir())
	run := func(newCommand func(terminal.Streams) *cobra.Command, input, args, want string) {
		t.Helper()
		var out strings.Builder
		cmd := newCommand(terminal.Streams{In: strings.NewReader(input), Out: &out, Err: io.Discard})
		cmd.Flags().Bool("no-discovery", false, "")
		cmd.SetArgs(strings.Fields(args + " --no-discovery"))
		if err := cmd.ExecuteContext(t.Context()); err != nil || out.String() != want {
			t.Fatalf("%s: got %q, %v", args, &out, err)
		}
	}
	registry := schemaclient.New(old.Client(), old.URL)
	if _, err := registry.Register(t.Context(), "t-key", schemaclient.Schema{Text: `"long"`}); err != nil {
		t.Fatal(err)
	}
	run(newProduce, "1=70\n1=71\n1=80\n2=72\n", "t --key-sep = --key-schema t-key --schema t-key", "")
	for i := range 101 { // the records' version is no longer among the newest hundred
		if _, err := registry.Register(t.Context(), "t-key", schemaclient.Schema{
			Text: fmt.Sprintf(`["long",{"type":"record","name":"R","doc":"%d","fields":[]}]`, i),
		}); err != nil {
			t.Fatal(err)
		}
	}
	run(newGet, "", "t 1 --decode", "80\n")
	run(newGet, "", "t 1 --decode --scan", "80\n")
	run(newSearch, "", "t 7 --key 1 --decode -n 1", "71\n")
	if ignored.Load() == 0 {
		t.Error("the commands have bypassed the proxy")
	}
}
