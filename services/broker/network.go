package broker

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/backedge"
	"github.com/malachilog/malachi/services/api/listeners"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/api/rpc/stall"
	"github.com/malachilog/malachi/services/broker/connlimit"
	"github.com/malachilog/malachi/services/broker/memory"
	"github.com/malachilog/malachi/services/cluster/bootstrap"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/services/segments/coordinator"
	"github.com/malachilog/malachi/services/segments/repair"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/services/segments/router"
)

// network holds a broker's listeners and peer connections.
type network struct {
	clients *connlimit.Listener // limits the API and the Kafka listeners together

	cfg     Config
	sockets machine.Network
	source  *transport.Source // nil without TLS
	keys    *transport.KeyFile
	// Plain TCP listeners.
	api, ops, rpc net.Listener
	kafka         net.Listener            // nil if it is off
	named         map[string]net.Listener // the further Kafka listeners
	raft, gossip  string                  // addresses for libraries that listen for themselves
	dialer        *transport.Dialer       // for Raft and RPC
	peers         *rpc.Peers
	peerServer    *http.Server
	peerHandler   atomic.Pointer[http.Handler]
}

// open loads the TLS files and binds the ports.
func (n *network) open(deps transport.Deps, members *backedge.Ref[membership.Membership]) (err error) {
	n.dialer = &transport.Dialer{
		Logger: deps.Logger, Connect: n.sockets.Dial, Lookup: n.sockets.LookupIP,
		Confirmed: func(host string, ip net.IP) bool {
			m, bound := members.Lookup()
			return bound && m.IsAt(host, ip)
		},
		Changed: func() <-chan struct{} {
			if m, bound := members.Lookup(); bound {
				return m.Changed()
			}
			return nil
		},
	}
	deps.Dial = n.dialer.Dial
	if n.cfg.Insecure {
		deps.Logger.Warn("insecure: true: ports beyond loopback may be served without transport security")
	}
	if host, _, err := net.SplitHostPort(n.cfg.API); err == nil && !transport.IsLoopback(host) &&
		len(n.cfg.AllowedBuckets) == 0 {
		deps.Logger.Warn("allowed_buckets is not set: any API client can use any bucket or local directory in " +
			"policies and restores")
	}
	if n.cfg.TLS.Cert != "" {
		if n.source, err = transport.Open(n.cfg.TLS, deps); err != nil {
			return err
		}
		if err := errors.Join(n.source.RequireHost(n.cfg.Host()),
			n.source.RequireBrokerNames(n.cfg.BrokerNames)); err != nil {
			return err
		}
	}
	if n.cfg.GossipKeys != "" {
		if n.keys, err = transport.OpenKeys(n.cfg.GossipKeys, deps); err != nil {
			return err
		}
	}
	for _, l := range []struct {
		to         *net.Listener
		name, addr string
	}{{&n.api, "api", n.cfg.API}, {&n.ops, "ops", n.cfg.Ops}, {&n.rpc, "rpc", n.cfg.RPC}} {
		if *l.to, err = n.listen(l.name, l.addr); err != nil {
			return err
		}
	}
	unsent := int(memory.Divide(n.cfg.Memory).Unsent)
	n.api = machine.LimitUnsent(n.api, unsent)
	n.clients = &connlimit.Listener{
		Listener: n.api, Limit: connlimit.MaxClients(), MinIdle: time.Second, Log: deps.Logger,
	}
	n.api = n.clients
	if err := n.listenForKafka(unsent); err != nil {
		return err
	}
	n.ops = &connlimit.Listener{Listener: n.ops, Limit: connlimit.MaxClients() / 8, Log: deps.Logger}
	for _, l := range []struct {
		to         *string
		name, addr string
	}{{&n.raft, "raft", n.cfg.Raft}, {&n.gossip, "gossip", n.cfg.Gossip}} {
		probe, err := n.listen(l.name, l.addr) // check and resolve the port, which the library binds later
		if err != nil {
			return err
		}
		host, _, herr := net.SplitHostPort(l.addr) // as configured: the Raft library rejects [::] for 0.0.0.0
		_, port, perr := net.SplitHostPort(probe.Addr().String())
		if err := errors.Join(herr, perr, probe.Close()); err != nil {
			return fmt.Errorf("listen for %s: %w", l.name, err)
		}
		*l.to = net.JoinHostPort(host, port)
	}
	return nil
}

