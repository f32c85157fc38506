package broker_test

import (
	"cmp"
	"fmt"
	"net/http"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func TestStalledSubscriberDoesNotBlockWrites(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G6", "INV-G7")
	s := clienttest.Start(t)
	c := s.Client(t, "orders")
	reader := malachiv1connect.NewFetchServiceClient(
		connect.NewClient(connecthttp.NewTransport(http.DefaultClient, s.URL())))
	request := &v1.SubscribeRequest{Topic: "orders", Encoding: v1.Encoding_TEXT, MaxBytes: 1 << 20}
	stream, err := reader.Subscribe(t.Context(), request)
	if err != nil {
		t.Fatal(err)
	}
	const records = 600 // of 64 KiB
	value := make([]byte, 64<<10)
	for i := range value {
		value[i] = 'x'
	}
	for i := range records {
		if err := c.Produce(t.Context(), "orders", client.Record{
			Key: []byte("k"), Value: fmt.Appendf(nil, "%d %s", i, value),
		}); err != nil {
			t.Fatal(err)
		}
	}
	for next, resumed := 0, false; next < records; {
		msg, err := stream.Receive()
		if err != nil && !resumed {
			// If the writes took longer than the write timeout, the broker has closed the stream.
			resumed = true
			if stream, err = reader.Subscribe(t.Context(), request); err == nil {
				continue
			}
		}
		if err != nil {
			t.Fatalf("after %d records: %v", next, err)
		}
		request.Cursor = cmp.Or(msg.GetPage().GetCursor(), request.GetCursor())
		for _, r := range msg.GetPage().GetRecords() {
			var n int
			if _, err := fmt.Sscan(r.GetValue().GetText(), &n); err != nil || n != next {
				t.Fatalf("record %d where %d belongs: %v", n, next, err)
			}
			next++
		}
	}
}
