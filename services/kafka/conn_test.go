package kafka

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
)

// script is a connection that delivers fixed bytes, and then fails as a stalled one does.
type script struct {
	net.Conn
	in      io.Reader
	written int
}

func (s *script) Read(b []byte) (int, error) {
	if n, err := s.in.Read(b); err == nil {
		return n, nil
	}
	return 0, os.ErrDeadlineExceeded
}
func (s *script) Write(b []byte) (int, error)   { s.written += len(b); return len(b), nil }
func (*script) SetReadDeadline(time.Time) error { return nil }

// noQuorum is a control plane with an empty cache that cannot be read.
type noQuorum struct{ ControlPlane }

func (noQuorum) ReadAll(context.Context) (*metadata.Catalog, error) {
	return nil, storage.ErrUnavailable
}

func (noQuorum) CachedState() *root.State                   { return &root.State{} }
func (noQuorum) CachedTopic(string) (*metadata.Topic, bool) { return nil, false }
func (noQuorum) CheckContact(string) error                  { return nil }
func (noQuorum) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return nil, storage.ErrUnavailable
}

func newServer() *Server {
	return New(Config{Self: 1, Advertise: "localhost:1"}, Deps{
		Admission: admission.New(admission.Config{}, admission.Deps{}), ControlPlane: noQuorum{},
		Brokers: func() []placement.Broker { return []placement.Broker{{ID: 1}} },
		Observe: func(string, string, time.Duration) {}, Logger: slog.New(slog.DiscardHandler),
	})
}

// play serves input until the connection ends, and checks that no memory stays reserved.
func play(t *testing.T, s *Server, input []byte) (written int, err error) {
	socket := &script{in: bytes.NewReader(input)}
	for c := (&conn{server: s, socket: socket, in: bufio.NewReader(socket)}); err == nil; {
		err = c.serveRequest(t.Context())
	}
	for budget, n := range s.deps.Admission.Reserved() {
		if n != 0 {
			t.Errorf("%d bytes of %s stay reserved", n, budget)
		}
	}
	return socket.written, err
}

func format(req kmsg.Request, version int16) []byte {
	req.SetVersion(version)
	return new(kmsg.RequestFormatter).AppendRequest(nil, req, 1)
}

func listRequests(s *Server) (out [][]byte) {
	for key, api := range s.apis {
		for version := api.Min; version <= api.Max; version++ {
			req := key.Request()
			if p, ok := req.(*kmsg.ProduceRequest); ok {
				p.Acks = 1
				p.Topics = []kmsg.ProduceRequestTopic{
					{Topic: "t", Partitions: make([]kmsg.ProduceRequestTopicPartition, 2)},
				}
			}
			out = append(out, format(req, version))
		}
	}
	return out
}

func TestEveryAPIRefusesOversizedAndStalledRequests(t *testing.T) {
	inv.Covers(t, "INV-O10")
	s := newServer()
	for _, b := range listRequests(s) {
		if written, err := play(t, s, b); written == 0 {
			t.Errorf("%x got no response: %v", b, err)
		}
		for size, want := range map[uint32]error{9 << 20: storage.ErrTooLarge, 1 << 31: errMalformed, 4000: os.ErrDeadlineExceeded} {
			binary.BigEndian.PutUint32(b, size)
			if written, err := play(t, s, b); written > 0 || !errors.Is(err, want) {
				t.Errorf("%x: got %v, want %v", b, err, want)
			}
		}
	}
	empty := &kmsg.ProduceRequest{Topics: make([]kmsg.ProduceRequestTopic, 100_000)}
	if _, err := play(t, s, format(empty, 9)); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("a long list of topics: %v", err)
	}
}

func TestAnnouncedCredentialIsNotAllocated(t *testing.T) {
	const runs = 100
	s, stalled := newServer(), format(&kmsg.SASLAuthenticateRequest{}, 1)
	binary.BigEndian.PutUint32(stalled, maxSASLBytes)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range runs {
		play(t, s, stalled)
	}
	runtime.ReadMemStats(&after)
	if each := (after.TotalAlloc - before.TotalAlloc) / runs; each > maxSASLBytes/2 {
		t.Errorf("a connection allocates %d bytes", each)
	}
}

func TestOutageIsNotAnUnknownTopic(t *testing.T) {
	inv.Covers(t, "INV-W4")
	s, got := newServer(), ""
	s.deps.Observe = func(_, code string, _ time.Duration) { got = code }
	play(t, s, format(&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("t")}}}, 12))
	if got != "LEADER_NOT_AVAILABLE" {
		t.Errorf("got %s", got)
	}
}

func FuzzRequests(f *testing.F) {
	s := newServer()
	for _, b := range listRequests(s) {
		f.Add(b)
	}
	f.Add(append(format(&kmsg.SASLHandshakeRequest{Mechanism: "PLAIN"}, 0), "\x00\x00\x00\x04\x00u\x00p"...))
	f.Fuzz(func(t *testing.T, input []byte) { play(t, s, input) })
}
