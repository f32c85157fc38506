package broker_test

import (
	"slices"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestClientsDiscoverBrokersAndPrimaries(t *testing.T) {
	t.Parallel()
	keys := keyFile(t, 7)
	cluster := startSecureCluster(t, []string{keys, keys, keys}, "")
	urls := slices.Sorted(slices.Values(cluster.URLs()))
	var clients []*connect.Client
	for _, url := range urls {
		clients = append(clients, connect.NewClient(connecthttp.NewTransport(cluster.ClientConfig.HTTPClient, url)))
	}
	c := cluster.Client() // its retries store the record once
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", InitialRanges: 1, Nonce: "t"})
	if err := c.Produce(t.Context(), "t", client.Record{}); err != nil {
		t.Fatal(err)
	}
	near := map[string]int{}
	for i := range clients {
		var routes *v1.GetRoutesResponse
		var cursor *v1.GetCursorResponse
		var page *v1.FetchResponse
		reader := malachiv1connect.NewFetchServiceClient(clients[i])
		testwait.NoError(t, "the broker responds", func() (err error) { // an election can fail any one call
			routes, err = malachiv1connect.NewProduceServiceClient(clients[i]).GetRoutes(t.Context(),
				&v1.GetRoutesRequest{Topic: "t"})
			if err == nil {
				cursor, err = reader.GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t"})
			}
			if err == nil {
				page, err = reader.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 10_000})
			}
			return err
		})
		for _, got := range [][]string{routes.GetServers(), cursor.GetServers()} {
			slices.Sort(got)
			if !slices.Equal(got, urls) {
				t.Errorf("broker %d names %q, want %q", i, got, urls)
			}
		}
		if len(page.GetRecords()) != 1 {
			t.Fatalf("broker %d returns %v", i, page)
		}
		near[page.GetServer()]++
	}
	if near[""] != 1 || len(near) != 2 {
		t.Errorf("one broker takes the records, and the other two name it: %v", near)
	}
}
