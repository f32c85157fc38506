package client

import (
	"net/http"
	"strings"
	"time"

	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/internal/codec"
)

// discoverEvery is how often a client asks for the addresses of the brokers.
const discoverEvery = time.Minute

// discoverer learns the other brokers from any call.
type discoverer struct {
	next    connecthttp.HTTPClient
	brokers *brokers
}

// Do implements connecthttp.HTTPClient.
func (d discoverer) Do(req *http.Request) (*http.Response, error) {
	if last := d.brokers.discoveredAt.Load(); last != nil && time.Since(*last) < discoverEvery {
		return d.next.Do(req)
	}
	req.Header.Set(codec.DiscoverHeader, "1")
	res, err := d.next.Do(req)
	if err != nil {
		return nil, err
	}
	if servers := res.Header.Get(codec.ServersHeader); servers != "" {
		d.brokers.addDiscovered(strings.Fields(servers))
		d.brokers.discoveredAt.Store(new(time.Now()))
	}
	return res, nil
}