// listenForKafka binds the Kafka ports, if there are any.
func (n *network) listenForKafka(unsent int) error {
	if n.cfg.Kafka == "" {
		return nil
	}
	l, err := n.listen("kafka", n.cfg.Kafka)
	if err != nil {
		return err
	}
	n.kafka = n.clients.Share(machine.LimitUnsent(l, unsent))
	n.named = map[string]net.Listener{}
	for _, named := range n.cfg.NamedListeners() {
		if l, err = n.listen("kafka_listeners "+named.Name, named.Address); err != nil {
			return err
		}
		n.named[named.Name] = n.clients.Share(machine.LimitUnsent(l, unsent))
	}
	return nil
}

func (n *network) listen(name, addr string) (net.Listener, error) {
	l, err := n.sockets.Listen(context.Background(), addr)
	if err != nil && !errors.Is(err, syscall.EADDRINUSE) {
		err = fmt.Errorf("listen for %s: %w", name, err)
	}
	return l, portError(name, addr, err)
}

// portError converts EADDRINUSE to machine.ErrPortInUse, with advice.
func portError(name, addr string, err error) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("%s %s: %w: another process listens there; choose another address for %s",
			name, addr, machine.ErrPortInUse, name)
	}
	return err
}

// usesMutualTLS reports whether brokers authenticate each other with certificates.
func (n *network) usesMutualTLS() bool { return n.source != nil && n.source.Mutual() }

// peerTransport returns the HTTP transport for calls to other brokers.
func (n *network) peerTransport() *http.Transport {
	if n.usesMutualTLS() {
		return n.source.Transport()
	}
	return &http.Transport{DialContext: n.dialer.Dial}
}

// certificateExpiry returns a function for the expiry time of the current certificate, or nil
// without TLS.
func (n *network) certificateExpiry() func() time.Time {
	if n.source == nil {
		return nil
	}
	return n.source.NotAfter
}

// advertisedAddress is a listener's address as others reach it.
func (n *network) advertisedAddress(addr string) string {
	if n.cfg.Advertise == "" {
		return addr
	}
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return addr
	}
	return net.JoinHostPort(n.cfg.Advertise, port)
}

// wrapClientListener wraps a listener for clients.
func (n *network) wrapClientListener(l net.Listener, name string, deps transport.Deps) net.Listener {
	l = transport.LogTLSMismatches(l, name, n.source != nil, deps)
	if n.source == nil {
		return l
	}
	if name == "ops" {
		return tls.NewListener(l, n.source.Server())
	}
	return tls.NewListener(l, n.source.IdentifyingServer())
}

// wrapKafkaListeners returns the Kafka listeners by name, each with its TLS setting.
func (n *network) wrapKafkaListeners(closing <-chan struct{}, deps transport.Deps) map[string]net.Listener {
	all := map[string]net.Listener{
		listeners.Main: n.wrapClientListener(stall.GuardListener(n.kafka, closing), "kafka", deps),
	}
	for _, named := range n.cfg.NamedListeners() {
		l, label := stall.GuardListener(n.named[named.Name], closing), listeners.Label(named.Name)
		if named.TLS {
			all[named.Name] = n.wrapClientListener(l, label, deps)
		} else {
			all[named.Name] = transport.LogTLSMismatches(l, label, false, deps)
		}
	}
	return all
}

