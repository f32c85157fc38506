package rafttransport

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"io"
	"log/slog"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/raftio"
	pb "github.com/lni/dragonboat/v4/raftpb"
	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

// serve starts a port on loopback and returns what it is sent.
func serve(t *testing.T, p *Port) (raftio.ITransport, <-chan pb.MessageBatch, <-chan pb.Chunk) {
	t.Helper()
	messages, chunks := make(chan pb.MessageBatch, 100), make(chan pb.Chunk, 100)
	tr := p.Create(config.NodeHostConfig{}, func(b pb.MessageBatch) {
		select {
		case messages <- b:
		default: // a peer that continues
		}
	}, func(c pb.Chunk) bool { chunks <- c; return true })
	if err := tr.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := tr.Close(); err != nil {
			t.Error(err)
		}
	})
	return tr, messages, chunks
}

func listen(t *testing.T, security Security) *Port {
	t.Helper()
	p, err := Listen(t.Context(), machine.OSNetwork{}, "127.0.0.1:0", security,
		slog.New(slog.NewTextHandler(t.Output(), nil)))
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func (p *Port) address() string { return p.listeners[0].Addr().String() }

// TestMessagesAndSnapshots sends small and large ones, over TLS and without.
func TestMessagesAndSnapshots(t *testing.T) {
	files := newAuthority(t)
	files.issue(1)
	for name, security := range map[string]Security{"plain": nil, "tls": files.source()} {
		t.Run(name, func(t *testing.T) {
			p := listen(t, security)
			tr, messages, chunks := serve(t, p)
			c, err := tr.GetConnection(t.Context(), p.address())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			for _, size := range []int{0, 1, 5 << 20, 100} {
				cmd := bytes.Repeat([]byte{7}, size)
				sent := pb.MessageBatch{
					DeploymentId: 3, Requests: []pb.Message{
						{Type: pb.Replicate, ShardID: 5, Entries: []pb.Entry{{Index: 9, Cmd: cmd}}},
					},
				}
				if err := c.SendMessageBatch(sent); err != nil {
					t.Fatal(err)
				}
				got := <-messages
				if got.DeploymentId != 3 || len(got.Requests) != 1 || got.Requests[0].ShardID != 5 ||
					!bytes.Equal(got.Requests[0].Entries[0].Cmd, cmd) {
					t.Fatalf("%d bytes: got %.200v", size, got)
				}
			}
			s, err := tr.GetSnapshotConnection(t.Context(), p.address())
			if err != nil {
				t.Fatal(err)
			}
			if err := s.SendChunk(pb.Chunk{ShardID: 5, Data: make([]byte, 2<<20)}); err != nil {
				t.Fatal(err)
			}
			s.Close()
			if got := <-chunks; got.ShardID != 5 || len(got.Data) != 2<<20 {
				t.Fatalf("chunk of %d bytes for group %d", len(got.Data), got.ShardID)
			}
		})
	}
}

// peers is the address book of a node of the library.
type peers struct {
	address string
	heard   chan string
}

func (p *peers) Create(string, uint64, config.TargetValidator) (raftio.INodeRegistry, error) {
	return p, nil
}
func (p *peers) Close() error              { return nil }
func (p *peers) Remove(_, _ uint64)        {}
func (p *peers) RemoveShard(_ uint64)      {}
func (p *peers) Add(_, _ uint64, t string) { p.heard <- t }
func (p *peers) Resolve(_, _ uint64) (string, string, error) {
	return p.address, p.address, nil
}

type nothing struct{}

func (nothing) Update(sm.Entry) (sm.Result, error)                                        { return sm.Result{}, nil }
func (nothing) Lookup(any) (any, error)                                                   { return nil, nil }
func (nothing) SaveSnapshot(io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error { return nil }
func (nothing) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error   { return nil }
func (nothing) Close() error                                                              { return nil }

// Released versions use dragonboat's transport.
func TestInteroperatesWithDragonboatTransport(t *testing.T) {
	inv.Covers(t, "INV-O8")
	p := listen(t, nil)
	tr, messages, _ := serve(t, p)
	there := testport.Reserve(t, 1)[0]
	book := &peers{address: p.address(), heard: make(chan string, 1000)}
	nh, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir: t.TempDir(), RTTMillisecond: 10, RaftAddress: there, DeploymentID: 4,
		Expert: config.ExpertConfig{NodeRegistryFactory: book, LogDB: config.GetTinyMemLogDBConfig()},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer nh.Close()
	members := map[uint64]dragonboat.Target{1: nh.ID(), 2: "00000000-0000-4000-8000-000000000002"}
	err = nh.StartReplica(members, false, func(uint64, uint64) sm.IStateMachine { return nothing{} },
		config.Config{ShardID: 8, ReplicaID: 1, ElectionRTT: 10, HeartbeatRTT: 1, PreVote: true})
	if err != nil {
		t.Fatal(err)
	}
	if got := <-messages; got.DeploymentId != 4 || got.Requests[0].ShardID != 8 || got.Requests[0].To != 2 {
		t.Errorf("from the library: %v", got)
	}
	c, err := tr.GetConnection(t.Context(), there)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	err = c.SendMessageBatch(pb.MessageBatch{
		DeploymentId: 4, BinVer: raftio.TransportBinVersion, SourceAddress: "a test",
		Requests: []pb.Message{{Type: pb.RequestPreVoteResp, ShardID: 8, From: 2, To: 1}},
	})
	if err != nil {
		t.Fatal(err)
	}
	for from := range book.heard {
		if from == "a test" {
			break
		}
	}
}

// exhaustedListener is a listener that is out of descriptors a few times.
type exhaustedListener struct {
	net.Listener
	times int
}

func (s *exhaustedListener) Accept() (net.Conn, error) {
	if s.times > 0 {
		s.times--
		return nil, &net.OpError{Op: "accept", Err: syscall.EMFILE}
	}
	return s.Listener.Accept()
}

func TestAcceptResumesAfterDescriptorExhaustion(t *testing.T) {
	inv.Covers(t, "INV-R15")
	p := listen(t, nil)
	address := p.address()
	p.listeners[0] = &exhaustedListener{p.listeners[0], 3}
	tr, messages, _ := serve(t, p)
	closed := &exhaustedListener{listen(t, nil).listeners[0], 3}
	closed.Close()
	tr.(*tcpTransport).accept(closed)
	if closed.times > 0 {
		t.Fatal("the accept loop ended before its listener reported that it is closed")
	}
	c, err := tr.GetConnection(t.Context(), address)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if err := c.SendMessageBatch(pb.MessageBatch{DeploymentId: 1}); err != nil {
		t.Fatal(err)
	}
	select {
	case <-messages:
	case <-time.After(20 * time.Second):
		t.Fatal("timed out waiting until the port accepts a connection")
	}
}

// authority signs certificates for loopback, each in the place of the one before.
type authority struct {
	t     *testing.T
	files transport.Files
	cert  *x509.Certificate
	key   *ecdsa.PrivateKey
}

func newAuthority(t *testing.T) *authority {
	t.Helper()
	dir := t.TempDir()
	a := &authority{
		t: t, files: transport.Files{
			CA: filepath.Join(dir, "ca"), Cert: filepath.Join(dir, "cert"), Key: filepath.Join(dir, "key"),
		},
		cert: &x509.Certificate{
			SerialNumber: big.NewInt(100), Subject: pkix.Name{CommonName: "authority"},
			NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true,
			KeyUsage: x509.KeyUsageCertSign,
		},
	}
	var err error
	if a.key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
		t.Fatal(err)
	}
	a.sign(a.files.CA, a.cert, a.key)
	return a
}

func (a *authority) sign(path string, cert *x509.Certificate, key *ecdsa.PrivateKey) {
	a.t.Helper()
	der, err := x509.CreateCertificate(rand.Reader, cert, a.cert, &key.PublicKey, a.key)
	if err != nil {
		a.t.Fatal(err)
	}
	a.write(path, "CERTIFICATE", der)
}

func (a *authority) write(path, kind string, der []byte) {
	a.t.Helper()
	if err := os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
		a.t.Fatal(err)
	}
}

