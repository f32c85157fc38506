package client

import (
	"fmt"
	"net"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"
)

// A server that was paused beyond its header timeout rejects existing connections after reading
// only part of the request. That response says nothing about the request itself.
func TestHalfReadRequestIsRetried(t *testing.T) {
	var asked atomic.Int32
	front, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	back, err := url.Parse(newFake(0).serve(t))
	if err != nil {
		t.Fatal(err)
	}
	s := httptest.NewUnstartedServer(httputil.NewSingleHostReverseProxy(back))
	_ = s.Listener.Close()
	s.Listener = headerTimeoutListener{front, &asked}
	s.Start()
	defer s.Close()
	c, err := New(Config{Servers: []string{s.URL}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(t.Context()) }()
	consumer, err := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	for _, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
	}
	if asked.Load() < 2 {
		t.Error("the fault did not happen")
	}
}

// headerTimeoutListener responds to the first connection as net/http does after a header timeout.
type headerTimeoutListener struct {
	net.Listener
	asked *atomic.Int32
}

func (l headerTimeoutListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil || l.asked.Add(1) > 1 {
		return c, err
	}
	if _, err := c.Read(make([]byte, 14)); err != nil {
		return nil, err
	}
	_, err = fmt.Fprint(c, "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: "+
		"close\r\n\r\n400 Bad Request")
	if err != nil {
		return nil, err
	}
	if err := c.(*net.TCPConn).CloseWrite(); err != nil {
		return nil, err
	}
	return l.Accept()
}
