package replica

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
)

// gatedConn holds back what arrives while its broker's gate is locked.
type gatedConn struct {
	net.Conn
	b *node
}

func (c gatedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.b.gate.RLock()
		defer c.b.gate.RUnlock()
	}
	return n, err
}

// ship sends batches of the test's segment to a broker on a link of its own.
func (c *cluster) ship(link *wire.Link, batches ...[]byte) (answer *intrav1.SegmentAnswer, err error) {
	done := make(chan struct{})
	link.Ship([]*intrav1.SegmentAppend{{Segment: rpc.SegmentKey(id), Batches: batches}},
		func(answers []*intrav1.SegmentAnswer, e error) {
			err = e
			if e == nil {
				answer = answers[0]
			}
			close(done)
		})
	<-done
	return answer, err
}

// linkTo returns a new link to a broker, once it has a stream.
func (c *cluster) linkTo(b storage.BrokerID) *wire.Link {
	from := c.brokers[0]
	link := &wire.Link{Peers: from.deps.Peers, Work: from.work, Logger: from.deps.Logger, From: 1, Boot: 1, To: b}
	c.untilStreamed(c.brokers[b-1], func() { _, _ = c.ship(link) })
	return link
}

// untilStreamed repeats send until it causes no unary call to b.
func (c *cluster) untilStreamed(b *node, send func()) {
	testwait.Until(c.t, "a stream is open", func() bool {
		before := b.ships.Load()
		send()
		return b.ships.Load() == before
	})
}

func TestFollowerWithoutAStreamGetsUnaryCalls(t *testing.T) {
	c := newCluster(t, 3, Config{})
	p, streamed, unary := c.brokers[0], c.brokers[1], c.brokers[2]
	unary.noStream.Store(true)
	seg := c.open(3, 1, 2, 3)
	c.untilStreamed(streamed, func() { c.must(p, seg, "first") })
	streamed.ships.Store(0)
	unary.ships.Store(0)
	base := storage.Offset(unary.end())
	var all []<-chan outcome
	for i := range 50 {
		all = append(all, c.send(p, seg, fmt.Sprint(i)))
	}
	for i, done := range all {
		if o := <-done; o.err != nil || o.a.Base != base+storage.Offset(i) {
			t.Fatalf("record %d: %+v", i, o)
		}
	}
	if streamed.ships.Load() != 0 || unary.ships.Load() == 0 {
		t.Errorf(
			"%d unary calls to the follower with a stream, %d to the other",
			streamed.ships.Load(),
			unary.ships.Load(),
		)
	}
}

func TestStreamAcknowledgesOnlyDurableBatches(t *testing.T) {
	inv.Covers(t, "INV-D3")
	for _, size := range []int{10, 40_000} {
		c := newCluster(t, 2, Config{})
		p, f := c.brokers[0], c.brokers[1]
		seg := c.open(2, 1, 2)
		c.untilStreamed(f, func() { c.must(p, seg, "first") })
		var failed atomic.Bool
		f.disk.Inject(func(op faultfs.Op) error {
			if op.Kind != faultfs.Write {
				return nil
			}
			failed.Store(true)
			return errors.New("the disk is broken")
		})
		waits := c.send(p, seg, strings.Repeat("x", size))
		testwait.Until(c.t, "the primary knows that its follower has failed", func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return (failed.Load() && len(c.asked) > 0) || len(waits) > 0
		})
		if len(waits) > 0 {
			t.Errorf("%d bytes have an outcome without the follower: %+v", size, <-waits)
		}
	}
}

func TestCorruptionIsDetectedAtEveryHop(t *testing.T) {
	inv.Covers(t, "INV-S14")
	c := newCluster(t, 2, Config{})
	seg := c.open(2, 1, 2)
	corrupt := c.firstBatchAt(time.Now())
	corrupt[len(corrupt)-2] ^= 1
	if a, err := c.ship(c.linkTo(2), corrupt); err != nil || a.GetRefusal() != intrav1.Refusal_REFUSAL_CORRUPT {
		t.Errorf("on the stream: %v, %v", a, err)
	}
	done := make(chan error, 1)
	err := c.brokers[1].router.Append(seg, corrupt, func(_ wire.Appended, err error) { done <- err })
	if err == nil {
		testwait.Until(
			c.t,
			"the primary responds or appends",
			func() bool { return len(done) > 0 || c.brokers[0].end() > 0 },
		)
		if len(done) > 0 {
			err = <-done
		}
	}
	if !errors.Is(err, storage.ErrCorrupt) || c.brokers[0].end()+c.brokers[1].end() != 0 {
		t.Errorf("forwarded: %v", err)
	}
}

// Otherwise a new broker with an empty disk could respond in the place of a follower.
func TestStreamReachesOnlyItsBroker(t *testing.T) {
	c := newCluster(t, 3, Config{})
	c.open(2, 1, 2, 3)
	link := c.linkTo(2)
	c.mu.Lock()
	c.brokers[1].addr = c.brokers[2].addr
	c.mu.Unlock()
	if a, err := c.ship(link); err == nil {
		t.Errorf("another broker responded: %v", a)
	}
	_, refusal := link.Peers.Upgrade(t.Context(), 2, c.brokers[2].addr, wire.StreamProtocol)
	if !errors.Is(refusal, rpc.ErrNoUpgrade) {
		t.Errorf("upgrade at another broker's address: got %v, want %v", refusal, rpc.ErrNoUpgrade)
	}
}