// issue writes a new certificate and key.
func (a *authority) issue(serial int64) {
	a.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		a.t.Fatal(err)
	}
	a.sign(a.files.Cert, &x509.Certificate{
		SerialNumber: big.NewInt(serial), Subject: pkix.Name{CommonName: strings.Repeat("b", int(serial))},
		NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, key)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		a.t.Fatal(err)
	}
	a.write(a.files.Key, "PRIVATE KEY", der)
}

func (a *authority) source() *transport.Source {
	a.t.Helper()
	s, err := transport.Open(a.files, transport.Deps{})
	if err != nil {
		a.t.Fatal(err)
	}
	return s
}

func TestNewConnectionsUseRotatedCertificate(t *testing.T) {
	files := newAuthority(t)
	files.issue(1)
	source := files.source()
	p := listen(t, source)
	tr, _, _ := serve(t, p)
	shown := func() int64 {
		l, err := tr.(*tcpTransport).port.dial(t.Context(), p.address())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.c.Close() }()
		return l.c.(*tls.Conn).ConnectionState().PeerCertificates[0].SerialNumber.Int64()
	}
	if n := shown(); n != 1 {
		t.Fatalf("certificate %d", n)
	}
	files.issue(2)
	if changed, err := source.Reload(); !changed || err != nil {
		t.Fatalf("got %v, %v; want a change", changed, err)
	}
	if n := shown(); n != 2 {
		t.Errorf("after the renewal the port shows certificate %d", n)
	}
}

