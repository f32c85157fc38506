package rpc

import (
	"cmp"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connectgzip"
	"connectrpc.com/connect/v2/connecthttp"
	connectcors "connectrpc.com/cors"
	"connectrpc.com/grpchealth"
	"connectrpc.com/grpcreflect/v2"
	"github.com/rs/cors"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/services/api/rpc/stall"
	"github.com/malachilog/malachi/storage"
)

// framingBytes is what a message may have beyond a request of the largest size, for the framing of
// its fields.
const framingBytes = 64 << 10

// rootText is shown when the API port is opened in a browser, if there is no console.
const rootText = `This is the API port of a Malachi broker: Connect, gRPC and gRPC-Web.
To list topics: GET /malachi.v1.AdminService/ListTopics?encoding=json&message=%7B%7D
The web console is turned off (disable_console).
`

// Services holds the public services.
type Services struct {
	Produce     malachiv1connect.ProduceServiceHandler
	Bundle      malachiv1connect.BundleServiceHandler
	Fetch       malachiv1connect.FetchServiceHandler
	Feed        malachiv1connect.FeedServiceHandler
	Admin       malachiv1connect.AdminServiceHandler
	Group       malachiv1connect.GroupServiceHandler
	Access      malachiv1connect.AccessServiceHandler
	Conditional malachiv1connect.ConditionalServiceHandler
	Compaction  malachiv1connect.CompactionServiceHandler
	Mirror      malachiv1connect.MirrorServiceHandler
	Transaction malachiv1connect.TransactionServiceHandler
	Schema      malachiv1connect.SchemaServiceHandler
	Routes      []Route
	EventRoutes []EventRoute
	Methods     []Method
}

// Deps are the handler's collaborators.
type Deps struct {
	Logger *slog.Logger
	// Observe, if not nil, is called once per call that has ended.
	Observe func(procedure string, code string, took time.Duration)
	// Trace is nil if tracing is off.
	Trace CallTracer
	// Health answers the gRPC health service for all services.
	Health grpchealth.Checker
	// Cluster is the id of the cluster; empty while it is not known.
	Cluster string
	// Servers, if not nil, returns the base URLs of the brokers, with the healthy ones first.
	Servers func() []string
	// Refuse, if not nil, returns the error with which every call is rejected.
	Refuse func() error
	// Admission admits every call. Nil: one without a gate, and with budgets of its own.
	Admission *admission.Controller
	// Pages are static files, by pattern. They hold no data, so other sites may link to them.
	Pages map[string]http.Handler
	// Closing is closed when the server drains, which shortens the write timeout.
	Closing <-chan struct{}
	// Origins and Hosts list the allowed CORS origins and Host headers.
	Origins Origins
	Hosts   Hosts
}

// server holds what the calls of one handler share.
type server struct {
	Deps
	gunzip  gunzip
	methods map[string]Method // by procedure
}

// Handler serves Connect, gRPC and gRPC-Web on one mux, with reflection, health and CORS.
// Side-effect-free calls answer HTTP GET too.
func Handler(s Services, d Deps) http.Handler {
	browsers := cors.New(cors.Options{
		AllowOriginFunc: d.Origins.allow,
		AllowedMethods:  connectcors.AllowedMethods(),
		AllowedHeaders:  []string{"*"}, // such as traceparent; the origin decides
		ExposedHeaders: append(connectcors.ExposedHeaders(),
			requestIDHeader, codec.ClusterHeader, codec.ZoneServerHeader, codec.ServersHeader, GapHeader),
		MaxAge: 7200,
	})
	api := browsers.Handler(d.Origins.rejectCrossSite(newRouter(s, d).mux))
	pages := http.NewServeMux()
	pages.Handle("/", api)
	for pattern, page := range d.Pages {
		pages.Handle(pattern, page)
	}
	handler := assignRequestID(watchRefusals(s, d.Origins,
		d.Hosts.Restrict(
			stall.GuardStreams(guardBodies(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				// Also in a 404, which clients would otherwise take for a proxy's.
				if d.Cluster != "" {
					w.Header().Set(codec.ClusterHeader, d.Cluster)
				}
				bodyOf(r.Context()).certificates = takeCertificates(w, r)
				if r.Method == http.MethodPost { // spares the data path a second lookup
					api.ServeHTTP(w, r)
				} else {
					pages.ServeHTTP(w, r)
				}
			})), d.Closing),
		),
	))
	return observeOutcomes(d, handler)
}

// Patterns lists all that Handler serves: procedures, service prefixes and HTTP routes.
func Patterns(s Services) []string { return newRouter(s, Deps{}).patterns }

