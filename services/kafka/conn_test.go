package kafka

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/transactions"
	"github.com/malachilog/malachi/storage"
)

// script is a connection that delivers fixed bytes, and then fails as a stalled one does.
type script struct {
	net.Conn
	in  io.Reader
	out []byte
}

func (s *script) Read(b []byte) (int, error) {
	if n, err := s.in.Read(b); err == nil {
		return n, nil
	}
	return 0, os.ErrDeadlineExceeded
}
func (s *script) Write(b []byte) (int, error)   { s.out = append(s.out, b...); return len(b), nil }
func (*script) SetReadDeadline(time.Time) error { return nil }

// noQuorum is a control plane with an empty cache that cannot be read.
type noQuorum struct{ ControlPlane }

func (noQuorum) ReadAll(context.Context) (*metadata.Catalog, error) {
	return nil, storage.ErrUnavailable
}

func (noQuorum) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	return nil, metadata.ErrNotApplied
}

func (noQuorum) CachedNameOf(storage.TopicUID) string       { return "" }
func (noQuorum) CachedState() *root.State                   { return &root.State{} }
func (noQuorum) CachedTopic(string) (*metadata.Topic, bool) { return nil, false }
func (noQuorum) CountContacts() (kept, lost int)            { return 1, 0 }
func (noQuorum) CheckContact(string) error                  { return nil }
func (noQuorum) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return nil, storage.ErrUnavailable
}

// noTransactions is noQuorum for the records of transactions.
type noTransactions struct{ transaction.Env }

func (noTransactions) Now() storage.Time               { return 0 }
func (noTransactions) CachedTable() *transaction.Table { return nil }
func (noTransactions) ReadTable(context.Context) (*transaction.Table, error) {
	return nil, storage.ErrUnavailable
}

func newServer() *Server {
	return New(Config{Self: 1, Advertise: "localhost:1"}, Deps{
		Gate: gate.New(gate.Config{}, gate.Deps{
			State: func() *access.State { return &access.State{} }, Logger: slog.New(slog.DiscardHandler),
		}),
		Admission: admission.New(admission.Config{}, admission.Deps{}), ControlPlane: noQuorum{},
		Transactions: &transactions.Service{Coordinator: transaction.Coordinator{Env: noTransactions{}}},
		Brokers:      func() []placement.Broker { return []placement.Broker{{ID: 1}} },
		Observe:      func(string, string, time.Duration) {}, Logger: slog.New(slog.DiscardHandler),
	})
}

// play serves input until the connection ends, and checks that no memory stays reserved.
func play(t *testing.T, s *Server, input []byte) (written int, err error) {
	socket := &script{in: bytes.NewReader(input)}
	for c := s.newConn(socket, ""); err == nil; {
		err = c.serveRequest(t.Context())
	}
	if errors.Is(err, errPanic) {
		t.Error(err)
	}
	for budget, n := range s.deps.Admission.Reserved() {
		if n != 0 {
			t.Errorf("%d bytes of %s stay reserved", n, budget)
		}
	}
	return len(socket.out), err
}

func format(req kmsg.Request, version int16) []byte {
	req.SetVersion(version)
	return new(kmsg.RequestFormatter).AppendRequest(nil, req, 1)
}

