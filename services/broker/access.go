package broker

import (
	"cmp"
	"context"
	"net"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/admin/users"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/oidc"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/broker/heaptrim"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

// startGate starts access control, before any port is served.
func (b *Broker) startGate() {
	// Until the users are loaded, a broker that has admin keys accepts only those (INV-O4).
	var starting access.State
	if len(b.cfg.AdminKeys) > 0 {
		starting = access.Enforcing(access.Secret{})
	}
	deps := gate.Deps{
		Supervisor: b.supervisor,
		Logger:     b.log,
		State: func() *access.State {
			cp, loaded := b.backEdges.users.Lookup()
			if !loaded {
				return &starting
			}
			return &cp.CachedState().Access
		},
		Refresh: func(ctx context.Context) error {
			cp, loaded := b.backEdges.users.Lookup()
			if !loaded {
				return storage.ErrUnavailable
			}
			_, err := cp.ReadState(ctx)
			return err
		},
	}
	b.oidc = oidc.New(b.cfg.OIDC, b.log)
	if b.cfg.OIDC.Issuer != "" {
		deps.ProveOIDC = b.oidc.Prove
		b.background.Go(func() error { b.oidc.Run(b.backgroundCtx); return nil })
	}
	if b.net.source != nil {
		deps.VerifyCertificates = b.net.source.VerifyClient
	}
	b.gate = gate.New(gate.Config{AdminKeys: b.cfg.AdminKeys}, deps)
	b.admission = admission.New(admission.Config{
		RequestBytes: b.memory.Requests, ResponseBytes: cmp.Or(b.cfg.ResponseBytes, b.memory.Responses),
		AdmitLargest: b.cfg.ResponseBytes == 0, FeedBytes: b.memory.Feeds,
	}, admission.Deps{
		Gate: b.gate, Closing: b.closing, IsMemoryExhausted: heaptrim.IsExhausted, OnRefusal: b.countRefusal,
		Zones: zonesEdge{&b.backEdges.zones}, WhileHealthy: b.backEdges.whileHealthy,
	})
	b.background.Go(func() error { b.gate.Run(b.backgroundCtx); return nil })
}

// wireAccess lets the gate read the users, and warns of an open cluster. The control plane must
// have read the root group.
func (b *Broker) wireAccess() {
	b.backEdges.users.Bind(b.cp)
	switch host, _, _ := net.SplitHostPort(b.cfg.API); {
	case b.cp.CachedState().Access.Mode() == access.Enforce:
	case len(b.cfg.AdminKeys) > 0:
		b.log.Warn("admin_keys is set, but the cluster does not enforce access control, so anyone can read and " +
			"delete all topics: see `malachi access status`, and then run `malachi access set enforce`")
	case !transport.IsLoopback(host):
		b.log.Warn("THE CLUSTER IS OPEN: anyone who reaches the API can read and delete all topics: "+
			"set admin_keys to the output of `malachi key new admin.key`, restart, and see `malachi access set --help`",
			"api", b.cfg.API)
	}
}

// listHosts returns the Host header values that a listener accepts.
func (b *Broker) listHosts(listen string) rpc.Hosts {
	isExposed := func() bool { return b.net.source == nil && b.gate.Mode() != access.Enforce }
	return rpc.HostsOf(listen, b.cfg.Advertise, b.cfg.AllowedHosts, isExposed)
}

func (b *Broker) newUsers() *users.Service {
	return users.New(users.Config{
		Self: b.self, AdminKeys: b.cfg.AdminKeys, MutualTLS: b.net.usesMutualTLS(), OIDC: b.cfg.OIDC.SignInSettings(),
		ClusterName: b.cfg.ClusterName, ClientCA: b.cfg.TLS.ClientCA != "",
	}, users.Deps{
		ControlPlane: b.cp, Gate: b.gate, Peers: b.net.peers, Issuers: b.oidc,
		Topics: b.cp.CachedTopicsOfAllShards, MeasureRanges: b.stats.MeasureRanges, ClockFault: b.clock.Fault,
	})
}

// watchAccess tells the gate about changes of the users, so that it can end their streams.
func (b *Broker) watchAccess(ctx context.Context) {
	changed, done := b.cp.StateChanged()
	defer done()
	b.gate.WatchState(ctx, changed)
}
