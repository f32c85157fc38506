package client

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"

	"github.com/malachilog/malachi/client/internal/inlinehttp"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// reloadingTransport is the client's connection pool. It starts a new pool when Config.ReloadCAs
// returns other CAs, because a TLS configuration must not change while it is in use.
type reloadingTransport struct {
	reload func() (*x509.CertPool, error)
	pool   atomic.Pointer[inlinehttp.Transport]
}

func newReloadingTransport(cfg Config) *reloadingTransport {
	t := &reloadingTransport{reload: cfg.ReloadCAs}
	t.pool.Store(newConnectionPool(cfg.TLS))
	return t
}

func newConnectionPool(secure *tls.Config) *inlinehttp.Transport {
	return &inlinehttp.Transport{Base: newHTTPTransport(secure), Selects: func(r *http.Request) bool {
		return strings.HasSuffix(r.URL.Path, malachiv1connect.ProduceServiceProduceProcedure)
	}}
}

// RoundTrip implements http.RoundTripper. A request that causes a reload still fails, and its retry
// uses the new CAs.
func (t *reloadingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	pool := t.pool.Load()
	res, err := pool.RoundTrip(r)
	if err != nil && t.reload != nil && errors.Is(classifyTLSError(err), ErrUntrusted) {
		err = errors.Join(err, t.replacePool(pool))
	}
	return res, err
}

func (t *reloadingTransport) replacePool(old *inlinehttp.Transport) error {
	roots, err := t.reload()
	if err != nil {
		return errors.New("reload the CAs: " + err.Error()) // not wrapped: the call itself is valid
	}
	secure := old.Base.TLSClientConfig.Clone()
	if roots.Equal(secure.RootCAs) {
		return nil
	}
	secure.RootCAs = roots
	if t.pool.CompareAndSwap(old, newConnectionPool(secure)) {
		old.CloseIdleConnections()
	}
	return nil
}

// CloseIdleConnections closes the idle connections of the current pool.
func (t *reloadingTransport) CloseIdleConnections() { t.pool.Load().CloseIdleConnections() }
