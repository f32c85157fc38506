package ingest_test

import (
	"bytes"
	"encoding/json"
	"math"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	collogs "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	common "go.opentelemetry.io/proto/otlp/common/v1"
	logs "go.opentelemetry.io/proto/otlp/logs/v1"
	resource "go.opentelemetry.io/proto/otlp/resource/v1"
	rpcstatus "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

const protobufType = "application/x-protobuf"

// findDocBlock returns the code block of docs/data/ingestion.md that contains a text.
func findDocBlock(t *testing.T, text string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/data/ingestion.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}
	t.Fatalf("no code block has %q", text)
	return ""
}

func textValue(s string) *common.AnyValue {
	return &common.AnyValue{Value: &common.AnyValue_StringValue{StringValue: s}}
}

func arrayValue(values ...*common.AnyValue) *common.AnyValue {
	return &common.AnyValue{Value: &common.AnyValue_ArrayValue{ArrayValue: &common.ArrayValue{Values: values}}}
}

func newExport(service string, bodies ...*common.AnyValue) *collogs.ExportLogsServiceRequest {
	scope := &logs.ScopeLogs{}
	for _, body := range bodies {
		scope.LogRecords = append(scope.LogRecords, &logs.LogRecord{Body: body})
	}
	return &collogs.ExportLogsServiceRequest{ResourceLogs: []*logs.ResourceLogs{{
		Resource:  &resource.Resource{Attributes: []*common.KeyValue{{Key: "service.name", Value: textValue(service)}}},
		ScopeLogs: []*logs.ScopeLogs{scope},
	}}}
}

