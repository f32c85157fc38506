package broker_test

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const testProducer = "0123456789abcdef"

// numberedRequest has keyed and keyless records whose values increase with the sequence.
func numberedRequest(sequence uint64, records int) *v1.ProduceRequest {
	req := &v1.ProduceRequest{Topic: "t", Producer: testProducer, Sequence: sequence}
	for i := range records {
		r := &v1.Record{Value: rpc.Payload(fmt.Appendf(nil, "%03d-%05d", sequence, i), v1.Encoding_TEXT)}
		if i%5 != 0 {
			r.Key = rpc.Payload(fmt.Append(nil, i%23), v1.Encoding_TEXT)
		}
		req.Records = append(req.Records, r)
	}
	return req
}

// splitAsBroker returns the parts that a broker would send to the ranges for a request.
func splitAsBroker(t *testing.T, req *v1.ProduceRequest, routes []*v1.Route) []batch.Part {
	t.Helper()
	sum := sha256.Sum256([]byte(req.GetProducer()))
	options := batch.Options{Producer: storage.ProducerID(sum[:16]), Sequence: req.GetSequence()}
	var b batch.Builder
	for _, r := range req.GetRecords() {
		record, err := rpc.RecordFrom(r, 1)
		if err == nil {
			err = b.Add(&record, batch.KeylessPosition(options.Producer, options.Sequence))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	data, err := b.Build(nil, options)
	if err != nil {
		t.Fatal(err)
	}
	var into []storage.Slice
	for _, r := range routes {
		into = append(into, storage.Slice{Prefix: r.GetSlice().GetPrefix(), Depth: uint8(r.GetSlice().GetDepth())})
	}
	parts, err := batch.Split(data, into)
	if err != nil {
		t.Fatal(err)
	}
	return parts
}

func TestResentRecordsAreStoredOnceAndInOrder(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	admin := s.Client(t, "t").Admin()
	transport := connect.NewClient(connecthttp.NewTransport(http.DefaultClient, s.URL()))
	produce := malachiv1connect.NewProduceServiceClient(transport)
	send := func(req *v1.ProduceRequest) *v1.ProduceResult {
		t.Helper()
		res, err := produce.Produce(t.Context(), req)
		if err != nil || len(res.GetResults()) != 1 || res.GetResults()[0].GetError() != nil {
			t.Fatal(res, err)
		}
		return res.GetResults()[0]
	}
	const each = 50
	sizes := []int32{4, 1, 2, 8, 2, 2, 4, 1, 8, 1}
	random := rand.New(rand.NewPCG(1, 2))
	for i, ranges := range sizes {
		req := numberedRequest(uint64(i), each)
		routes, err := produce.GetRoutes(t.Context(), &v1.GetRoutesRequest{Topic: "t"})
		if err != nil || routes.GetLevel() != uint32(storage.CurrentLevel) {
			t.Fatal(routes, err)
		}
		for _, part := range splitAsBroker(t, req, routes.GetRoutes()) {
			if random.IntN(2) == 0 { // the first attempt reaches only some ranges
				send(&v1.ProduceRequest{Topic: "t", Batches: [][]byte{part.Data}})
			}
		}
		for attempt, ranges := range []int32{ranges, max(ranges/2, 1), ranges} {
			if _, err := admin.UpdateTopic(
				t.Context(),
				&v1.UpdateTopicRequest{Name: "t", Ranges: &ranges},
			); err != nil {
				t.Fatal(err)
			}
			if r := send(req); r.GetRecordCount() != each || (attempt > 0 && !r.GetDuplicate()) {
				t.Errorf("request %d, attempt %d: %v", i, attempt, r)
			}
		}
	}
	seen, last := map[string]bool{}, map[string]string{}
	for req := (&v1.FetchRequest{Topic: "t", WantAtTail: true}); ; {
		page, err := malachiv1connect.NewFetchServiceClient(transport).Fetch(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range page.GetRecords() {
			key, value := string(r.GetKey().GetData()), string(r.GetValue().GetData())
			if seen[value] || (key != "" && value < last[key]) {
				t.Errorf("%s is duplicated or out of order", value)
			}
			seen[value], last[key] = true, value
		}
		req.Cursor = page.GetCursor()
		if page.GetAtTail() {
			break
		}
	}
	if len(seen) != len(sizes)*each {
		t.Errorf("%d records, want %d", len(seen), len(sizes)*each)
	}

	full := numberedRequest(100, storage.MaxBatchRecords) // every other field is set too
	full.AllowPartial = true
	send(full)
}

func TestInvalidProducerIsRejected(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	s.Client(t, "t")
	for fields, want := range map[string]string{
		`"records":[{}],"sequence":1`:                                  "producer has 0 characters",
		`"records":[{}],"producer":"web"`:                              "producer has 3 characters",
		`"records":[{}],"producer":"` + strings.Repeat("x", 129) + `"`: "producer has 129 characters",
		`"batches":["AAAA"],"producer":"` + testProducer + `"`:         "apply only to records",
	} {
		code, out := post(t, s, "ProduceService/Produce", `{"topic":"t",`+fields+`}`)
		if code != http.StatusBadRequest || !strings.Contains(fmt.Sprint(out["message"]), want) {
			t.Errorf("%s: got %d %v, want status 400 and the text %q", fields, code, out, want)
		}
	}
}
