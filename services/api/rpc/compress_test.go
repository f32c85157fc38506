package rpc

import (
	"compress/gzip"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
)

func TestOnlyLargeJSONPagesAreCompressed(t *testing.T) {
	large := strings.Repeat("page", 100_000)
	noise, random := make([]byte, 2*minCompressedBytes), rand.New(rand.NewPCG(1, 1))
	for i := range noise {
		noise[i] = byte('#' + random.IntN('~'-'#'))
	}
	for name, c := range map[string]struct {
		cursor, accept, form string
		budget               int64
		want                 bool
	}{
		"a browser":      {cursor: large, accept: "gzip, deflate, br, zstd", want: true},
		"GET":            {cursor: large, accept: "gzip", form: "GET", want: true},
		"weighted":       {cursor: large, accept: "br, GZIP; q=0.5", want: true},
		"refused":        {cursor: large, accept: "gzip;q=0"},
		"not accepted":   {cursor: large, accept: "identity"},
		"small":          {cursor: large[:minCompressedBytes/2], accept: "gzip"},
		"incompressible": {cursor: strings.ReplaceAll(string(noise), `\`, "!"), accept: "gzip"},
		"an SDK":         {cursor: large, accept: "gzip", form: "binary"},
		"an error":       {cursor: large, accept: "gzip", form: "error"},
		"no memory":      {cursor: large, accept: "gzip", budget: 100_000},
	} {
		t.Run(name, func(t *testing.T) {
			target := serveEchoes(t, admission.Config{ResponseBytes: c.budget})
			target += malachiv1connect.FetchServiceFetchProcedure
			method, kind, body := http.MethodPost, "application/json", `{"cursor":"`+c.cursor+`"}`
			switch c.form {
			case "GET":
				target += "?encoding=json&message=" + url.QueryEscape(body)
				method, body = http.MethodGet, ""
			case "binary":
				tag := protowire.AppendTag(nil, 2, protowire.BytesType)
				kind, body = "application/proto", string(protowire.AppendString(tag, c.cursor))
			case "error":
				body = `{"failOnGap":true,` + body[1:]
			}
			req, _ := http.NewRequestWithContext(t.Context(), method, target, strings.NewReader(body))
			req.Header = http.Header{"Content-Type": {kind}, "Accept-Encoding": {c.accept}}
			res, err := http.DefaultClient.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			defer res.Body.Close()
			if got := res.Header.Get("Content-Encoding"); (got == "gzip") != c.want {
				t.Fatalf("Content-Encoding is %q", got)
			}
			plain := res.Body
			if c.want {
				if plain, err = gzip.NewReader(res.Body); err != nil || res.ContentLength < 0 {
					t.Fatalf("length %d, %v", res.ContentLength, err)
				}
			}
			if got, err := io.ReadAll(plain); err != nil || !strings.Contains(string(got), c.cursor) {
				t.Errorf("the response is %.100q, %v", got, err)
			}
		})
	}
}
