package rpc

import (
	"bytes"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/storage"
)

// Record-by-record decoding gives the same results and errors as the protobuf library.
func TestLargeRequestsReadTheSame(t *testing.T) {
	inv.Covers(t, "INV-O6")
	c := newJSONCodec(nil)
	long := fmt.Sprintf(`{"value":{"text":%q}}`, strings.Repeat("x, ", largeRequestBytes/3))
	for _, in := range []string{
		`{"topic":"t","records":[%s]}`,
		`{"records":[%s,{"key":{"json":{"b":[1,{"json":2}],"a":null}},"value":{"json":null}}],"topic":"t"}`,
		` { "topic" : "t", "rec\u006frds" : [ {"value":{"\u006ason":[true,"x"]},"time":"2026-01-02T03:04:05Z"} , %s ] } `,
		`{"records":[{"headers":[{"key":"json","value":{"text":"json"}},{"key":"k","value":{"json":1.0}}],"key":{"data":"AAE"}},%s,{}]}`,
		`{"topic":"t","batches":["AAEC"],"records":[%s]}`,
		`{"topic":null,"records":[%s]}`,
		`{"topic":%s}`, `[%s]`, `{"records":%s}`, `{"records":[%s,null]}`, `{"records":[%s,{"valu":{}}]}`,
		`{"records":[%s],"x":1}`,
		`{"records":[%s],"records":[]}`, `{"records":[%s]`, `{"records":[%s]} {}`,
		`{"records":[%s,{"value":{"json":1,"text":""}}]}`,
		`{"records":[%s,{"value":{"json":{"a":1,"a":2}}}]}`, `{"records":[%s,{"value":{"json":}}]}`,
		`{"records":[%s,{"value":{"json":[1}}]}`,
	} {
		text := []byte(fmt.Sprintf(in, long))
		want, got := &v1.ProduceRequest{}, &v1.ProduceRequest{}
		wantErr := c.UnmarshalOptions.Unmarshal(text, want)
		err := c.UnmarshalRead(t.Context(), bytes.NewBuffer(text), got)
		if (err == nil) != (wantErr == nil) {
			t.Errorf("%s: %v, the library says %v", in, err, wantErr)
		}
		if err != nil || wantErr != nil {
			continue
		}
		for _, req := range []*v1.ProduceRequest{want, got} {
			for _, r := range req.Records {
				stored := func(p *v1.Payload) {
					b, err := Bytes(p)
					if err != nil {
						t.Fatal(err)
					}
					if p != nil {
						p.Form = &v1.Payload_Data{Data: b}
					}
				}
				stored(r.Key)
				stored(r.Value)
				for _, h := range r.Headers {
					stored(h.Value)
				}
			}
		}
		if !proto.Equal(got, want) {
			t.Errorf("%s: read otherwise", in)
		}
	}
}

// A byte order mark is ignored, and a string in place of a payload gets an example.
func TestHandWrittenJSONGetsHelpfulErrors(t *testing.T) {
	for _, value := range []string{`{"text":"x"}`, `{"json":"x"}`} {
		// Without and with json payloads, they are read in two ways.
		req := &v1.ProduceRequest{}
		text := "\ufeff" + `{"records":[{"value":` + value + `}%s]}`
		if err := newJSONCodec(nil).UnmarshalRead(t.Context(), bytes.NewBufferString(fmt.Sprintf(text, "")),
			req); err != nil || len(req.Records) != 1 {
			t.Errorf("%s behind a byte order mark: %v, %v", value, req, err)
		}
		err := newJSONCodec(nil).UnmarshalRead(t.Context(), bytes.NewBufferString(fmt.Sprintf(text, `,{"value":"x"}`)),
			req)
		if err == nil || !strings.Contains(err.Error(), `"value":{"text":"x"}`) {
			t.Errorf("text for a payload, beside %s: %v", value, err)
		}
	}
}

// Decoding memory is proportional to the request size, and limits produce limit errors.
func TestLargeRequestsStaySmall(t *testing.T) {
	inv.Covers(t, "INV-O7")
	many := func(what string) string {
		return strings.TrimSuffix(strings.Repeat(what+",", 7<<20/(len(what)+1)), ",")
	}
	third := strings.TrimSuffix(strings.Repeat("0,", storage.MaxRecordBytes/2-8), ",")
	for _, c := range []struct {
		name, text string
		msg        proto.Message
		refused    bool
	}{
		{"zeros", `{"records":[{"value":{"json":[` + many("0") + `]}}]}`, &v1.ProduceRequest{}, true},
		{"lists", `{"records":[{"key":{"json":[` + many("[]") + `]}}]}`, &v1.ProduceRequest{}, true},
		{"records", `{"records":[` + many("{}") + `]}`, &v1.ProduceRequest{}, true},
		{"headers", `{"records":[{"headers":[` + many("{}") + `]}]}`, &v1.ProduceRequest{}, true},
		{
			"depth",
			`{"records":[{"value":{"json":` + strings.Repeat("[", 9000) + strings.Repeat("]", 9000) +
				strings.Repeat(" ", 1<<20) + `}}]}`, &v1.ProduceRequest{}, true,
		},
		{"delivered", `{"delivered":[` + many("{}") + `]}`, &v1.GetCursorRequest{}, true},
		{"many records", strings.Repeat("\x12\x00", 3<<20), &v1.ProduceRequest{}, true},
		{
			"many headers", string(protowire.AppendBytes([]byte{0x12}, []byte(strings.Repeat("\x1a\x00", 3<<20)))),
			&v1.ProduceRequest{}, true,
		},
		{"many delivered", strings.Repeat("\x22\x00", 3<<20), &v1.GetCursorRequest{}, true},
		{
			"as much as is allowed",
			`{"records":[` + strings.TrimSuffix(strings.Repeat(`{"value":{"json":[`+third+`]}},`, 7), ",") + `]}`,
			&v1.ProduceRequest{}, false,
		},
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		read := newJSONCodec(nil).UnmarshalRead
		if c.text[0] != '{' {
			read = binaryCodec{Codec: codec.New()}.UnmarshalRead
		}
		err := read(t.Context(), bytes.NewBufferString(c.text), c.msg)
		runtime.ReadMemStats(&after)
		if took := (after.TotalAlloc - before.TotalAlloc) >> 20; took > 100 {
			t.Errorf("%s: %d MiB of text took %d MiB", c.name, len(c.text)>>20, took)
		}
		var own *Error
		if refused := errors.As(err, &own) && own.Reason == v1.Reason_LIMIT_EXCEEDED; refused != c.refused ||
			(!refused && err != nil) {
			t.Errorf("%s: got %v, want a refusal: %t", c.name, err, c.refused)
		}
	}
}
