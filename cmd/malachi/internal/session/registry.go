package session

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// maxRegistryResponse exceeds what the registry can hold.
const maxRegistryResponse = 64 << 20

// Registry returns a client of the cluster's built-in schema registry.
func (s *Session) Registry() *schemaclient.Client { return schemaclient.New(registryDoer{s}, "") }

type registryDoer struct{ session *Session }

// Do implements schemaclient.Doer. It waits for rate limits, and for a registry that is
// unavailable.
func (d registryDoer) Do(req *http.Request) (res *http.Response, err error) {
	ctx := req.Context()
	for began := time.Now(); ; {
		const op = "call the schema registry"
		err = d.session.callWithRetry(ctx, CallTimeout, op, req, func(ctx context.Context) error {
			res, err = d.send(ctx, req) //nolint:bodyclose // the caller closes it
			return err
		})
		if err != nil {
			return nil, err
		}
		seconds, _ := strconv.Atoi(res.Header.Get("Retry-After"))
		delay := max(time.Duration(seconds)*time.Second, 4*startupPollInterval)
		isRepeatable := res.StatusCode == http.StatusTooManyRequests ||
			(res.StatusCode == http.StatusServiceUnavailable && req.Method != http.MethodDelete)
		if !isRepeatable || time.Since(began)+delay > CallTimeout {
			return res, nil
		}
		_ = pause.For(ctx, delay) // the next call reports a cancellation
	}
}

// send makes one attempt, and reads its response before ctx ends.
func (d registryDoer) send(ctx context.Context, req *http.Request) (_ *http.Response, err error) {
	if req = req.WithContext(ctx); req.GetBody != nil {
		if req.Body, err = req.GetBody(); err != nil {
			return nil, err
		}
	}
	res, err := d.session.CallRegistry(req)
	if err != nil {
		return nil, err
	}
	body, err := io.ReadAll(io.LimitReader(res.Body, maxRegistryResponse))
	_ = res.Body.Close() // it was only read
	res.Body = io.NopCloser(bytes.NewReader(body))
	return res, err
}

// NewTransport returns a transport to a server outside the cluster. It trusts the CAs in a file, or
// those of the system for "".
func NewTransport(caFile string) (*http.Transport, error) {
	secure, err := target{ca: caFile}.tlsConfig()
	return &http.Transport{TLSClientConfig: secure, Proxy: http.ProxyFromEnvironment}, err
}
