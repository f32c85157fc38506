package broker_test

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func TestRejectionsNameLimitAndRecord(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	s.Client(t, "t")
	x := func(n int) string { return strings.Repeat("x", n) }
	for record, wants := range map[string][]string{
		`{"value":{"text":"` + x(1<<20+1) + `"}}`: {
			"limit:record_bytes", "limit_bytes:1048576", "actual_bytes:", "record_index:1",
		},
		`{"key":{"text":"` + x(1<<16+1) + `"}}`: {
			"limit:key_bytes", "actual_bytes:65537", "record_index:1",
		},
		`{"headers":[{"key":"` + x(257) + `"}]}`:            {"limit:header_key_bytes", "record_index:1"},
		`{"headers":[{}` + strings.Repeat(",{}", 64) + `]}`: {"limit:headers", "actual_headers:65", "record_index:1"},
		`{"value":{"json":1766645407000000001}}`:            {"record 1: ", "outside", "record_index:1"},
		`{"value":{"json":0.12345678901234567891}}`:         {"record 1: ", "more digits"},
		`{"value":{"text":"` + x(10<<20) + `"}}`:            {"limit:request_bytes", "8388608"},
		"{\"value\":{\"text\":\"M\xfcller\"}}":              {"invalid_argument", "iconv"},
	} {
		_, out := post(t, s, "ProduceService/Produce", `{"topic":"t","records":[{},`+record+`]}`)
		for _, want := range wants {
			if !strings.Contains(fmt.Sprint(out), want) {
				t.Errorf("%.40q: no %q in %v", record, want, out)
			}
		}
	}
	if _, out := post(t, s, "AdminService/CreateTopic",
		`{"name":"u","labels":{"a":"`+x(1025)+`"}}`); !strings.Contains(fmt.Sprint(out), "limit:label_value_bytes") {
		t.Errorf("a long label: %v", out)
	}
}

// The defaults of grpcio and others: 4 MiB a message, nested at most 100 deep.
func TestJSONPagesFitBinaryClients(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	nested := func(n int) client.Record {
		return client.Record{Value: []byte(strings.Repeat(`{"a":`, n) + "1" + strings.Repeat("}", n))}
	}
	numbers := func(n int) client.Record { return client.Record{Value: []byte("[1" + strings.Repeat(",1", n) + "]")} }
	records := append([]client.Record{nested(30), nested(31), numbers(400_000)},
		slices.Repeat([]client.Record{numbers(500)}, 1000)...)
	for i := range records {
		records[i].Key = []byte("k")
	}
	if err := s.Client(t, "t").Produce(t.Context(), "t", records...); err != nil {
		t.Fatal(err)
	}
	fetch := malachiv1connect.NewFetchServiceClient(connect.NewClient(connecthttp.NewTransport(http.DefaultClient,
		s.URL())))
	req := &v1.FetchRequest{Topic: "t", Encoding: v1.Encoding_JSON}
	for read := 0; read < len(records); {
		page, err := fetch.Fetch(t.Context(), req)
		if err != nil || proto.Size(page) > 4<<20 {
			t.Fatalf("a page of %d bytes: %v", proto.Size(page), err)
		}
		for _, r := range page.GetRecords() {
			if isText := r.GetValue().GetText() == string(records[read].Value); isText != (read == 1 || read == 2) {
				t.Errorf("record %d is text: %v", read, isText)
			}
			read++
		}
		req.Cursor = page.GetCursor()
	}
}

func TestStreamsPassProxies(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	s.Client(t, "t")
	const request = `{"topic":"t","start":{"latest":true},"heartbeatMs":60000}`
	subscribe := func(contentType string) *http.Response {
		beforeHeartbeat := &http.Client{Timeout: 50 * time.Second}
		body := append([]byte{0, 0, 0, 0, byte(len(request))}, request...)
		res, err := beforeHeartbeat.Post(s.URL()+"/malachi.v1.FetchService/Subscribe", contentType,
			bytes.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { res.Body.Close() })
		return res
	}
	res := subscribe("application/connect+json")
	frames := bufio.NewReader(res.Body)
	frames.Discard(5)
	if first, err := frames.ReadString('}'); !strings.Contains(first, `"cursor"`) {
		t.Errorf("first message %q: %v", first, err)
	}
	events, err := http.Get(s.URL() + "/v1/topics/t/events?key=k")
	if err != nil {
		t.Fatal(err)
	}
	defer events.Body.Close()
	for _, h := range []http.Header{res.Header, subscribe("application/grpc-web+json").Header, events.Header} {
		if h.Get("X-Accel-Buffering") != "no" || h.Get("Cache-Control") != "no-store, no-transform" {
			t.Errorf("a proxy would buffer or compress a stream with the headers %v", h)
		}
	}
	if text, _ := io.ReadAll(subscribe("application/json").Body); !bytes.Contains(text, []byte("waitMs")) {
		t.Errorf("plain JSON: %q", text)
	}
}
