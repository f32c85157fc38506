package ingest_test

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"connectrpc.com/grpchealth"
	common "go.opentelemetry.io/proto/otlp/common/v1"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// hookProducer calls a function in place of storing records.
type hookProducer struct {
	ingest.Appender
	hook func()
}

func (*hookProducer) NewEncoder(context.Context, string, string) (func(*batch.Record) error, error) {
	return nil, nil
}

func (*hookProducer) FindRecordLimit(context.Context, string, bool) (batch.Limit, error) {
	return batch.DefaultLimit, nil
}

func (*hookProducer) ChooseSequence(_, _, _ string, last uint64) uint64 { return last + 1 }

func (p *hookProducer) Append(context.Context, *admission.Ticket, string, produce.Request) ([]produce.Result, error) {
	p.hook()
	return nil, nil
}

func serveLocally(t *testing.T, h http.Handler, path, contentType, body string) int {
	req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, path, strings.NewReader(body))
	req.Header = http.Header{"Content-Type": {contentType}, rpc.TopicHeader: {"t"}}
	w := recorder{httptest.NewRecorder()}
	h.ServeHTTP(w, req)
	return w.Code
}

// Each of these bodies has 128 KiB, and its records take more than 10 MiB while they wait.
func TestDecodedRecordsCountAgainstTheBodyBudget(t *testing.T) {
	const tooMany = 30
	body, p := strings.Repeat("x\n", storage.MaxBatchRecords), &hookProducer{}
	h := rpc.Handler(ingest.Mount(noServices, p, nil),
		rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
	for range 2 { // the second round shows that the memory was released
		waiting, refused := 0, false
		p.hook = func() {
			if waiting++; waiting < tooMany {
				status := serveLocally(t, h, "/v1/topics/t/records", "text/plain", body)
				refused = refused || status == http.StatusTooManyRequests
			}
		}
		p.hook()
		if !refused || waiting < 10 {
			t.Fatalf("%d requests were held at once; refused: %v", waiting, refused)
		}
	}
}

func TestDecodingOTLPJSONNeedsMemory(t *testing.T) {
	body := fmt.Sprintf(`{"resourceLogs":[{"scopeLogs":[{"logRecords":[%s{}]}]}]}`, strings.Repeat("{},", 10_000))
	var h http.Handler
	services := ingest.Mount(noServices, &hookProducer{hook: func() {}}, nil)
	services.Routes = append(services.Routes, rpc.Route{
		Pattern: "POST /exhaust", Limit: storage.LimitBody,
		Serve: func(_ http.ResponseWriter, r *http.Request, _ func() ([]byte, error)) error {
			for i := 0; i < 10_000 && admission.From(r.Context()).ReserveResponse(200<<10); {
				i++
			}
			if status := serveLocally(t, h, "/v1/logs", jsonType, body); status != http.StatusTooManyRequests {
				t.Errorf("status %d without memory", status)
			}
			return nil
		},
	})
	h = rpc.Handler(services, rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
	serveLocally(t, h, "/exhaust", "", "")
	if status := serveLocally(t, h, "/v1/logs", jsonType, body); status != http.StatusOK {
		t.Errorf("status %d with memory", status)
	}
}

// hookReader is an empty reader that calls a function when it is read.
type hookReader func()

func (r hookReader) Read([]byte) (int, error) {
	r()
	return 0, io.EOF
}

// Requests that reserve in pieces can each hold a part of the budget, and all fail.
func TestALargeGRPCExportIsReservedBeforeItIsRead(t *testing.T) {
	bodies := slices.Repeat([]*common.AnyValue{textValue(strings.Repeat("x", 1000))}, 2000)
	message := marshal(t, newExport("shop", bodies...))
	c := admission.New(admission.Config{}, admission.Deps{})
	var reserved []int64 // after the prefix, and when the records are stored
	note := func() { reserved = append(reserved, c.Reserved()["requests"]) }
	h := rpc.Handler(ingest.Mount(noServices, &hookProducer{hook: note}, nil),
		rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(), Admission: c})
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
	req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, exportPath,
		io.MultiReader(iotest.OneByteReader(bytes.NewReader(prefix)), hookReader(note), strings.NewReader(message)))
	req.ProtoMajor = 2
	req.Header = http.Header{"Content-Type": {"application/grpc"}, rpc.TopicHeader: {"t"}}
	h.ServeHTTP(recorder{httptest.NewRecorder()}, req)
	if len(reserved) != 2 || reserved[0] < int64(2*len(message)) || reserved[1] != reserved[0] ||
		c.Reserved()["requests"] != 0 {
		t.Errorf("reserved %v for %d bytes, and %v afterwards", reserved, len(message), c.Reserved())
	}
}

// Connect's buffer doubles, so a message just above a power of two takes twice its size.
func TestTheSpareCapacityOfAGRPCExportIsReserved(t *testing.T) {
	if testing.Short() {
		t.Skip("converts two large requests")
	}
	const size = 33 << 20
	message := marshal(t, newExport("shop", slices.Repeat([]*common.AnyValue{
		textValue(strings.Repeat("x", size/64)),
	}, 64)...))
	var packed strings.Builder
	w, _ := gzip.NewWriterLevel(&packed, gzip.NoCompression)
	if _, err := io.WriteString(w, message); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	readMemory := func() (m runtime.MemStats) {
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&m)
		return m
	}
	for compressed, sent := range []string{message, packed.String()} {
		c, appends := admission.New(admission.Config{}, admission.Deps{}), 0
		h := rpc.Handler(ingest.Mount(noServices, &hookProducer{hook: func() { appends++ }}, nil),
			rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(), Admission: c})
		before, received := readMemory(), runtime.MemStats{}
		checkBuffer := func() {
			received = readMemory()
			if used := int64(received.HeapAlloc - before.HeapAlloc); used > c.Reserved()["requests"] {
				t.Errorf("compressed %d: %d bytes are in use, and %v reserved", compressed, used, c.Reserved())
			}
		}
		checkDecoded := func() { // Connect looks for the end of the body after it has decoded the message
			if allocated := readMemory().TotalAlloc - received.TotalAlloc; compressed == 0 && allocated > size/2 {
				t.Errorf("decoding allocated %d bytes", allocated)
			}
		}
		req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, exportPath, io.MultiReader(
			bytes.NewReader(binary.BigEndian.AppendUint32([]byte{byte(compressed)}, uint32(len(sent)))),
			strings.NewReader(sent[:len(sent)-1]), hookReader(checkBuffer),
			strings.NewReader(sent[len(sent)-1:]), hookReader(checkDecoded)))
		req.ProtoMajor = 2
		req.Header = http.Header{
			"Content-Type": {"application/grpc"}, "Grpc-Encoding": {"gzip"}, rpc.TopicHeader: {"t"},
		}
		h.ServeHTTP(recorder{httptest.NewRecorder()}, req)
		if appends == 0 {
			t.Errorf("compressed %d: nothing was stored", compressed)
		}
		runtime.KeepAlive(sent)
	}
	runtime.KeepAlive(message)
}
