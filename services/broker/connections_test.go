package broker_test

import (
	"fmt"
	"net"
	"net/http"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// dialFetch returns a client with a connection of its own.
func dialFetch(t *testing.T, url string, useHTTP2 bool) malachiv1connect.FetchServiceClient {
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetHTTP1(!useHTTP2)
	transport.Protocols.SetUnencryptedHTTP2(useHTTP2)
	t.Cleanup(transport.CloseIdleConnections)
	return malachiv1connect.NewFetchServiceClient(
		connect.NewClient(connecthttp.NewTransport(&http.Client{Transport: transport}, url)))
}

// leakKafkaConnection sends ApiVersions, and leaves the connection open.
func leakKafkaConnection(t *testing.T, address string) error {
	c, err := net.Dial("tcp", address)
	if err != nil {
		return err
	}
	t.Cleanup(func() { _ = c.Close() })
	if _, err := c.Write([]byte{0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0, 0}); err != nil {
		return err
	}
	_, err = c.Read(make([]byte, 1))
	return err
}

func TestLeakedConnectionsGiveWayButStreamsDoNot(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-L4")
	const limit = 256
	cluster := testcluster.NewProcesses(t, 1, testhost.Binary(t))
	b := cluster.Brokers[0]
	b.Wrap = []string{"sh", "-c", fmt.Sprintf(`ulimit -n %d && exec "$@"`, 2*limit), "sh"}
	b.Kafka = testport.Reserve(t, 1)[0]
	cluster.Start()
	c := cluster.Client()
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", Nonce: "t"})
	var streams []func() (*v1.SubscribeResponse, error)
	leaks := []func() error{func() error { return leakKafkaConnection(t, b.Kafka) }}
	for _, useHTTP2 := range []bool{false, true} {
		stream, err := dialFetch(t, b.URL(), useHTTP2).Subscribe(t.Context(), &v1.SubscribeRequest{Topic: "t"})
		if err == nil {
			_, err = stream.Receive()
		}
		if err != nil {
			t.Fatal(err)
		}
		streams = append(streams, stream.Receive)
		leaks = append(leaks, func() error {
			_, err := dialFetch(t, b.URL(), useHTTP2).Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
			return err
		})
	}

	for _, leak := range leaks {
		for range limit + 10 {
			testwait.NoError(t, "a new client is served", leak)
		}
	}
	if err := c.Produce(t.Context(), "t", client.Record{Value: []byte("x")}); err != nil {
		t.Fatal(err)
	}
	for _, receive := range streams {
		for hasRecord := false; !hasRecord; {
			message, err := receive()
			if err != nil {
				t.Fatalf("a stream was closed: %v", err)
			}
			hasRecord = len(message.GetPage().GetRecords()) > 0
		}
	}
}