func marshal(t *testing.T, m proto.Message) string {
	t.Helper()
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func exportOverGRPC(
	t *testing.T, base, topic string, req *collogs.ExportLogsServiceRequest,
) (*collogs.ExportLogsServiceResponse, error) {
	t.Helper()
	conn, err := grpc.NewClient(strings.TrimPrefix(base, "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	return collogs.NewLogsServiceClient(conn).Export(
		metadata.AppendToOutgoingContext(t.Context(), rpc.TopicHeader, topic), req)
}

// readBodies returns the field body of each new record.
func (p *topic) readBodies(t *testing.T) (bodies []string) {
	t.Helper()
	for _, record := range p.readNew(t) {
		var log struct{ Body json.RawMessage }
		if err := json.Unmarshal([]byte(strings.TrimPrefix(record, "shop=")), &log); err != nil {
			t.Fatalf("%.200s: got %v, want no error", record, err)
		}
		bodies = append(bodies, string(log.Body))
	}
	return bodies
}

func TestOTLPJSONGivesTheDocumentedRecord(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	const request = `{"resourceLogs":[{"future":1,
	"resource":{"attributes":[{"key":"service.name","value":{"stringValue":"shop"}}]},
	"scopeLogs":[{"scope":{"name":"checkout","version":"1.2"},"logRecords":[{
	"timeUnixNano":"1769860800000000001","severityNumber":17,"severityText":"ERROR","flags":1,
	"traceId":"5B8EFFF798038103D269B633813FC60C","spanId":"eee19b7ec3c1b174","body":{"stringValue":"payment declined"},
	"attributes":[{"key":"order.id","value":{"intValue":"9007199254740993"}},{"key":"retry","value":{"boolValue":true}}]
	}]}]}]}`
	res := post(
		t,
		p.base+"/v1/logs",
		jsonType,
		compress(t, request),
		rpc.TopicHeader,
		"logs",
		"Content-Encoding",
		"gzip",
	)
	if res.status != http.StatusOK || res.body != "{}" || res.header.Get("Content-Type") != jsonType {
		t.Fatalf("got %+v, want status 200 and an empty JSON object", res)
	}
	want := bytes.NewBufferString("shop=")
	if err := json.Compact(want, []byte(findDocBlock(t, "severity_number"))); err != nil {
		t.Fatal(err)
	}
	if got := p.readNew(t); !slices.Equal(got, []string{want.String()}) {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	last := post(t, p.base+"/malachi.v1.FetchService/ReadLast", jsonType, `{"topic":"logs"}`)
	if !regexp.MustCompile(`[ ,]"time": ?"2026-01-31T12:00:00.000000001Z"`).MatchString(last.body) {
		t.Errorf("the record lacks the time of the event: %s", last.body)
	}
}

func TestOTLPPartialSuccess(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	deep := textValue("")
	for range storage.LimitJSONDepth.Max + 1 {
		deep = arrayValue(deep)
	}
	number := func(f float64) *common.AnyValue {
		return &common.AnyValue{Value: &common.AnyValue_DoubleValue{DoubleValue: f}}
	}
	req := newExport("shop", textValue("a\"\n"), textValue(strings.Repeat("x", storage.MaxRecordBytes-300)), deep, nil,
		arrayValue(number(0.5), number(math.NaN()), number(math.Inf(-1)), arrayValue(),
			&common.AnyValue{Value: &common.AnyValue_IntValue{IntValue: -1}},
			&common.AnyValue{Value: &common.AnyValue_BytesValue{BytesValue: []byte{0xff}}},
			&common.AnyValue{Value: &common.AnyValue_KvlistValue{KvlistValue: &common.KeyValueList{
				Values: []*common.KeyValue{{Key: "k"}, {Value: textValue("")}},
			}}}))
	req.ResourceLogs[0].ScopeLogs[0].LogRecords[1].SeverityText = strings.Repeat("x", 100)
	want := []string{`"a\"\n"`, "null", `[0.5,"NaN","-Infinity",[],-1,"/w==",{"k":null,"":""}]`}
	check := func(protocol string, res *collogs.ExportLogsServiceResponse, err error) {
		t.Helper()
		partial := res.GetPartialSuccess()
		if got := p.readBodies(t); err != nil || !slices.Equal(got, want) || partial.GetRejectedLogRecords() != 2 ||
			!strings.HasPrefix(partial.GetErrorMessage(), "log record 1: record of") {
			t.Errorf("%s: stored %.100q, response %v, %v", protocol, got, res, err)
		}
	}
	res, err := exportOverGRPC(t, p.base, "logs", req)
	check("gRPC", res, err)
	res = &collogs.ExportLogsServiceResponse{}
	body := post(t, p.base+"/v1/logs", protobufType, marshal(t, req), rpc.TopicHeader, "logs").body
	check("HTTP", res, proto.Unmarshal([]byte(body), res))

	// The Collector does not validate strings.
	latin1 := strings.Replace(marshal(t, newExport("shop", textValue("cafe"))), "cafe", "caf\xe9", 1)
	post(t, p.base+"/v1/logs", protobufType, latin1, rpc.TopicHeader, "logs")
	if got := p.readBodies(t); !slices.Equal(got, []string{"\"caf\ufffd\""}) {
		t.Errorf("stored %q", got)
	}
}

func TestOTLPPermanentErrorsStoreNothing(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	req := newExport("shop", textValue("a"))
	good := marshal(t, req)
	repeated := newExport("shop", make([]*common.AnyValue, 300)...)
	repeated.ResourceLogs[0].ScopeLogs[0].Scope = &common.InstrumentationScope{Name: strings.Repeat("x", 1e6)}
	for _, c := range []struct {
		topic, contentType, body string
		status                   int
		message                  string
	}{
		{"", protobufType, good, 400, "Malachi-Topic is missing"},
		{"none", protobufType, good, 404, "not found"},
		{"logs", protobufType, good + good[:9], 400, "not an OTLP"},
		{"logs", protobufType, marshal(t, repeated), 413, "OTLP request with records"},
		{"logs", jsonType, `{"resourceLogs":1}`, 400, "not OTLP/JSON"},
		{"logs", jsonType, `{"resourceLogs":[` + strings.Repeat("{},", 1<<20) + "{}]}", 413, "objects"},
		{"logs", "text/plain", good, 400, "want application/x-protobuf"},
	} {
		res := post(t, p.base+"/v1/logs", c.contentType, c.body, rpc.TopicHeader, c.topic)
		var failure rpcstatus.Status
		err := json.Unmarshal([]byte(res.body), &failure)
		if c.contentType == protobufType {
			err = proto.Unmarshal([]byte(res.body), &failure)
		}
		if err != nil || res.status != c.status || !strings.Contains(failure.GetMessage(), c.message) {
			t.Errorf("%s: got %d %q, %v; want status %d and the text %q",
				c.message, res.status, res.body, err, c.status, c.message)
		}
	}
	for topic, want := range map[string]codes.Code{"": codes.InvalidArgument, "none": codes.NotFound} {
		if _, err := exportOverGRPC(t, p.base, topic, req); status.Code(err) != want {
			t.Errorf("topic %q: %v", topic, err)
		}
	}
	if got := p.readNew(t); len(got) > 0 {
		t.Errorf("%d records are stored", len(got))
	}
}

// JavaScript writes half a surrogate pair as an escape, for example after truncating an attribute.
func TestOTLPJSONWithInvalidUnicodeIsStored(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	for _, text := range []string{`cut \ud83d`, "cut \xe9"} {
		res := post(t, p.base+"/v1/logs", jsonType,
			`{"resourceLogs":[{"scopeLogs":[{"logRecords":[{"body":{"stringValue":"`+text+`"}}]}]}]}`,
			rpc.TopicHeader, "logs")
		if got := p.readNew(t); len(got) != 1 || !strings.Contains(got[0], `"body":"cut `+"\ufffd"+`"`) {
			t.Errorf("%q: %+v stored %q", text, res, got)
		}
	}
}
