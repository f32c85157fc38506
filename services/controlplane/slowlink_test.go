package controlplane

import (
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/raft"
)

// slowWriter delays each write while slow is set.
type slowWriter struct {
	io.Writer
	slow *atomic.Bool
}

func (w slowWriter) Write(b []byte) (int, error) {
	if w.slow.Load() {
		<-time.After(raft.ReadAttempt / 3)
	}
	return w.Writer.Write(b)
}

// startSlowLink returns an address whose connections are forwarded to target.
func startSlowLink(t *testing.T, target string, slow *atomic.Bool) string {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(slowWriter{to, slow}, from)
		_ = to.Close()
	}
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			out, err := new(net.Dialer).DialContext(t.Context(), "tcp", target)
			if err != nil {
				_ = in.Close()
				continue
			}
			go forward(out, in)
			go forward(in, out)
		}
	}()
	return l.Addr().String()
}

// A follower's read takes four messages, so on these links it always outlasts raft.ReadAttempt.
func TestReadsSucceedOnSlowLinks(t *testing.T) {
	t.Parallel()
	cl := newCluster(t)
	var slow atomic.Bool
	for range 3 {
		p := cl.add()
		link := startSlowLink(t, p.cfg.RaftAddress, &slow)
		cl.set(func() { cl.book[p.id] = link })
		cl.start(p)
	}
	cl.settled(3, 0)
	slow.Store(true)
	for _, p := range cl.nodes {
		if _, err := p.cp.ReadState(t.Context()); err != nil {
			t.Fatal(err)
		}
		testwait.NoError(t, "the members are read", func() error {
			_, err := p.cp.host.Membership(t.Context(), raft.RootShard)
			return err
		})
	}
}
