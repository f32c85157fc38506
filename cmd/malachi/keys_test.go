package main

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestPlainKeyNeedsNeitherTheRegistryNorOtherRanges(t *testing.T) {
	target, err := url.Parse(clienttest.Start(t).URL())
	if err != nil {
		t.Fatal(err)
	}
	proxy := httputil.NewSingleHostReverseProxy(target)
	broker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isDown := path.Base(r.URL.Path) == "GetSchema"
		if path.Base(r.URL.Path) == "ReadLast" {
			body, _ := io.ReadAll(r.Body)
			r.Body = io.NopCloser(bytes.NewReader(body))
			var req v1.ReadLastRequest
			isDown = proto.Unmarshal(body, &req) != nil || req.GetFilter().GetKey() == nil
		}
		if isDown {
			w.WriteHeader(http.StatusServiceUnavailable)
		} else {
			proxy.ServeHTTP(w, r)
		}
	}))
	defer broker.Close()
	for _, c := range []struct {
		command, message string
		code             int
	}{
		{"topic create t", "", 0},
		{"produce t --key k --tombstone", "may be missed", 0},
		{"get t k --decode", "deleted by the tombstone", exit.NotFound},
	} {
		var messages strings.Builder
		code := run(t.Context(), append(strings.Fields(c.command), "--server", broker.URL),
			terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: &messages})
		if code != c.code || !strings.Contains(messages.String(), c.message) {
			t.Fatalf("%s: exit code %d: %s", c.command, code, messages.String())
		}
	}
}
