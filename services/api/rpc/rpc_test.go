package rpc

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"log/slog"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/grpchealth"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/structpb"
	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// TestEverySentinelHasAReason reads the vocabulary's source, so that a new sentinel without a
// catalogue entry fails here.
func TestEverySentinelHasAReason(t *testing.T) {
	file, err := parser.ParseFile(token.NewFileSet(), "../../../storage/errors.go", nil, 0)
	if err != nil {
		t.Fatal(err)
	}
	catalogue, err := os.ReadFile("errors.go")
	if err != nil {
		t.Fatal(err)
	}
	found := 0
	ast.Inspect(file, func(n ast.Node) bool {
		spec, ok := n.(*ast.ValueSpec)
		if !ok || !strings.HasPrefix(spec.Names[0].Name, "Err") {
			return true
		}
		found++
		if name := spec.Names[0].Name; !strings.Contains(string(catalogue), "{storage."+name+",") {
			t.Errorf("storage.%s has no entry: clients would get an internal error", name)
		}
		return true
	})
	if found < 20 {
		t.Errorf("only %d sentinels found: this test looks in the wrong place", found)
	}
}

func TestEveryReasonHasACode(t *testing.T) {
	for n, name := range v1.Reason_name {
		if _, ok := codes[v1.Reason(n)]; !ok && n != 0 {
			t.Errorf("%s has no Connect code", name)
		}
	}
}

func TestDescribe(t *testing.T) {
	for _, c := range []struct {
		err     error
		code    connect.Code
		reason  v1.Reason
		retry   bool
		unknown bool
	}{
		{storage.ErrTopicNotFound, connect.CodeNotFound, v1.Reason_TOPIC_NOT_FOUND, false, false},
		{fmt.Errorf("x: %w", storage.ErrOverloaded), connect.CodeResourceExhausted, v1.Reason_OVERLOADED, true, false},
		{
			fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, storage.ErrStorageFailed), connect.CodeUnavailable,
			v1.Reason_STORAGE_FAILED, true, true,
		},
		{storage.ErrOutcomeUnknown, connect.CodeUnavailable, v1.Reason_NO_QUORUM, true, true},
		{batch.ErrUnknownCodec, connect.CodeInvalidArgument, v1.Reason_UNKNOWN_CODEC, false, false},
		{
			objectstore.Fail("list", "", objectstore.ErrUnavailable, errors.New("no such host")),
			connect.CodeUnavailable, v1.Reason_UNAVAILABLE, true, false,
		},
		{
			objectstore.Fail("list", "", objectstore.ErrNoBucket, nil), connect.CodeInvalidArgument,
			v1.Reason_INVALID_ARGUMENT, false, false,
		},
		{Fail(v1.Reason_BEYOND_END, nil, "x"), connect.CodeOutOfRange, v1.Reason_BEYOND_END, false, false},
		{fmt.Errorf("x: %w", context.DeadlineExceeded), connect.CodeDeadlineExceeded, v1.Reason_DEADLINE, false, false},
	} {
		code, text, d, known := Describe(c.err)
		if !known || code != c.code || d.GetReason() != c.reason || (d.GetRetryDelay() != nil) != c.retry ||
			d.GetOutcomeUnknown() != c.unknown {
			t.Errorf("%v: %s %v known %v", c.err, code, d, known)
		}
		if !strings.Contains(text, c.err.Error()) {
			t.Errorf("%v: text %q", c.err, text)
		}
	}
	code, text, _, known := Describe(errors.New("the password is 1234"))
	if known || code != connect.CodeInternal || strings.Contains(text, "1234") {
		t.Errorf("an unmapped error reached the client: %s %q", code, text)
	}
}

