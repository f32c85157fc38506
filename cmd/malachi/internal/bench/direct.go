package bench

import (
	"context"
	"net/http"
	"strings"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
)

// directClient calls the addresses in Config without the SDK. It follows no redirects.
type directClient struct {
	transport  *http.Transport
	credential func(context.Context) (string, error) // may be nil
}

// newDirectClient keeps one connection per producer.
func newDirectClient(cfg Config) directClient {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.TLSClientConfig = cfg.Connection.TLS.Clone()
	t.Protocols = new(http.Protocols)
	t.Protocols.SetHTTP1(true)
	t.ForceAttemptHTTP2 = false
	t.DisableCompression = true
	t.MaxIdleConns, t.MaxIdleConnsPerHost = 0, cfg.Producers+1
	t.ReadBufferSize, t.WriteBufferSize = 4<<10, 64<<10
	return directClient{t, cfg.Connection.Credential}
}

// Do implements connecthttp.HTTPClient.
func (c directClient) Do(req *http.Request) (*http.Response, error) {
	if c.credential != nil {
		secret, err := c.credential(req.Context())
		if err != nil {
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+secret)
	}
	return c.transport.RoundTrip(req)
}

func rawClient(via directClient, server string) malachiv1connect.ProduceServiceClient {
	return malachiv1connect.NewProduceServiceClient(connect.NewClient(connecthttp.NewTransport(
		via, strings.TrimRight(server, "/"),
		connecthttp.WithCodecs(codec.New(), connectproto.NewJSONCodec()), connecthttp.WithCompressors())))
}
