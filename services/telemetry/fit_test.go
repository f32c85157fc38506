package telemetry

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"unicode/utf8"

	logspb "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	metricspb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	tracepb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// latin1 is not UTF-8, and repaired is how it must arrive.
const latin1, repaired = "m\xfcnchen", "m\uFFFDnchen"

// receiver counts the strings in the requests that it accepts.
type receiver struct {
	mu       sync.Mutex // a test holds it to make the receiver slow
	strings  map[string]int
	requests int
}

func (r *receiver) accept(request proto.Message) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requests++
	_ = protorange.Range(request.ProtoReflect(), func(path protopath.Values) error {
		if s, isString := path.Index(-1).Value.Interface().(string); isString {
			r.strings[s]++
		}
		return nil
	})
}

// count returns how many strings with a suffix have arrived.
func (r *receiver) count(suffix string) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for s, times := range r.strings {
		if strings.HasSuffix(s, suffix) {
			n += times
		}
	}
	return n
}

// withReceivers runs a test with each protocol. Both receivers have gRPC's default limit of 4 MiB.
// Exports happen only when the test flushes them, or when a batch is full.
func withReceivers(t *testing.T, test func(*testing.T, *receiver)) {
	for protocol, serve := range map[string]func(*testing.T, *receiver) string{
		"grpc": serveGRPC, "http/protobuf": serveHTTP,
	} {
		t.Run(protocol, func(t *testing.T) {
			r := &receiver{strings: map[string]int{}}
			t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", serve(t, r))
			t.Setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
			for _, delay := range []string{"METRIC_EXPORT_INTERVAL", "BLRP_SCHEDULE_DELAY", "BSP_SCHEDULE_DELAY"} {
				t.Setenv("OTEL_"+delay, "3600000")
			}
			test(t, r)
		})
	}
}

// newRequest returns the request message of an HTTP path or a gRPC method.
func newRequest(path string) proto.Message {
	switch {
	case strings.Contains(path, "logs"):
		return &logspb.ExportLogsServiceRequest{}
	case strings.Contains(path, "metrics"):
		return &metricspb.ExportMetricsServiceRequest{}
	}
	return &tracepb.ExportTraceServiceRequest{}
}

func serveGRPC(t *testing.T, r *receiver) string {
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		request := newRequest(method)
		if err := stream.RecvMsg(request); err != nil {
			return err
		}
		r.accept(request)
		return stream.SendMsg(&logspb.ExportLogsServiceResponse{}) // all empty responses are alike
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return "http://" + listener.Addr().String()
}

