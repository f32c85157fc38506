package ingest_test

import (
	"archive/zip"
	"bytes"
	"compress/flate"
	"compress/zlib"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/grpchealth"
	"github.com/klauspost/compress/zstd"
	common "go.opentelemetry.io/proto/otlp/common/v1"

	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/storage"
)

const exportPath = "/opentelemetry.proto.collector.logs.v1.LogsService/Export"

func compressZstd(t *testing.T, text string) string {
	t.Helper()
	w, err := zstd.NewWriter(nil)
	if err != nil {
		t.Fatal(err)
	}
	return string(w.EncodeAll([]byte(text), nil))
}

func compressDeflate(t *testing.T, text string, header bool) string {
	t.Helper()
	var out bytes.Buffer
	var w io.WriteCloser = zlib.NewWriter(&out)
	if !header {
		w, _ = flate.NewWriter(&out, flate.BestSpeed)
	}
	if _, err := io.WriteString(w, text); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	return out.String()
}

func exportFrame(t *testing.T, h http.Handler, topic, encoding, message string) (status string) {
	t.Helper()
	frame := append(binary.BigEndian.AppendUint32([]byte{1}, uint32(len(message))), message...)
	req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, exportPath, bytes.NewReader(frame))
	req.ProtoMajor = 2
	req.Header = http.Header{
		"Content-Type": {"application/grpc"}, "Grpc-Encoding": {encoding}, rpc.TopicHeader: {topic},
	}
	w := recorder{httptest.NewRecorder()}
	h.ServeHTTP(w, req)
	res := w.Result()
	defer res.Body.Close()
	return res.Header.Get("Grpc-Status") + res.Trailer.Get("Grpc-Status")
}

func TestOneLineNeverCostsTheOthers(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	const a, b = `{"id":"a"}`, `{"id":"b"}`
	for _, bad := range []string{
		`{}`, `{"id":`, "[", "{", "]", "text", strings.Repeat("x", storage.MaxRecordBytes+1),
		`{"id":"` + strings.Repeat("x", 1<<17) + `"}`, "\x1f\x8b\x08\x00", "PK\x03\x04", "\xff\xfea", "a\x00b\x00",
	} {
		for position := range 3 {
			body := strings.Join(slices.Insert([]string{a, b}, position, bad), "\n") + "\n"
			for _, contentType := range []string{curlType, "text/plain", ndjson, jsonType} {
				res := post(t, p.url+"?key_field=id&on_error=skip", contentType, body)
				want := fmt.Sprintf(`{"stored":2,"skipped":1,"firstError":"line %d: `, position+1)
				if got := p.readNew(t); !strings.HasPrefix(res.body, want) ||
					!slices.Equal(got, []string{"a=" + a, "b=" + b}) {
					t.Errorf("%.40q as %s: %s stored %.40q", body, contentType, res.body, got)
				}
			}
		}
	}
}

func TestSkippedLinesAreCountedOnceInALargeBody(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	res := post(t, p.url+"?on_error=skip", ndjson, "x\n"+strings.Repeat("1\n", storage.MaxBatchRecords+1)+"x")
	if !strings.HasPrefix(res.body, `{"stored":65537,"skipped":2,`) || len(p.readNew(t)) != 65537 {
		t.Errorf("got %+v, want 65537 stored and 2 skipped records", res)
	}
}

func TestFragmentsAreNoPlainSuccess(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	const warning = `"warning":"the body was stored line by line, but it seems to be a JSON array`
	for _, c := range []struct{ contentType, body, want string }{
		{"text/plain", "[\n  {\"a\": 1}\n]\n", warning},
		{curlType, "[\nstarted\n", "starts like JSON"},
		{ndjson, "{}\n{\n  \"a\": [\n    1\n  ]\n}\n{}\n", `{"stored":2,"skipped":5,`},
		{jsonType, "[INFO] started\n{\"a\":\"cut\n{}\n", `{"stored":1,"skipped":2,`},
		{jsonType, "\xff\xfe[\x001\x00,\x00\"\x00\x3d\xd8\"\x00]\x00", `{"stored":1,"skipped":1,`}, // damaged UTF-16
		{jsonType, `{"a":"cut`, `{"stored":0,"skipped":1,`},
	} {
		if res := post(t, p.url+"?on_error=skip", c.contentType, c.body); !strings.Contains(res.body, c.want) {
			t.Errorf("%q: got %s, want the text %q", c.body, res.body, c.want)
		}
	}
}

