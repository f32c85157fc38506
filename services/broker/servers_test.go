package broker_test

import (
	"crypto/tls"
	"net/http"
	"slices"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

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
	if _, err := malachiv1connect.NewAdminServiceClient(clients[0]).CreateTopic(t.Context(), &v1.CreateTopicRequest{
		Name: "t", InitialRanges: 1,
	}); err != nil {
		t.Fatal(err)
	}
	if _, err := malachiv1connect.NewProduceServiceClient(clients[0]).Produce(t.Context(), &v1.ProduceRequest{
		Topic: "t", Records: []*v1.Record{{}},
	}); err != nil {
		t.Fatal(err)
	}
	near := map[string]int{}
	for i := range clients {
		routes, err := malachiv1connect.NewProduceServiceClient(clients[i]).GetRoutes(t.Context(),
			&v1.GetRoutesRequest{Topic: "t"})
		if err != nil {
			t.Fatal(err)
		}
		reader := malachiv1connect.NewFetchServiceClient(clients[i])
		cursor, err := reader.GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t"})
		if err != nil {
			t.Fatal(err)
		}
		for _, got := range [][]string{routes.GetServers(), cursor.GetServers()} {
			if slices.Sort(got); !slices.Equal(got, urls) {
				t.Errorf("broker %d names %q, want %q", i, got, urls)
			}
		}
		page, err := reader.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 10_000})
		if err != nil || len(page.GetRecords()) != 1 {
			t.Fatalf("%v, %v", page, err)
		}
		near[page.GetServer()]++
	}
	if near[""] != 1 || len(near) != 2 {
		t.Errorf("one broker takes the records, and the other two name it: %v", near)
	}
}
