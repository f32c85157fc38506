package ingest_test

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/grpchealth"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// scriptedProducer returns its results in turn, and then repeats the last.
type scriptedProducer struct {
	ingest.Appender
	results   []error
	sequences []uint64
	names     []string
}

func (*scriptedProducer) NewEncoder(context.Context, string, string) (func(*batch.Record) error, error) {
	return nil, nil
}

func (*scriptedProducer) FindRecordLimit(context.Context, string, bool) (batch.Limit, error) {
	return batch.DefaultLimit, nil
}

func (*scriptedProducer) ChooseSequence(_, _, _ string, last uint64) uint64 { return last + 1 }

func (p *scriptedProducer) Append(
	_ context.Context,
	_ *admission.Ticket,
	_ string,
	req produce.Request,
) ([]produce.Result, error) {
	p.sequences, p.names = append(p.sequences, req.Sequence), append(p.names, req.Producer)
	return nil, p.results[min(len(p.sequences), len(p.results))-1]
}

func (p *scriptedProducer) handler() http.Handler {
	return rpc.Handler(ingest.Mount(noServices, p, nil),
		rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
}

// recorder supports the read deadlines that the body limit sets.
type recorder struct{ *httptest.ResponseRecorder }

func (recorder) SetReadDeadline(time.Time) error { return nil }

func TestProduceFailuresGiveRetryableStatuses(t *testing.T) {
	twoChunks := strings.Repeat("x\n", storage.MaxBatchRecords+1)
	unknown := storage.ErrOutcomeUnknown
	for name, c := range map[string]struct {
		body      string
		results   []error
		status    int
		sequences []uint64 // after removing consecutive repeats
		uncertain bool
	}{
		"overload":          {"x", []error{storage.ErrOverloaded, nil}, 429, []uint64{1}, false},
		"full disk":         {"x", []error{storage.ErrDiskFull, nil}, 429, []uint64{1}, false},
		"missing policy":    {"x", []error{storage.ErrPolicyUnresolved}, 503, []uint64{1}, false},
		"failover":          {"x", []error{unknown, storage.ErrOverloaded, nil}, 200, []uint64{1}, false},
		"outage":            {"x", []error{unknown, storage.ErrUnavailable}, 503, []uint64{1}, true},
		"bug":               {"x", []error{errors.New("secret")}, 500, []uint64{1}, false},
		"second chunk late": {twoChunks, []error{nil, storage.ErrOverloaded, nil}, 200, []uint64{1, 2}, false},
		"second chunk lost": {twoChunks, []error{nil, storage.ErrDiskFull}, 429, []uint64{1, 2}, true},
		"deleted topic":     {twoChunks, []error{nil, storage.ErrTopicNotFound}, 404, []uint64{1, 2}, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, w := &scriptedProducer{results: c.results}, recorder{httptest.NewRecorder()}
			p.handler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodPost,
				"/v1/topics/t/records", strings.NewReader(c.body)))
			body, retryable := w.Body.String(), c.status == 429 || c.status == 503
			if w.Code != c.status || (w.Header().Get("Retry-After") != "") != retryable ||
				strings.Contains(body, `"outcomeUnknown":true`) != c.uncertain || strings.Contains(body, "secret") {
				t.Errorf("%s: got %d %v %s, want status %d, Retry-After: %t, an unknown outcome: %t, and no secret",
					name, w.Code, w.Header(), body, c.status, retryable, c.uncertain)
			}
			if !slices.Equal(slices.Compact(p.sequences), c.sequences) || len(slices.Compact(p.names)) != 1 {
				t.Errorf("%s: sequences %v of producers %q", name, p.sequences, p.names)
			}
		})
	}
}

// OTLP exporters retry resource_exhausted only if it has RetryInfo.
func TestOverloadIsRetryableOverGRPC(t *testing.T) {
	p := &scriptedProducer{results: []error{storage.ErrOverloaded, nil}}
	server := httptest.NewUnstartedServer(p.handler())
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	defer server.Close()
	_, err := exportOverGRPC(t, server.URL, "t", newExport("shop", nil))
	if status.Code(err) != codes.ResourceExhausted ||
		!slices.ContainsFunc(status.Convert(err).Details(), func(d any) bool {
			info, ok := d.(*errdetails.RetryInfo)
			return ok && info.GetRetryDelay().AsDuration() > 0
		}) {
		t.Errorf("got %v", err)
	}
	if _, err := exportOverGRPC(t, server.URL, "t", newExport("shop", nil)); err != nil {
		t.Fatal(err)
	}
	server.Close()
	if p.names[0] != p.names[1] || p.sequences[0] >= p.sequences[1] {
		t.Errorf("the producer is not reused with a new sequence: %q, %d", p.names, p.sequences)
	}
}