func TestSkippingDoesNotSplitDocumentsOrArchives(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	expectRefusal := func(body string, contentTypes ...string) {
		t.Helper()
		for _, contentType := range contentTypes {
			want, got := post(t, p.url, contentType, body), post(t, p.url+"?on_error=skip", contentType, body)
			if got.status != http.StatusBadRequest || got.body != want.body {
				t.Errorf("%.40q as %s: got %s, want %s", body, contentType, got.body, want.body)
			}
		}
	}
	const object = `{"id":1}`
	expectRefusal("["+strings.Repeat(object+",", 999)+"{]", curlType, jsonType)
	expectRefusal("[1,2,,3]", jsonType)
	expectRefusal(object+object+"{", jsonType)
	expectRefusal("["+object+","+object+"]\nx\n", curlType, jsonType)
	expectRefusal(object+"\n{\n  \"a\": [\n    1\n  ],\n}\n", jsonType)
	for _, document := range []string{
		"[\n{},\n]", "[\n  {id: 1},\n  " + object + "\n]\n", "{\"Records\": [\n" + object + ",\n" + object + "\n",
	} {
		expectRefusal(document, curlType, jsonType, ndjson)
	}

	var log, archive strings.Builder
	for i := range 2000 {
		fmt.Fprintln(&log, "request", i*7919)
	}
	w := zip.NewWriter(&archive)
	file, err := w.CreateHeader(&zip.FileHeader{Name: "app.log", Method: zip.Store})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.WriteString(file, log.String()); err != nil || w.Close() != nil {
		t.Fatal("cannot write the archive")
	}
	zipped := compress(t, log.String())
	for _, body := range []string{
		archive.String(), zipped[:len(zipped)/2], zipped[:20], zipped[:20] + "\nab", "PK\x03\x04\n\x01\x02\n\xff\n",
	} {
		expectRefusal(body, curlType, "text/plain", ndjson)
	}
	if got := p.readNew(t); len(got) > 0 {
		t.Errorf("stored %.40q", got)
	}
}

func TestEncodingsAndCharsets(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	for _, c := range []struct{ charset, encoding, body string }{
		{"utf-8", "zstd", compressZstd(t, "café\n"+strings.Repeat(" ", 9<<20))},
		{"utf-8", "deflate", compressDeflate(t, "café", true)},
		{"utf-8", "deflate", compressDeflate(t, "café", false)},
		{"ISO-8859-1", "", "caf\xe9"},
		{"ISO-8859-1", "", "\ufeffcafé"},
		{"latin-1", "", "caf\xe9"},
		{"us-ascii", "", "café"},
		{"utf_8", "", "café"},
		{"ISO-8859-1", "", "\xff\xfec\x00a\x00f\x00\xe9\x00"},
		{`"UTF-16BE"`, "", "\x00c\x00a\x00f\x00\xe9"},
	} {
		res := post(t, p.url, "text/plain; charset="+c.charset, c.body, "Content-Encoding", c.encoding)
		if got := p.readNew(t); !slices.Equal(got, []string{"café"}) {
			t.Errorf("%s %s: %s stored %q", c.charset, c.encoding, res.body, got)
		}
	}
	const hugeWindow = "\x28\xb5\x2f\xfd\x00\x88\x09\x00\x00a" // 128 MiB
	if res := post(t, p.url, "", hugeWindow, "Content-Encoding", "zstd"); !strings.Contains(res.body, "window") {
		t.Errorf("got %+v, want the text %q", res, "window")
	}
}

func TestUndecodableBytesCostOnlyTheirRecord(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	for _, c := range []struct {
		charset, body, want string
		skipped             bool
	}{
		{"shift_jis", "\x82\xa0\n\x82", "あ", true},
		{"windows-1253", "\xe1\n\xd2", "α", true},
		{"utf-16le", "a\x00\n\x00\x3d\xd8", "a", true},
		{"utf-16", "\xff\xfea\x00\n\x00b", "a", true},
		{"cp437", "a\ncaf\x82", "a", true},
		{"utf-16le", "a\x00\xfd\xff", "a\ufffd", false},
		{"ISO-2022-JP", "\x1b$B$\"\x1b(B", "あ", false},
		{"ISO-8859-1", "\xe9\x00", "é\x00", false},
		{"ISO-8859-1", "a\né", "a", true},
		{"windows-1251", "a\nда", "a", true},
		{"utf-8", "\ufffd\n\xe9", "\ufffd", true},
		{"gbk", "\xcf\xb5\xcd\xb3 ok", "系统 ok", false}, // it is valid UTF-8 too
	} {
		res := post(t, p.url+"?on_error=skip", "text/plain; charset="+c.charset, c.body)
		if got := p.readNew(t); !slices.Equal(got, []string{c.want}) ||
			strings.Contains(res.body, `"skipped":1,"firstError":"line 2: `) != c.skipped {
			t.Errorf("%q in %s: %s stored %q", c.body, c.charset, res.body, got)
		}
	}
	res := post(t, p.base+"/v1/logs", jsonType+"; charset=windows-1253",
		`{"resourceLogs":[{"scopeLogs":[{"logRecords":[`+
			"{\"body\":{\"stringValue\":\"\xe1\"}},{\"body\":{\"stringValue\":\"\xd2\"}}]}]}]}",
		rpc.TopicHeader, "logs")
	if got := p.readBodies(t); !slices.Equal(got, []string{`"α"`}) || !strings.Contains(res.body, "log record 1: ") {
		t.Errorf("%s stored %q", res.body, got)
	}
}