func newRouter(s Services, d Deps) *router {
	if d.Admission == nil {
		d.Admission = admission.New(admission.Config{}, admission.Deps{})
	}
	shared := &server{d, newGunzip(), map[string]Method{}}
	server := connect.NewServer(shared.intercept)
	malachiv1connect.RegisterProduceServiceHandler(server, s.Produce)
	malachiv1connect.RegisterBundleServiceHandler(server,
		cmp.Or[malachiv1connect.BundleServiceHandler](s.Bundle, malachiv1connect.UnimplementedBundleServiceHandler{}))
	malachiv1connect.RegisterConditionalServiceHandler(server, cmp.Or[malachiv1connect.ConditionalServiceHandler](
		s.Conditional, malachiv1connect.UnimplementedConditionalServiceHandler{}))
	malachiv1connect.RegisterCompactionServiceHandler(server, cmp.Or[malachiv1connect.CompactionServiceHandler](
		s.Compaction, malachiv1connect.UnimplementedCompactionServiceHandler{}))
	malachiv1connect.RegisterMirrorServiceHandler(server,
		cmp.Or[malachiv1connect.MirrorServiceHandler](s.Mirror, malachiv1connect.UnimplementedMirrorServiceHandler{}))
	malachiv1connect.RegisterTransactionServiceHandler(server, cmp.Or[malachiv1connect.TransactionServiceHandler](
		s.Transaction, malachiv1connect.UnimplementedTransactionServiceHandler{}))
	malachiv1connect.RegisterSchemaServiceHandler(server, cmp.Or[malachiv1connect.SchemaServiceHandler](
		s.Schema, malachiv1connect.UnimplementedSchemaServiceHandler{}))
	malachiv1connect.RegisterFetchServiceHandler(server, s.Fetch)
	malachiv1connect.RegisterFeedServiceHandler(server,
		cmp.Or[malachiv1connect.FeedServiceHandler](s.Feed, malachiv1connect.UnimplementedFeedServiceHandler{}))
	malachiv1connect.RegisterAdminServiceHandler(server, s.Admin)
	malachiv1connect.RegisterGroupServiceHandler(server, s.Group)
	malachiv1connect.RegisterAccessServiceHandler(server,
		cmp.Or[malachiv1connect.AccessServiceHandler](s.Access, malachiv1connect.UnimplementedAccessServiceHandler{}))
	for _, m := range s.Methods {
		shared.methods[m.Spec.Procedure] = m
		server.Register(m.Method)
	}
	grpcreflect.Register(server)
	compressors := newPageCompressors()
	mux := &router{mux: http.NewServeMux(), wrap: func(h http.Handler) http.Handler {
		return requireContentType(screenTimeouts(translateWebText(announceLength(compressors.compressPages(h)))))
	}}
	connecthttp.Mount(mux, server,
		connecthttp.WithCodecs(binaryCodec{codec.New(), shared.gunzip}, newJSONCodec(shared.gunzip)),
		connecthttp.WithCompressors(deferredGzip{connectgzip.New()}),
		connecthttp.WithReadMaxBytes(storage.MaxRequestBytes+framingBytes),
		connecthttp.WithConditionalOptions(func(spec connect.Spec) []connecthttp.Option {
			if m, ok := shared.methods[spec.Procedure]; ok {
				return []connecthttp.Option{
					connecthttp.WithReadMaxBytes(m.Limit.Max + framingBytes),
					connecthttp.WithCompressors(deferredGzip{connectgzip.New()},
						requestEncoding(decompress.Zstd), requestEncoding(decompress.Deflate)),
					connecthttp.WithCompressMinBytes(math.MaxInt),
				}
			}
			switch spec.Procedure {
			case malachiv1connect.ProduceServiceProduceProcedure, malachiv1connect.FetchServiceFetchProcedure,
				malachiv1connect.FetchServiceSubscribeProcedure, malachiv1connect.GroupServicePollProcedure,
				malachiv1connect.BundleServiceProduceManyProcedure, malachiv1connect.FeedServiceFollowProcedure,
				malachiv1connect.ConditionalServiceProduceIfProcedure:
				// Producers already compress batches, and gzip makes these responses many times
				// slower. compressPages handles JSON pages.
				return []connecthttp.Option{connecthttp.WithCompressMinBytes(math.MaxInt)}
			}
			return nil
		}),
	)
	mux.Handle(shared.newHealthHandler())
	mux.wrap = func(h http.Handler) http.Handler { return h }
	mux.Handle("GET /{$}",
		http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, rootText) }))
	for _, route := range s.Routes {
		mux.Handle(route.Pattern, shared.handleRoute(route))
	}
	for _, route := range s.EventRoutes {
		mux.Handle(route.Pattern, shared.handleEvents(route))
	}
	return mux
}

// requireContentType explains an unsupported Content-Type, such as that of a plain `curl -d`.
// Connect's own response has no body. next gets the type in lower case.
func requireContentType(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		is := r.Header.Get("Content-Type")
		kind := strings.ToLower(is)
		if start, ok := strings.CutSuffix(kind, "charset=utf8"); ok {
			kind = start + "charset=utf-8" // a common misspelling that Connect rejects
		}
		if kind != is {
			r.Header.Set("Content-Type", kind)
		}
		known := func(prefix string) bool { return strings.HasPrefix(kind, prefix) }
		if r.URL.Path == malachiv1connect.FetchServiceSubscribeProcedure && known("application/json") {
			http.Error(w, "Subscribe is a stream and needs a Connect, gRPC or gRPC-Web client. "+
				`With plain JSON, call Fetch in a loop with the last cursor and "waitMs":10000.`,
				http.StatusUnsupportedMediaType)
			return
		}
		if r.Method != http.MethodPost || slices.ContainsFunc([]string{
			"application/json", "application/proto", "application/connect+", "application/grpc",
		}, known) {
			next.ServeHTTP(w, r)
			return
		}
		http.Error(w,
			fmt.Sprintf("The header Content-Type is %.100q: send Content-Type: application/json (with curl: "+
				"-H 'Content-Type: application/json').", is),
			http.StatusUnsupportedMediaType)
	})
}