func TestStalledStreamIsReplaced(t *testing.T) {
	c := newCluster(t, 2, Config{})
	c.open(2, 1, 2)
	link, f := c.linkTo(2), c.brokers[1]
	f.gate.Lock()
	_, err := c.ship(link, make([]byte, storage.MaxBatchBytes)) // more than the sockets hold
	f.gate.Unlock()
	if !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("while the follower hangs: %v", err)
	}
	c.untilStreamed(f, func() { _, _ = c.ship(link) })
	if a, err := c.ship(link, c.firstBatchAt(time.Now())); err != nil || a.GetEnd() != 1 {
		t.Errorf("afterwards: %v, %v", a, err)
	}
}

func (c *cluster) firstBatchAt(at time.Time) []byte {
	b := c.batch("value")
	batch.Stamp(b, 0, storage.Time(at.UnixNano()), storage.Slice{})
	return b
}

func TestBatchOfAnEarlierSegmentWithTheSameIDIsRefused(t *testing.T) {
	inv.Covers(t, "INV-N1")
	c := newCluster(t, 2, Config{})
	c.open(2, 1, 2)
	a, err := c.ship(c.linkTo(2), c.firstBatchAt(time.Unix(0, 1)))
	if err != nil || a.GetRefusal() != intrav1.Refusal_REFUSAL_FENCED {
		t.Errorf("the follower responds with %v: %v", a, err)
	}
}

// newIdentity returns a self-signed certificate for 127.0.0.1 that trusts only itself.
func newIdentity(t *testing.T) *transport.Source {
	t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{NotAfter: time.Now().Add(24 * time.Hour), IPAddresses: []net.IP{{127, 0, 0, 1}}}
	cert, certErr := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, keyErr := x509.MarshalPKCS8PrivateKey(private)
	both := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	file := filepath.Join(t.TempDir(), "identity.pem")
	if err := errors.Join(certErr, keyErr, os.WriteFile(file, both, 0o600)); err != nil {
		t.Fatal(err)
	}
	source, err := transport.Open(transport.Files{Cert: file, Key: file, CA: file}, transport.Deps{})
	if err != nil {
		t.Fatal(err)
	}
	return source
}

// serveMutualTLS moves a broker to a port with mutual TLS.
func (c *cluster) serveMutualTLS(b *node, identity *transport.Source) {
	replicas := NewServer(b.Service, nil)
	handler := rpc.PeerHandler(slog.New(slog.DiscardHandler), b.id, func(s *connect.Server) {
		intrav1connect.RegisterReplicaServiceHandler(s, replicas)
	}, replicas.Stream())
	web := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == intrav1connect.ReplicaServiceShipProcedure {
			b.ships.Add(1)
		}
		handler.ServeHTTP(w, r)
	}))
	web.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	web.Listener = identity.ListenForPeers(web.Listener)
	web.Start()
	c.t.Cleanup(web.Close)
	c.mu.Lock()
	defer c.mu.Unlock()
	b.addr = web.Listener.Addr().String()
}

// The quorum includes the follower, so a commit without a unary call has used the stream.
func TestReplicationUsesTheStreamWithMutualTLS(t *testing.T) {
	c, identity := newCluster(t, 2, Config{}), newIdentity(t)
	p, f := c.brokers[0], c.brokers[1]
	c.serveMutualTLS(f, identity)
	p.deps.Peers = rpc.NewPeers(c.address, identity.Transport())
	t.Cleanup(p.deps.Peers.Close)
	seg := c.open(2, 1, 2)
	c.untilStreamed(f, func() { c.must(p, seg, "small") })
	c.untilStreamed(f, func() { c.must(p, seg, strings.Repeat("several TLS records ", 2000)) })
	if f.ships.Load() == 0 {
		t.Error("the unary call that precedes the stream was not counted")
	}
}

func TestUpgradeRequiresABrokerCertificate(t *testing.T) {
	c, identity := newCluster(t, 1, Config{}), newIdentity(t)
	b := c.brokers[0]
	c.serveMutualTLS(b, identity)
	upgrade := func(via *http.Transport) error {
		conn, err := rpc.NewPeers(nil, via).Upgrade(t.Context(), b.id, b.addr, wire.StreamProtocol)
		if err == nil {
			_ = conn.Close()
		}
		return err
	}
	presenting := func(certificate func(*tls.CertificateRequestInfo) (*tls.Certificate, error)) *http.Transport {
		cfg := identity.Client("127.0.0.1") // it trusts the broker, so only the broker can refuse
		cfg.GetClientCertificate = certificate
		return &http.Transport{TLSClientConfig: cfg}
	}
	if err := upgrade(presenting(identity.Client("").GetClientCertificate)); err != nil {
		t.Fatalf("with a broker's certificate: %v", err)
	}
	for name, via := range map[string]*http.Transport{
		"without TLS":                      nil,
		"without a certificate":            presenting(nil),
		"with a certificate of another CA": presenting(newIdentity(t).Client("").GetClientCertificate),
	} {
		if upgrade(via) == nil {
			t.Errorf("an upgrade %s was accepted", name)
		}
	}
}
