package objectstore

import (
	"net"
	"net/http"
	"time"
)

// NewTransport returns an HTTP transport for a driver whose library does not provide one. It limits
// only the time to connect, because the caller's context sets the other deadlines.
func NewTransport() *http.Transport {
	return &http.Transport{
		Proxy:                 http.ProxyFromEnvironment,
		DialContext:           (&net.Dialer{Timeout: 5 * time.Second, KeepAlive: 30 * time.Second}).DialContext,
		TLSHandshakeTimeout:   10 * time.Second,
		ExpectContinueTimeout: time.Second,
		MaxIdleConns:          256,
		MaxIdleConnsPerHost:   256,
		IdleConnTimeout:       time.Minute,
		ReadBufferSize:        128 << 10,
		WriteBufferSize:       128 << 10,
		DisableCompression:    true, // objects must not be transformed
	}
}