func TestAcceptsAddressesThatDragonboatRejects(t *testing.T) {
	for _, addr := range []string{"[::1]:0", "localhost:0", ":0"} {
		p, err := Listen(t.Context(), machine.OSNetwork{}, addr, nil, slog.New(slog.DiscardHandler))
		if err != nil {
			if strings.Contains(addr, "::1") && errors.Is(err, syscall.EADDRNOTAVAIL) {
				t.Skip("no IPv6 here")
			}
			t.Errorf("%s: got %v, want no error", addr, err)
			continue
		}
		if p.Number() == "" || p.Number() == "0" || !p.Validate("host_1:4043") {
			t.Errorf("%s: port %q", addr, p.Number())
		}
		if err := p.Release(); err != nil {
			t.Error(err)
		}
	}
	if _, err := Listen(t.Context(), machine.OSNetwork{}, "nonsense", nil, nil); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("nonsense: %v", err)
	}
}

// replayConn is a connection that replays fixed bytes.
type replayConn struct {
	net.Conn
	r io.Reader
}

func (s replayConn) Read(b []byte) (int, error)      { return s.r.Read(b) }
func (s replayConn) SetReadDeadline(time.Time) error { return nil }

func FuzzFrame(f *testing.F) {
	frame := append(make([]byte, headerSize), "payload"...)
	putHeader(frame, kindMessages, true)
	f.Add(frame)
	f.Add([]byte{0, 0})
	f.Add(frame[:headerSize])
	f.Fuzz(func(t *testing.T, b []byte) {
		kind, payload, err := readFrame(replayConn{r: bytes.NewReader(b)}, nil, true, 0)
		if err != nil || kind == 0 {
			return
		}
		again := append(make([]byte, headerSize), payload...)
		putHeader(again, kind, true)
		if !bytes.HasPrefix(b, again) {
			t.Errorf("%x reads as kind %d and %x", b, kind, payload)
		}
	})
}

func TestMalformedFramesAreRejectedBeforeAllocation(t *testing.T) {
	frame := append(make([]byte, headerSize), "payload"...)
	putHeader(frame, kindMessages, true)
	for i := range frame {
		bad := bytes.Clone(frame)
		bad[i] ^= 1
		if _, _, err := readFrame(replayConn{r: bytes.NewReader(bad)}, nil, true, 0); err == nil {
			t.Errorf("flipping byte %d was not detected", i)
		}
	}
}
