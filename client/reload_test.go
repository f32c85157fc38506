package client

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestClientFollowsAChangeOfCA(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/proto")
	}))
	defer server.Close()
	var file atomic.Pointer[x509.CertPool]
	file.Store(x509.NewCertPool())
	c, err := New(Config{
		Servers: []string{server.URL}, TLS: &tls.Config{RootCAs: file.Load()},
		ReloadCAs: func() (*x509.CertPool, error) { return file.Load(), nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(t.Context()) }()
	call := func() *Error {
		_, err := c.Admin().ListTopics(t.Context(), &malachiv1.ListTopicsRequest{})
		return AsError("list topics", err)
	}
	if err := call(); err == nil || !errors.Is(err, ErrUntrusted) || !err.Temporary() {
		t.Fatalf("with the old CA: %v", err)
	}
	renewed := x509.NewCertPool()
	renewed.AddCert(server.Certificate())
	file.Store(renewed)
	_ = call() // it causes the reload
	if err := call(); err != nil {
		t.Errorf("with the new CA: %v", err)
	}
}