func TestCanonicalJSON(t *testing.T) {
	for in, want := range map[string]string{
		`{"b":1,"a":[true,null,"x"]}`:       `{"a":[true,null,"x"],"b":1}`,
		`1.0`:                               `1`,
		`-0`:                                `0`,
		`1e3`:                               `1000`,
		`0.000001`:                          `0.000001`,
		`1e-7`:                              `1e-7`,
		`"\u00e9\u2028\/\u001f\n"`:          "\"é\u2028/\\u001f\\n\"",
		`{"\ud83d\ude00":1,"\ufb33":2}`:     "{\"\U0001F600\":1,\"\ufb33\":2}", // by UTF-16 units, not by code points
		`9007199254740991`:                  `9007199254740991`,
		`{"a":{"z":{},"y":[]},"":"empty"}`:  `{"":"empty","a":{"y":[],"z":{}}}`,
		`"<&>"`:                             `"<&>"`,
		`[1.5,-2.25,123456789.125,1e15,10]`: `[1.5,-2.25,123456789.125,1000000000000000,10]`,
	} {
		v := new(structpb.Value)
		if err := protojson.Unmarshal([]byte(in), v); err != nil {
			t.Fatal(err)
		}
		got, err := Bytes(&v1.Payload{Form: &v1.Payload_Json{Json: v}})
		if err != nil || string(got) != want {
			t.Errorf("%s: %s, %v, want %s", in, got, err, want)
		}
		if same, err := canonicalizeJSON([]byte(in)); err != nil || string(same) != want {
			t.Errorf("%s, from its text: %s, %v, want %s", in, same, err, want)
		}
		// What was stored is given back as JSON only because it survives the way round.
		if p := Payload(got, v1.Encoding_JSON); p.GetJson() == nil {
			t.Errorf("%s is not given back as JSON", got)
		}
	}
	for _, in := range []string{`0.1234567890123456789`, `1e-400`, `1e400`, `[1.00000000000000001]`} {
		// A float64 loses digits of them.
		var e *Error
		if _, err := canonicalizeJSON([]byte(in)); !errors.As(err, &e) || e.Reason != v1.Reason_INVALID_JSON_NUMBER {
			t.Errorf("%s: got %v, want INVALID_JSON_NUMBER", in, err)
		}
		request := bytes.NewBufferString(`{"records":[{"value":{"json":` + in + `}}]}`)
		if err := newJSONCodec(nil).UnmarshalRead(t.Context(), request, &v1.ProduceRequest{}); !errors.As(err, &e) ||
			e.Reason != v1.Reason_INVALID_JSON_NUMBER {
			t.Errorf("%s in a request: %v", in, err)
		}
	}
	for in, want := range map[string]string{
		`0.10000000000000001`: `0.1`, `0.30000000000000004`: `0.30000000000000004`, `100.00`: `100`, `5e-324`: `5e-324`,
	} {
		if got, err := canonicalizeJSON([]byte(in)); err != nil || string(got) != want {
			t.Errorf("%s: %s, %v, want %s", in, got, err, want)
		}
	}
	for _, in := range []string{`12345678901234567890`, `9007199254740992`, `[-9007199254740993]`, `1e300`} {
		v := new(structpb.Value)
		if err := protojson.Unmarshal([]byte(in), v); err != nil {
			t.Fatal(err)
		}
		_, err := Bytes(&v1.Payload{Form: &v1.Payload_Json{Json: v}})
		var e *Error
		if !errors.As(err, &e) || e.Reason != v1.Reason_INVALID_JSON_NUMBER || !strings.Contains(e.Text, "text") {
			t.Errorf("%s: got %v, want INVALID_JSON_NUMBER and the text %q", in, err, "text")
		}
		if _, err := canonicalizeJSON([]byte(in)); !errors.As(err, &e) || e.Reason != v1.Reason_INVALID_JSON_NUMBER {
			t.Errorf("%s, from its text: %v", in, err)
		}
	}
	for depth, good := range map[int]bool{storage.LimitJSONDepth.Max: true, storage.LimitJSONDepth.Max + 1: false} {
		// Of a value in so many lists.
		v := structpb.NewNullValue()
		for range depth {
			v = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{v}})
		}
		_, err := Bytes(&v1.Payload{Form: &v1.Payload_Json{Json: v}})
		_, same := canonicalizeJSON([]byte(strings.Repeat("[", depth) + "null" + strings.Repeat("]", depth)))
		if (err == nil) != good || (same == nil) != good {
			t.Errorf("%d levels: %v; from its text: %v", depth, err, same)
		}
	}
	deep := structpb.NewNullValue()
	for range 200 {
		deep = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{deep}})
	}
	if _, err := Bytes(&v1.Payload{Form: &v1.Payload_Json{Json: deep}}); err == nil {
		t.Error("bottomless nesting is taken")
	}
}

// TestCanonicalJSONKeepsTheValue: any JSON that is stored means the same as what was sent, and is
// stored the same however it was spelled.
func TestCanonicalJSONKeepsTheValue(t *testing.T) {
	inv.Covers(t, "INV-O6")
	number := rapid.Map(rapid.Float64Range(-1e15, 1e15), func(f float64) float64 {
		if f == 0 {
			return 0 // the canonical form has no negative zero: TestCanonicalJSON holds that
		}
		return f
	})
	var value func(depth int) *rapid.Generator[any]
	value = func(depth int) *rapid.Generator[any] {
		leaves := []*rapid.Generator[any]{
			rapid.Just[any](nil), rapid.Bool().AsAny(), rapid.String().AsAny(), number.AsAny(),
			rapid.Int64Range(-1<<52, 1<<52).AsAny(),
		}
		if depth > 0 {
			leaves = append(leaves, rapid.SliceOfN(value(depth-1), 0, 4).AsAny(),
				rapid.MapOfN(rapid.String(), value(depth-1), 0, 4).AsAny())
		}
		return rapid.OneOf(leaves...)
	}
	rapid.Check(t, func(t *rapid.T) {
		sent, err := json.Marshal(value(3).Draw(t, "value"))
		if err != nil {
			t.Skip()
		}
		v := new(structpb.Value)
		if err := protojson.Unmarshal(sent, v); err != nil {
			t.Skip()
		}
		stored, err := Bytes(&v1.Payload{Form: &v1.Payload_Json{Json: v}})
		if err != nil {
			t.Fatal(err)
		}
		if same, err := canonicalizeJSON(sent); err != nil || !bytes.Equal(same, stored) {
			t.Fatalf("%s is stored as %s, and from its text as %s, %v", sent, stored, same, err)
		}
		var a, b any
		if err := json.Unmarshal(sent, &a); err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal(stored, &b); err != nil {
			t.Fatalf("%s is no JSON: %v", stored, err)
		}
		x, _ := json.Marshal(a)
		y, _ := json.Marshal(b)
		if string(x) != string(y) {
			t.Fatalf("%s became %s", sent, stored)
		}
		if Payload(stored, v1.Encoding_JSON).GetJson() == nil {
			t.Fatalf("%s is not given back as JSON", stored)
		}
	})
}

