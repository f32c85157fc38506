package broker_test

import (
	"crypto/tls"
	"net/http"
	"slices"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func TestClientsDiscoverBrokersAndPrimaries(t *testing.T) {
	t.Parallel()
	files, pool := certificates(t)
	keys := keyFile(t, 7)
	brokers, _ := startSecureCluster(t, files, []string{keys, keys, keys}, &logs{})
	hc := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}}
	var urls []string
	var clients []*connect.Client
	for _, b := range brokers {
		api, _ := b.URLs()
		urls = append(urls, api)
		clients = append(clients, connect.NewClient(connecthttp.NewTransport(hc, api)))
	}
	slices.Sort(urls)
	c, err := client.New(client.Config{Servers: urls, HTTPClient: hc}) // its retries store the record once
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(t.Context()) }()
	if err := createInCluster(t.Context(), c, "t", 1); err != nil {
		t.Fatal(err)
	}
	if err := c.Produce(t.Context(), "t", client.Record{}); err != nil {
		t.Fatal(err)
	}
	near := map[string]int{}
	for i := range clients {
		var routes *v1.GetRoutesResponse
		var cursor *v1.GetCursorResponse
		var page *v1.FetchResponse
		reader := malachiv1connect.NewFetchServiceClient(clients[i])
		retryUntilOK(t, func() (err error) { // an election can fail any one call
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
			if slices.Sort(got); !slices.Equal(got, urls) {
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