// wrapPeerListener wraps the listener for other brokers.
func (n *network) wrapPeerListener(deps transport.Deps) net.Listener {
	l := transport.LogTLSMismatches(stall.GuardListener(n.rpc, nil), "rpc", n.usesMutualTLS(), deps)
	if !n.usesMutualTLS() {
		return l
	}
	return n.source.ListenForPeers(l)
}

// scheme of the public ports.
func (n *network) scheme() string {
	if n.source != nil {
		return "https"
	}
	return "http"
}

// servePeers returns a function that serves the inter-broker port. Only discovery is available
// until servePeerServices.
func (n *network) servePeers(b *Broker) func() error {
	n.setPeerHandler(rpc.PeerHandler(b.log, b.self, func(s *connect.Server) {
		intrav1connect.RegisterClusterServiceHandler(s, b.node.Discovery)
	}))
	n.peerServer = &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			(*n.peerHandler.Load()).ServeHTTP(w, r)
		}),
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: 5 * time.Minute, ErrorLog: quietLog(b.log),
	}
	l := n.wrapPeerListener(b.transportDeps())
	return func() error {
		if err := n.peerServer.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			return fmt.Errorf("serve rpc: %w", err)
		}
		return nil
	}
}

func (n *network) setPeerHandler(h http.Handler) { n.peerHandler.Store(&h) }

// servePeerServices enables all inter-broker services. The root group must have accepted this boot.
func (n *network) servePeerServices(b *Broker) {
	replicas := replica.NewServer(b.replicas, b.tier.Audit.SeeObject)
	n.setPeerHandler(rpc.PeerHandler(b.log, b.self, func(s *connect.Server) {
		intrav1connect.RegisterClusterServiceHandler(s, b.node.Discovery)
		intrav1connect.RegisterGroupServiceHandler(s, bootstrap.RaftGroupServer{
			Self: b.self, Replicas: b.cp.Reconciler,
		})
		intrav1connect.RegisterCommitServiceHandler(s, b.cp.ConsumerGroups)
		intrav1connect.RegisterReplicaServiceHandler(s, replicas)
		intrav1connect.RegisterTailServiceHandler(s, router.TailServer{
			Local: b.replicas, CountBytes: b.store.CountLiveBytes,
		})
		intrav1connect.RegisterConditionalPeerServiceHandler(s, b.conditional)
		intrav1connect.RegisterHealthServiceHandler(s, b.health)
		intrav1connect.RegisterLevelServiceHandler(s, b.levelRaise)
		intrav1connect.RegisterAccessPeerServiceHandler(s, b.users)
		intrav1connect.RegisterStatsServiceHandler(s, b.stats)
		intrav1connect.RegisterTrafficServiceHandler(s, b.rates)
		intrav1connect.RegisterKeyIndexServiceHandler(s, b.keyIndex)
		intrav1connect.RegisterCompactionServiceHandler(s, b.tier.Compact)
		intrav1connect.RegisterAdoptionServiceHandler(s, b.tier.Restore)
		intrav1connect.RegisterDiagnosisServiceHandler(s, b.examiner)
		intrav1connect.RegisterCoordinatorServiceHandler(s, coordinatorServer{
			coordinator.NewServer(b.coord), repair.ResolveHandler{Service: b.repair},
		})
	}, replicas.Stream(), replicas.EndsStream()))
}

func (n *network) close() (errs []error) {
	if n.peerServer != nil {
		errs = append(errs, n.peerServer.Close())
	}
	if n.peers != nil {
		n.peers.Close()
	}
	for _, l := range slices.AppendSeq([]net.Listener{n.api, n.ops, n.rpc, n.kafka}, maps.Values(n.named)) {
		if l != nil {
			if err := l.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
				errs = append(errs, err)
			}
		}
	}
	return errs
}

// coordinatorServer combines the handlers of intrav1connect.CoordinatorServiceHandler.
type coordinatorServer struct {
	*coordinator.Server
	repair.ResolveHandler
}