func TestPayloadForms(t *testing.T) {
	for _, c := range []struct {
		bytes []byte
		enc   v1.Encoding
		want  string
	}{
		{[]byte("x"), v1.Encoding_TEXT, "text"},
		{[]byte{0xff}, v1.Encoding_TEXT, "data"},
		{[]byte{0xff}, v1.Encoding_JSON, "data"},
		{[]byte(`{"a":1}`), v1.Encoding_JSON, "json"},
		{[]byte(`{"a":1.25,"b":1e400}`), v1.Encoding_JSON, "text"},
		{[]byte(`{"a":0.1234567890123456789}`), v1.Encoding_JSON, "text"},
		{[]byte(`1.10`), v1.Encoding_JSON, "text"}, // it may be a version
		{[]byte(` 1`), v1.Encoding_JSON, "text"},
		{[]byte(`12345678901234567890`), v1.Encoding_JSON, "text"},
		{[]byte(`{"a":1,"a":2}`), v1.Encoding_JSON, "text"},
		{[]byte("x"), v1.Encoding_DATA, "data"},
		{[]byte{}, v1.Encoding_TEXT, "text"},
	} {
		p := Payload(c.bytes, c.enc)
		got := ""
		switch p.GetForm().(type) {
		case *v1.Payload_Data:
			got = "data"
		case *v1.Payload_Text:
			got = "text"
		case *v1.Payload_Json:
			got = "json"
		}
		back, err := Bytes(p)
		if got != c.want || err != nil || string(back) != string(c.bytes) {
			t.Errorf("%q as %s: %s, back %q, %v", c.bytes, c.enc, got, back, err)
		}
	}
	for in, want := range map[string]string{ // JSON however it is spelled
		`{"b": 1.0, "a": [1e2]}`: `{"a":[100],"b":1}`,
		"\r\n [ 1,\t2 ]\n":       `[1,2]`,
	} {
		if b, err := Bytes(&v1.Payload{
			Form: &v1.Payload_Json{Json: Payload([]byte(in), v1.Encoding_JSON).GetJson()},
		}); err != nil || string(b) != want {
			t.Errorf("%q comes back as %s, %v, want %s", in, b, err, want)
		}
	}
	if Payload(nil, v1.Encoding_TEXT) != nil {
		t.Error("an absent key is given back as something")
	}
	if b, err := Bytes(&v1.Payload{Form: &v1.Payload_Text{}}); b == nil || err != nil {
		t.Error("an empty key is stored as absent")
	}
}

// The explanation must be in the response body, because curl prints nothing else.
func TestMissingContentTypeIsNamed(t *testing.T) {
	h := Handler(Services{
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Fetch:   malachiv1connect.UnimplementedFetchServiceHandler{},
		Admin:   malachiv1connect.UnimplementedAdminServiceHandler{},
	}, Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
	server := httptest.NewServer(h)
	defer server.Close()
	for kind, want := range map[string]int{
		"": 415, "application/x-www-form-urlencoded": 415, "application/json; charset=utf-8": 501,
		"application/json;charset=UTF8": 501,
	} {
		res, err := server.Client().Post(server.URL+malachiv1connect.AdminServiceListTopicsProcedure, kind,
			strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(res.Body)
		if err := errors.Join(err, res.Body.Close()); err != nil {
			t.Fatal(err)
		}
		if res.StatusCode != want ||
			(want == 415 && !strings.Contains(string(body), "Content-Type: application/json")) {
			t.Errorf("%q: got %d %s, want status %d", kind, res.StatusCode, body, want)
		}
	}
}

func TestErrorsNameTheirCauseOnce(t *testing.T) {
	cause := fmt.Errorf("append: %w", storage.ErrFenced)
	unnamed := PeerError(cause)
	unnamed.Text = "seal"
	for want, err := range map[string]error{
		"append: segment is fenced":                          &Error{Cause: cause},
		"broker 0000000000000001: append: segment is fenced": FromPeer(1, PeerError(cause)),
		"broker 0000000000000001: seal: segment is fenced":   FromPeer(1, unnamed),
	} {
		if err.Error() != want || !errors.Is(err, storage.ErrFenced) {
			t.Errorf("got %q, want ErrFenced with message %q", err, want)
		}
	}
}
