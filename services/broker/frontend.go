package broker

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/grpchealth"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/services/api/console"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/api/rpc/stall"
	"github.com/malachilog/malachi/services/broker/connlimit"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/services/schemas/rest"
	"github.com/malachilog/malachi/storage"
)

// frontend serves the API and operations ports from the beginning of startup. A broker may wait a
// long time for its cluster, and callers should learn why instead of timing out.
type frontend struct {
	api, ops *http.Server
	health   *grpchealth.StaticChecker
	pages    map[string]http.Handler // of the console
	// handler rejects requests during startup, and is then replaced by the services.
	handler atomic.Pointer[http.Handler]
	// startupStep describes what Open is doing.
	startupStep atomic.Pointer[func() string]
	// awaitsInit is set while startup waits for `cluster init`.
	awaitsInit atomic.Bool
	// opened is set once Open has succeeded and the services may be accessed.
	opened atomic.Bool
	// running is closed by Run. Calls that come between Open and Run wait for it.
	running chan struct{}
}

var publicServices = []string{
	"", malachiv1connect.ProduceServiceName, malachiv1connect.FetchServiceName, malachiv1connect.AdminServiceName,
	malachiv1connect.GroupServiceName, malachiv1connect.AccessServiceName, malachiv1connect.BundleServiceName,
	malachiv1connect.ConditionalServiceName, malachiv1connect.CompactionServiceName,
	malachiv1connect.TransactionServiceName, malachiv1connect.SchemaServiceName, malachiv1connect.MirrorServiceName,
	malachiv1connect.FeedServiceName,
}

// startFrontend starts serving both ports.
func (b *Broker) startFrontend() {
	f := &b.frontend
	f.running = make(chan struct{})
	f.health = grpchealth.NewStaticChecker(publicServices[1:]...)
	if !b.cfg.DisableConsole {
		f.pages = console.Pages(b.oidc.Origins)
	}
	b.setHealth(grpchealth.StatusNotServing)
	b.setStartupStep("the broker is starting")
	// The HTTP routes must exist too: after a 404, senders drop their data, and readers take a key
	// or a schema to be absent.
	starting := rpc.Handler(ingest.Mount(fetch.MountRoutes(rpc.Services{
		Routes:  rest.Routes(rest.Deps{}),
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Fetch:   malachiv1connect.UnimplementedFetchServiceHandler{},
		Admin:   malachiv1connect.UnimplementedAdminServiceHandler{},
	}, nil), nil, nil), rpc.Deps{
		Admission: b.admission,
		Logger:    b.log,
		Trace:     b.listTraceHooks().call,
		Health:    f.health,
		Pages:     f.pages,
		Origins:   b.cfg.AllowedOrigins,
		Hosts:     b.listHosts(b.cfg.API),
		Refuse: func() error {
			if b.backgroundCtx.Err() != nil {
				return &rpc.Error{Reason: v1.Reason_SHUTTING_DOWN, Text: "the broker has stopped", Retry: time.Second}
			}
			err := b.checkStarted()
			if err == nil { // startup completed during this request
				return fmt.Errorf("the broker has just finished starting; retry: %w", storage.ErrUnavailable)
			}
			refusal := &rpc.Error{Reason: v1.Reason_UNAVAILABLE, Text: err.Error(), Retry: time.Second}
			if !b.frontend.awaitsInit.Load() {
				refusal.Metadata = map[string]string{rpc.Starting: "true"}
			}
			return refusal
		},
	})
	f.handler.Store(&starting)
	f.api = &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			(*f.handler.Load()).ServeHTTP(w, r)
		}),
		ReadHeaderTimeout: 10 * time.Second,
		IdleTimeout:       5 * time.Minute,
		ConnState:         connlimit.TrackHTTP,
		Protocols:         new(http.Protocols),
		ErrorLog:          quietLog(b.log),
	}
	f.api.Protocols.SetHTTP1(true)
	f.api.Protocols.SetHTTP2(true)
	f.api.Protocols.SetUnencryptedHTTP2(true) // gRPC without TLS
	f.ops = &http.Server{
		Handler:     b.listHosts(b.cfg.Ops).Restrict(b.identifyCluster(b.ops.Handler())),
		ReadTimeout: 10 * time.Second,
		IdleTimeout: 2 * time.Minute,
		ConnState:   connlimit.TrackHTTP,
		ErrorLog:    quietLog(b.log),
	}
	for _, s := range []struct {
		name   string
		server *http.Server
		on     net.Listener
	}{
		{"api", f.api, b.net.wrapClientListener(stall.GuardListener(b.net.api, b.closing), "api", b.transportDeps())},
		{"ops", f.ops, b.net.wrapClientListener(stall.GuardListener(b.net.ops, b.closing), "ops", b.transportDeps())},
	} {
		b.background.Go(func() error {
			if err := s.server.Serve(s.on); !errors.Is(err, http.ErrServerClosed) {
				return fmt.Errorf("serve %s: %w", s.name, err)
			}
			return nil
		})
	}
}