func TestOTLPOverGRPCAcceptsLargeAndCompressedRequests(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	bodies := slices.Repeat([]*common.AnyValue{textValue(strings.Repeat("x", 1100))}, 8192)
	if _, err := exportOverGRPC(t, p.base, "logs", newExport("shop", bodies...)); len(p.readNew(t)) != len(bodies) {
		t.Errorf("the records are not stored: %v", err)
	}
	appends, message := 0, marshal(t, newExport("shop", textValue("a")))
	h := rpc.Handler(ingest.Mount(noServices, &hookProducer{hook: func() { appends++ }}, nil),
		rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
	for encoding, packed := range map[string]string{
		"gzip": compress(t, message), "zstd": compressZstd(t, message), "deflate": compressDeflate(t, message, true),
	} {
		appends = 0
		if status := exportFrame(t, h, "t", encoding, packed); status != "0" || appends != 1 {
			t.Errorf("%s: status %s after %d appends", encoding, status, appends)
		}
	}
}

func TestOTLPJSONRecordsAreJudgedSingly(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	const rejected = ""
	braces := strings.Repeat("{", 600_000)
	var records, want []string
	for _, c := range [][2]string{
		{`{"attributes":[{"key":"v","value":{"intValue":18446744073709552000}}]}`, rejected},
		{`7`, rejected},
		{`{"traceId":"d269b633813fc60c"}`, `"trace_id":"d269b633813fc60c"`},
		{`{"span_id":"7uGbfsPBsXQ="}`, `"span_id":"eee19b7ec3c1b174"`},
		{`{"spanId":"19b7ec3c1b174"}`, `{"malachi.invalid_span_id":"19b7ec3c1b174"}`},
		{`{"spanId":"","traceId":null}`, `"attributes":{},`},
		{`{"attributes":[{"key":"a"},{"key":"b"},{"key":"a","value":{"intValue":2}}]}`, `{"b":null,"a":2}`},
		{`{"body":{"stringValue":"\"` + braces + `"}}`, braces},
		{`{"body":{"stringValue":"` + braces + `"}}`, braces},
	} {
		records = append(records, c[0])
		if c[1] != rejected {
			want = append(want, c[1])
		}
	}
	res := post(t, p.base+"/v1/logs", jsonType, `{"resourceLogs":[{"scopeLogs":[{"logRecords":[`+
		strings.Join(records, ",")+`]}]},{"scopeLogs":[{"logRecords":[{},{}]}],"resource":1}]}`,
		rpc.TopicHeader, "logs")
	var response struct {
		PartialSuccess struct{ RejectedLogRecords, ErrorMessage string }
	}
	if err := json.Unmarshal([]byte(res.body), &response); err != nil ||
		response.PartialSuccess.RejectedLogRecords != "4" ||
		!strings.HasPrefix(response.PartialSuccess.ErrorMessage, "log record 0: it is not valid OTLP/JSON") {
		t.Errorf("got %+v, want RejectedLogRecords 4 and the prefix %q",
			res, "log record 0: it is not valid OTLP/JSON")
	}
	if got := p.readNew(t); !slices.EqualFunc(got, want, strings.Contains) {
		t.Errorf("stored %.300q", got)
	}
}

type countedMetrics map[string]int

func (m countedMetrics) IngestRejected(cause string, records int) { m["rejected "+cause] += records }

func (m countedMetrics) IngestRefused(cause string) { m["refused "+cause]++ }

func TestLossesAreCountedAndLoggedWithoutRecordData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log process.Log
		metrics := countedMetrics{}
		reporter := ingest.NewReporter(slog.New(slog.NewTextHandler(&log, nil)), metrics)
		h := rpc.Handler(ingest.Mount(noServices, &hookProducer{hook: func() {}}, reporter),
			rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
		const secret = `{"resourceLogs":[{"scopeLogs":[{"logRecords":[{},{"flags":"secret"}]}]}]}`
		for range 3 {
			serveLocally(t, h, "/v1/logs", jsonType, secret)
			serveLocally(t, h, "/v1/topics/t/records", "text/plain", strings.Repeat("secret", 1<<18))
			exportFrame(t, h, "", "gzip", compress(t, ""))
		}
		synctest.Sleep(time.Minute)
		serveLocally(t, h, "/v1/topics/t/records?on_error=skip", ndjson, "1\nsecret\nsecret")
		want := countedMetrics{
			"rejected invalid": 5, "rejected too_large": 0, "refused too_large": 3, "refused invalid": 3,
		}
		if !maps.Equal(metrics, want) {
			t.Errorf("counted %v", metrics)
		}
		if text := log.String(); strings.Count(text, "\n") != 4 || strings.Contains(text, "secret") ||
			!strings.Contains(text, `topic=t cause=invalid error="line 2: it is not one JSON value" suppressed=2`) {
			t.Errorf("logged %s", text)
		}
	})
}

