package broker_test

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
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

// The subscribers first receive nothing, and then all of their records, which shrunken pages have
// copied out of buffers that others reuse.
func TestStalledSubscribersDoNotStopOtherReaders(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-L4")
	cluster := testcluster.New(t, 1)
	b := cluster.Brokers[0]
	b.ResponseBytes = 32 << 20
	cluster.Start()
	c := cluster.Client()
	records := make([]client.Record, 1000)
	random := rand.NewChaCha8([32]byte{})
	for i := range records {
		records[i] = client.Record{Key: []byte("k"), Value: make([]byte, 10_000)}
		_, _ = random.Read(records[i].Value)
	}
	for topic, n := range map[string]int{"history": len(records), "live": 30} {
		testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic})
		if err := c.Produce(t.Context(), topic, records[:n]...); err != nil {
			t.Fatal(err)
		}
	}

	var subscribers sync.WaitGroup
	defer subscribers.Wait()
	resume := make(chan struct{})
	defer close(resume)
	for i := range 30 {
		request := &v1.SubscribeRequest{Topic: "history", Encoding: v1.Encoding_RAW}
		if i%10 == 9 {
			request.Encoding = v1.Encoding_DATA
		}
		subscribers.Go(func() { replayLater(t, b.URL(), request, resume, records) })
	}
	testwait.Until(t, "the status names the topic", func() bool {
		status := testcluster.Call(t, c.Admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true})
		return slices.ContainsFunc(status.GetHealth().GetCauses(), func(cause *v1.HealthCause) bool {
			return cause.GetAlert() == "MalachiMemoryBudgetExhausted" && strings.Contains(cause.GetDetail(), "history")
		})
	})
	page, err := dialFetch(t, b.URL(), false).Fetch(t.Context(), &v1.FetchRequest{Topic: "live"})
	if len(page.GetRecords()) == 0 {
		t.Errorf("a fetch of another topic has no records: %v", err)
	}
}

// replayLater stalls a stream until resume is closed. Unless it is RAW, it then checks all records.
func replayLater(t *testing.T, url string, req *v1.SubscribeRequest, resume <-chan struct{}, want []client.Record) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stream, err := dialFetch(t, url, false).Subscribe(ctx, req)
	<-resume
	for err == nil && len(want) > 0 && req.GetEncoding() != v1.Encoding_RAW {
		var message *v1.SubscribeResponse
		message, err = stream.Receive()
		req.Cursor = cmp.Or(message.GetPage().GetCursor(), req.GetCursor())
		for _, r := range message.GetPage().GetRecords() {
			if !slices.Equal(r.GetValue().GetData(), want[0].Value) {
				t.Errorf("a record is wrong, with %d left", len(want))
				return
			}
			want = want[1:]
		}
		if err != nil && connect.CodeOf(err) != connect.CodeResourceExhausted { // it has stalled for too long
			stream, err = dialFetch(t, url, false).Subscribe(ctx, req)
		}
	}
	if err != nil {
		t.Error(err)
	}
}