// identifyCluster names the cluster in responses, so that a client can check an advertised address
// before it sends a credential there.
func (b *Broker) identifyCluster(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if b.frontend.opened.Load() {
			w.Header().Set(codec.ClusterHeader, b.backEdges.cachedState().Cluster.String())
		}
		next.ServeHTTP(w, r)
	})
}

func (b *Broker) setHealth(to grpchealth.Status) {
	for _, s := range publicServices {
		b.frontend.health.SetStatus(s, to)
	}
}

// setStartupStep sets the reason that probes and clients get during startup.
func (b *Broker) setStartupStep(what string) { b.setStartupStepFunc(func() string { return what }) }

func (b *Broker) setStartupStepFunc(what func() string) { b.frontend.startupStep.Store(&what) }

// checkStarted returns nil once Open has succeeded, and otherwise the current startup step.
func (b *Broker) checkStarted() error {
	if b.frontend.opened.Load() {
		return nil
	}
	return fmt.Errorf("not serving yet: %s", (*b.frontend.startupStep.Load())())
}

// serveAPI installs the services on the API port. Requests wait until Run has started.
func (b *Broker) serveAPI(api rpc.Services) {
	services := rpc.Handler(api, rpc.Deps{
		Servers:   b.listAPIURLs,
		Cluster:   b.cp.Status().Cluster.String(),
		Logger:    b.log,
		Observe:   b.telemetry.Call,
		Trace:     b.listTraceHooks().call,
		Admission: b.admission,
		Health:    b.frontend.health,
		Pages:     b.frontend.pages,
		Closing:   b.closing,
		Origins:   b.cfg.AllowedOrigins,
		Hosts:     b.listHosts(b.cfg.API),
	})
	refusing := *b.frontend.handler.Load() // it answers each protocol in the form that its clients retry
	h := http.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		select {
		case <-b.frontend.running:
			services.ServeHTTP(w, r)
		case <-r.Context().Done():
		case <-b.backgroundCtx.Done():
			refusing.ServeHTTP(w, r)
		}
	}))
	b.frontend.handler.Store(&h)
	b.frontend.opened.Store(true)
}

// drainAPI waits for in-flight requests until ctx is done, and then aborts the rest.
func (b *Broker) drainAPI(ctx context.Context) {
	if b.kafka != nil {
		var drain sync.WaitGroup
		defer drain.Wait()
		drain.Go(func() { b.kafka.Drain(ctx) })
	}
	err := b.frontend.api.Shutdown(ctx)
	if err == nil {
		return
	}
	b.log.WarnContext(ctx, "aborted in-flight requests at shutdown", "error", err)
	if err := b.frontend.api.Close(); err != nil {
		b.log.WarnContext(ctx, "close api", "error", err)
	}
}

// close stops the servers, also after a failed start.
func (f *frontend) close() (errs []error) {
	for _, s := range []*http.Server{f.api, f.ops} {
		if s != nil {
			errs = append(errs, s.Close())
		}
	}
	return errs
}