// guestGate admits every caller as a guest.
type guestGate struct{ admission.Pass }

func (g guestGate) Admit(ctx context.Context, _ admission.Call) (context.Context, admission.Pass, error) {
	return ctx, g, nil
}

func (guestGate) Terms() admission.Terms { return admission.Terms{Guest: true} }

func (guestGate) End(_ context.Context, err error) error { return err }

// A message is decoded before it is authorized.
func TestAMalformedExportOfAGuestCountsAsDenied(t *testing.T) {
	for want, gate := range map[string]admission.Gate{"refused invalid": nil, "refused denied": guestGate{}} {
		metrics, log := countedMetrics{}, slog.New(slog.DiscardHandler)
		h := rpc.Handler(ingest.Mount(noServices, nil, ingest.NewReporter(log, metrics)), rpc.Deps{
			Logger: log, Health: grpchealth.NewStaticChecker(),
			Admission: admission.New(admission.Config{}, admission.Deps{Gate: gate}),
		})
		exportFrame(t, h, "t", "gzip", compress(t, "\xff"))
		if !maps.Equal(metrics, countedMetrics{want: 1}) {
			t.Errorf("counted %v, want %s", metrics, want)
		}
	}
}

func TestRefusalsBeforeAdmissionAreCountedAndLogged(t *testing.T) {
	const records, page, grpcType = "/v1/topics/t/records", "https://other.example", "application/grpc"
	for _, c := range []struct{ method, url, header, value, want string }{
		{"POST", "http://other.example" + records, "", "", `allowed_hosts does not include \"other.example\"`},
		{"POST", "http://other.example/v1/logs", "", "", "allowed_hosts"},
		{"POST", "http://other.example" + exportPath, "", "", "allowed_hosts"},
		{"POST", records, "Origin", page, "allowed_origins"},
		{"POST", "/v1/logs", "Origin", page, "allowed_origins"},
		{"OPTIONS", records, "Origin", page, "allowed_origins"},
		{"POST", exportPath, "Grpc-Encoding", "snappy", `compression \"snappy\"`},
		{"POST", exportPath, "Content-Type", "text/plain", `Content-Type \"text/plain\"`},
		{"POST", exportPath, "Grpc-Timeout", "soon", "timeout"},
		// These lose no records.
		{"POST", exportPath, "", "", ""},
		{"POST", records, "Content-Type", "text/plain", ""},
		{"OPTIONS", records, "Origin", "http://localhost:3000", ""},
		{"GET", "http://other.example" + records, "", "", ""},
		{"POST", "http://other.example/malachi.v1.AdminService/ListTopics", "", "", ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			var log process.Log
			metrics := countedMetrics{}
			reporter := ingest.NewReporter(slog.New(slog.NewTextHandler(&log, nil)), metrics)
			h := rpc.Handler(ingest.Mount(noServices, &hookProducer{hook: func() {}}, reporter), rpc.Deps{
				Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(),
				Hosts: rpc.HostsOf("localhost:0", "example.com", nil, nil), // the default of httptest
			})
			body := "a line"
			if c.url == exportPath {
				message := marshal(t, newExport("shop", textValue("a")))
				body = string(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))) + message
			}
			const requests = 300
			for i := range requests { // each names another topic
				topic := fmt.Sprint("t", i)
				url := strings.Replace(c.url, "/t/", "/"+topic+"/", 1)
				req := httptest.NewRequestWithContext(t.Context(), c.method, url, strings.NewReader(body))
				req.ProtoMajor = 2
				req.Header = http.Header{"Content-Type": {grpcType}, "Access-Control-Request-Method": {"POST"}}
				if url == c.url {
					req.Header.Set(rpc.TopicHeader, topic)
				}
				req.Header.Set(c.header, c.value)
				h.ServeHTTP(recorder{httptest.NewRecorder()}, req)
			}
			want, lines := countedMetrics{"refused denied": requests}, 100
			if c.want == "" {
				want, lines = nil, 0
			}
			if text := log.String(); !maps.Equal(metrics, want) || strings.Count(text, "\n") != lines ||
				!strings.Contains(text, c.want) || (lines > 0 && !strings.Contains(text, "topic=t7 ")) {
				t.Errorf("%v: counted %v and logged %.300s", c, metrics, text)
			}
		})
	}
}
