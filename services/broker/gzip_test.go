package broker_test

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func TestGzipRequestsAreAcceptedWithinSizeLimit(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	for name, o := range map[string][]connecthttp.Option{
		"connect": nil, "json": {connecthttp.WithProtoJSON()}, "grpc": {connecthttp.WithGRPC()},
		"grpcweb": {connecthttp.WithGRPCWeb()},
	} {
		c := connect.NewClient(connecthttp.NewTransport(&http.Client{Transport: h2()}, s.URL(),
			append(o, connecthttp.WithSendGzip())...))
		if _, err := malachiv1connect.NewAdminServiceClient(c).CreateTopic(t.Context(),
			&v1.CreateTopicRequest{Name: name}); err != nil {
			t.Fatalf("%s: got %v, want no error", name, err)
		}
		value := strings.Repeat(name, 1000)
		if _, err := malachiv1connect.NewProduceServiceClient(c).Produce(t.Context(), &v1.ProduceRequest{
			Topic: name, Records: []*v1.Record{{Value: &v1.Payload{Form: &v1.Payload_Text{Text: value}}}},
		}); err != nil {
			t.Fatalf("%s: got %v, want no error", name, err)
		}
		page, err := malachiv1connect.NewFetchServiceClient(c).Fetch(t.Context(), &v1.FetchRequest{
			Topic: name, Encoding: v1.Encoding_TEXT,
		})
		if err != nil || len(page.GetRecords()) != 1 || page.GetRecords()[0].GetValue().GetText() != value {
			t.Errorf("%s: got %v, %v; want one record with the value %q", name, page, err, value)
		}
	}
	var bomb bytes.Buffer
	z := gzip.NewWriter(&bomb)
	if _, err := io.WriteString(z, `{"topic":"json","records":[{"value":{"text":"`); err != nil {
		t.Fatal(err)
	}
	for range 64 {
		if _, err := z.Write(bytes.Repeat([]byte("a"), 1<<20)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := fmt.Fprint(z, `"}}]}`); err != nil || z.Close() != nil {
		t.Fatal(err)
	}
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.URL()+"/malachi.v1.ProduceService/Produce",
		&bomb)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Content-Encoding", "gzip")
	if code, out := answer(t, req); code != http.StatusTooManyRequests || reason(out) != "LIMIT_EXCEEDED" {
		t.Errorf("64 MiB in %d bytes: %d %v", bomb.Len(), code, out)
	}
}