func serveHTTP(t *testing.T, r *receiver) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, call *http.Request) {
		request := newRequest(call.URL.Path)
		body, err := io.ReadAll(http.MaxBytesReader(w, call.Body, 4<<20))
		if err != nil || proto.Unmarshal(body, request) != nil {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		r.accept(request)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func mustFlush(t *testing.T, flush func(context.Context) error) {
	t.Helper()
	if err := flush(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestInvalidTextDropsNoLogLine(t *testing.T) {
	withReceivers(t, func(t *testing.T, r *receiver) {
		lines := NewLog(slog.NewTextHandler(new(strings.Builder), nil))
		m, log := openedAs(t, 0, Config{Log: lines}), slog.New(lines)
		log.Info("before")
		log.Info(latin1)
		log.Info("value", "topic", latin1)
		log.Info("key", latin1, 1)
		log.Info("error", "error", errors.New(latin1))
		log.Info("group", slog.Group("g", "topic", latin1))
		log.With("topic", latin1).Info("derived value")
		log.With("error", errors.New(latin1)).Info("derived error")
		log.WithGroup(latin1).Info("derived group", "n", 1)
		log.Info("after")
		mustFlush(t, m.logs.processor.ForceFlush)
		if r.count("before") != 1 || r.count("after") != 1 || r.count(repaired) != 8 {
			t.Errorf("got %v, want the first and last lines, and 8 repaired strings", r.strings)
		}
	})
}

func TestLargeLogLinesArrive(t *testing.T) {
	withReceivers(t, func(t *testing.T, r *receiver) {
		lines := NewLog(slog.NewTextHandler(new(strings.Builder), nil))
		m, log := openedAs(t, 0, Config{Log: lines}), slog.New(lines)
		for range 100 {
			log.Info("large", "request", strings.Repeat("x", 100_000)+" whole")
		}
		log.Info("too large", "request", strings.Repeat("é", 3<<20), "user", "still here")
		mustFlush(t, m.logs.processor.ForceFlush)
		whole, truncated, later := r.count(" whole"), r.count("é"+truncationMark), r.count("still here")
		if whole != 100 || truncated != 1 || later != 1 {
			t.Errorf("got %d whole and %d truncated lines, and %d later attributes; want 100, 1 and 1",
				whole, truncated, later)
		}
	})
}

func TestMetricsOfTheMostTopicsWithTheLongestNamesArrive(t *testing.T) {
	withReceivers(t, func(t *testing.T, r *receiver) {
		t.Setenv("OTEL_RESOURCE_ATTRIBUTES", "city=m%FCnchen")
		m := opened(t, 0)
		m.Identify(Identity{ClusterName: strings.Repeat("c", 64), Zone: latin1})
		m.topics.name.Store(new(func(id storage.TopicUID) (string, bool) {
			name, _ := topicName(id)
			return fmt.Sprintf("%249s", name+" topic"), true
		}))
		for i := range maxSeries {
			m.Produced(uid(i), 1, 1, "ok", 0)
			m.Fetched(uid(i), 1, 1, 0, nil)
		}
		mustFlush(t, m.provider.ForceFlush)
		if got, want := r.count(" topic"), maxSeries*len(counters); got != want || r.count(repaired) == 0 {
			t.Errorf("got %d points and %d repaired attributes, want %d and some", got, r.count(repaired), want)
		}
	})
}

// Requests are sent one after another, so many small ones would delay the next export.
func TestMetricsOfOrdinaryTopicsTakeOneRequest(t *testing.T) {
	withReceivers(t, func(t *testing.T, r *receiver) {
		m := opened(t, 1000)
		for i := range 500 {
			m.Produced(uid(i), 1, 1, "ok", 0)
		}
		mustFlush(t, m.provider.ForceFlush)
		if r.count("orders") < 1000 || r.requests != 1 {
			t.Errorf("got %d points of groups in %d requests, want one request", r.count("orders"), r.requests)
		}
	})
}

func TestRefusedRequestFailsTheExportButNotItsOtherRequests(t *testing.T) {
	refused, sent := errors.New("refused"), 0
	fill := func(f *fitter, item int) int {
		f.bytes = maxRequestBytes
		return item
	}
	err := exportFitted(t.Context(), []int{1, 2, 3}, fill, func(context.Context, []int) error {
		if sent++; sent == 1 {
			return refused
		}
		return nil
	})
	if !errors.Is(err, refused) || sent != 3 {
		t.Errorf("got %v after %d requests, want the refusal after 3", err, sent)
	}
}

func TestWhatASlowCollectorMissesIsCounted(t *testing.T) {
	withReceivers(t, func(t *testing.T, r *receiver) {
		const items = 2 * defaultQueueSize
		var warnings bytes.Buffer
		lines := NewLog(slog.NewTextHandler(new(strings.Builder), nil))
		m := openedAs(t, 0, Config{Log: lines})
		m.logs.guard.log = slog.New(slog.NewJSONHandler(&warnings, nil)) // the signals share it
		r.mu.Lock()
		for range items {
			slog.New(lines).Info("one of the logs")
			_, span := m.traces.tracer.Start(t.Context(), "one of the traces")
			span.End()
		}
		r.mu.Unlock()
		mustFlush(t, m.logs.processor.ForceFlush)
		mustFlush(t, m.traces.provider.ForceFlush)
		for _, signal := range []string{"logs", "traces"} {
			dropped := 0
			warning := regexp.MustCompile(`accept ` + signal + ` .*"dropped":(\d+)`)
			for _, match := range warning.FindAllStringSubmatch(warnings.String(), -1) {
				n, _ := strconv.Atoi(match[1])
				dropped += n
			}
			if arrived := r.count("one of the " + signal); dropped == 0 || arrived+dropped != items {
				t.Errorf("%s: %d arrived and %d were dropped, want %d in all", signal, arrived, dropped, items)
			}
		}
	})
}

func TestSpansWithInvalidTextAndLargeTraceStatesArrive(t *testing.T) {
	var members []string
	for i := range 32 {
		members = append(members, fmt.Sprintf("k%0200d=%0256d", i, i))
	}
	withReceivers(t, func(t *testing.T, r *receiver) {
		m := opened(t, 0)
		const calls = 400
		for range calls {
			request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", nil)
			request.Header.Set("Traceparent", parent+"01")
			request.Header.Set("Tracestate", strings.Join(members, ","))
			_, end := m.traces.StartCall(request)
			end(admission.Refusal{Method: "/" + latin1, User: latin1, Reason: "INVALID_ARGUMENT", Limit: latin1})
		}
		mustFlush(t, m.traces.provider.ForceFlush)
		// Each span has the text in its name, its status and two attributes.
		if texts, states := r.count(repaired), r.count(members[31]); texts != 4*calls || states != calls {
			t.Errorf("got %d repaired strings and %d trace states, want %d and %d", texts, states, 4*calls, calls)
		}
	})
}

func FuzzFittedTextIsValid(f *testing.F) {
	f.Add(latin1, 0)
	f.Add(strings.Repeat("€", 1000), maxItemText)
	f.Fuzz(func(t *testing.T, text string, used int) {
		fit := fitter{bytes: min(max(used, 0), 2*maxItemText)}
		got := fit.text(text)
		if !utf8.ValidString(got) || (utf8.ValidString(text) && len(text) <= 1024 && got != text) {
			t.Errorf("%q became %q", text, got)
		}
	})
}