func listRequests(s *Server) (out [][]byte) {
	for key, api := range s.apis {
		for version := api.Min; version <= api.Max; version++ {
			if key == kmsg.SASLAuthenticate { // it needs a handshake
				continue
			}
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
		for size, want := range map[uint32]error{9 << 20: storage.ErrTooLarge, 1 << 31: ErrMalformed, 4000: os.ErrDeadlineExceeded} {
			if isProduce := b[5] == byte(kmsg.Produce); isProduce && size == 9<<20 {
				want = os.ErrDeadlineExceeded
			}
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

func handshake(version int16) []byte {
	return format(&kmsg.SASLHandshakeRequest{Mechanism: "PLAIN"}, version)
}

// pipe is the client's end of a connection in a synctest bubble.
type pipe struct{ net.Conn }

func dialPipe(t *testing.T, s *Server) pipe {
	client, server := net.Pipe()
	go s.serveConn(t.Context(), server, "")
	return pipe{client}
}

func (p pipe) readResponse() error {
	_, err := p.Read(make([]byte, 4096))
	return err
}

func TestCredentialCountsAgainstTheGuestBudget(t *testing.T) {
	inv.Covers(t, "INV-O10")
	framed := format(&kmsg.SASLAuthenticateRequest{}, 1)
	if written, err := play(t, newServer(), framed); written > 0 || !errors.Is(err, errNoHandshake) {
		t.Errorf("without a handshake: %v", err)
	}
	for version, stalled := range [][]byte{make([]byte, 4), framed} {
		synctest.Test(t, func(t *testing.T) {
			s, first := newServer(), handshake(int16(version))
			binary.BigEndian.PutUint32(stalled, 2*maxSASLBytes)
			if _, err := play(t, s, append(first, stalled...)); !errors.Is(err, storage.ErrTooLarge) {
				t.Errorf("an oversized credential: %v", err)
			}
			binary.BigEndian.PutUint32(stalled, maxSASLBytes)
			p := dialPipe(t, s)
			p.Write(append(first, stalled...))
			p.readResponse()
			synctest.Wait()
			during := s.deps.Admission.Reserved()["guests"]
			p.readResponse() // the read times out
			if after := s.deps.Admission.Reserved()["guests"]; during < maxSASLBytes-prefixBytes || after != 0 {
				t.Errorf("version %d holds %d bytes, and then %d", version, during, after)
			}
		})
	}
}

func TestFirstRequestHasAShortTimeout(t *testing.T) {
	whole := format(&kmsg.ApiVersionsRequest{}, 0)
	for sent, want := range map[int]time.Duration{0: 10 * time.Second, 5: 10 * time.Second, len(whole): idleTimeout} {
		synctest.Test(t, func(t *testing.T) {
			p, began := dialPipe(t, newServer()), time.Now()
			p.Write(whole[:sent])
			io.ReadAll(p)
			if time.Since(began) != want {
				t.Errorf("after %d bytes, the connection lasted %v", sent, time.Since(began))
			}
		})
	}
}

func TestRequestWaitsForDecodingMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer()
		s.deps.Admission = admission.New(admission.Config{RequestBytes: 4 << 20}, admission.Deps{})
		ctx, other, err := s.deps.Admission.Admit(
			t.Context(),
			admission.Call{Limit: storage.LimitRequest, Size: 3 << 20},
		)
		if err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(admitTimeout/2, func() { other.End(ctx, nil) })
		p, began := dialPipe(t, s), time.Now()
		p.Write(format(&kmsg.InitProducerIDRequest{TransactionalID: new(strings.Repeat("x", 16<<10))}, 0))
		if err := p.readResponse(); err != nil || time.Since(began) < admitTimeout/2 {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

func TestWatchingAConnectionKeepsItsNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer()
		Register(
			s,
			API{},
			func(ctx context.Context, c *Call, _ *kmsg.JoinGroupRequest, _ *kmsg.JoinGroupResponse) error {
				ctx, stop := c.WhileConnected(ctx)
				defer stop()
				return pause.For(ctx, 2*idleTimeout)
			},
		)
		p, join := dialPipe(t, s), format(&kmsg.JoinGroupRequest{}, 0)
		p.Write(join)
		p.Write(join)
		if err := errors.Join(p.readResponse(), p.readResponse()); err != nil {
			t.Fatal(err)
		}
		p.Write(join)
		p.Close()
		synctest.Wait()
		if s.Connections() != 0 {
			t.Error("the request outlasts its connection")
		}
	})
}

func TestOutageIsNotAnUnknownTopic(t *testing.T) {
	inv.Covers(t, "INV-W4")
	s, got := newServer(), ""
	s.deps.Observe = func(_, code string, _ time.Duration) { got = code }
	for _, topic := range []kmsg.MetadataRequestTopic{{Topic: new("t")}, {TopicID: [16]byte{1}}} {
		play(t, s, format(&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{topic}}, 12))
		if got != "LEADER_NOT_AVAILABLE" {
			t.Errorf("%+v: got %s", topic, got)
		}
	}
}

func FuzzRequests(f *testing.F) {
	s := newServer()
	for _, b := range listRequests(s) {
		f.Add(b)
	}
	f.Add(append(handshake(0), "\x00\x00\x00\x04\x00u\x00p"...))
	f.Add(append(handshake(1), format(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte("\x00u\x00p")}, 1)...))
	f.Fuzz(func(t *testing.T, input []byte) { play(t, s, input) })
}
