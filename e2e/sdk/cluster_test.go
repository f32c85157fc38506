package sdk

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func TestNoFailoverIntoAnotherCluster(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-P11")
	own, other := clienttest.Start(t), clienttest.Start(t)
	own.Client(t, "orders")
	other.Client(t, "orders")
	refused := make(chan struct{}, 1)
	c, err := client.New(client.Config{
		Servers: []string{strings.TrimPrefix(own.URL(), "http://"), other.URL()}, Lanes: 1,
		OnServerChange: func(change client.ServerChange) {
			if errors.Is(change.Err, client.ErrWrongCluster) {
				refused <- struct{}{}
			}
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	record := client.Record{Key: []byte("k")}
	if err := errors.Join(c.Produce(t.Context(), "orders", record), own.Stop()); err != nil {
		t.Fatal(err)
	}
	stored := make(chan error, 1)
	go func() { stored <- c.Produce(t.Context(), "orders", record) }()
	select {
	case err := <-stored:
		t.Fatalf("the write ended while its cluster was down: %v", err)
	case <-refused:
	}
	if err := errors.Join(own.Restart(), <-stored); err != nil {
		t.Fatal(err)
	}
	defer http.DefaultClient.CloseIdleConnections()
	for server, want := range map[*clienttest.Server]int{own: 2, other: 0} {
		fetch := malachiv1connect.NewFetchServiceClient(connect.NewClient(connecthttp.NewTransport(http.DefaultClient,
			server.URL())))
		page, err := fetch.Fetch(t.Context(), &v1.FetchRequest{Topic: "orders"})
		if err != nil || len(page.GetRecords()) != want {
			t.Errorf("%d records, want %d: %v", len(page.GetRecords()), want, err)
		}
	}
}

// The proxy stands for a tunnel: the broker advertises another address than the client was given.
func TestAdminCallsDiscoverBrokers(t *testing.T) {
	t.Parallel()
	broker, err := url.Parse(clienttest.Start(t).URL())
	if err != nil {
		t.Fatal(err)
	}
	defer http.DefaultClient.CloseIdleConnections()
	for _, disabled := range []bool{false, true} {
		tunnel := httptest.NewServer(httputil.NewSingleHostReverseProxy(broker))
		c, err := client.New(client.Config{Servers: []string{tunnel.URL}, DisableDiscovery: disabled})
		if err != nil {
			t.Fatal(err)
		}
		for range 3 { // through the tunnel, into the closed tunnel, and then elsewhere
			_, err = c.Admin().GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{})
			tunnel.Close()
		}
		if (err != nil) != disabled {
			t.Errorf("DisableDiscovery %v: %v", disabled, err)
		}
		c.Close(t.Context())
	}
}
