package sdk

import (
	"net/http"
	"slices"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// The SDK and the API return the same record IDs, even when a read starts within a page.
func TestRecordIDs(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t, "t")
	if err := c.Produce(t.Context(), "t", client.Record{Key: []byte("a")}, client.Record{Key: []byte("a")},
		client.Record{Key: []byte("b")}); err != nil {
		t.Fatal(err)
	}
	conn := connecthttp.NewTransport(http.DefaultClient, s.URL(), connecthttp.WithCodecs(connectproto.NewBinaryCodec()))
	page, err := malachiv1connect.NewFetchServiceClient(connect.NewClient(conn)).Fetch(t.Context(),
		&malachiv1.FetchRequest{Topic: "t"})
	if err != nil {
		t.Fatal(err)
	}
	var want []string
	for _, r := range page.GetRecords() {
		want = append(want, r.GetId())
	}
	var got []string
	from := client.Earliest()
	for len(got) < len(want) { // one record at a time, resuming after the previous one
		k, err := c.Consume("t", client.ConsumeConfig{From: from, IDs: true})
		if err != nil {
			t.Fatal(err)
		}
		for r, err := range k.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			got = append(got, r.ID)
			break
		}
		from = client.Cursor(k.Cursor())
	}
	slices.Sort(got)
	if len(slices.Compact(slices.Clone(got))) != 3 {
		t.Errorf("record IDs are not unique: %q", got)
	}
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("the SDK says %q, the API %q", got, want)
	}
}
