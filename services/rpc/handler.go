package rpc

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	connectcors "connectrpc.com/cors"
	"connectrpc.com/grpchealth"
	"connectrpc.com/grpcreflect/v2"
	"github.com/rs/cors"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/rpc/codec"
	"github.com/malachilog/malachi/storage"
)

// maxMessageBytes bounds a received message: a request of the largest size with the framing of its
// fields.
const maxMessageBytes = storage.MaxRequestBytes + 64<<10

// rootText is shown when the API port is opened in a browser, if there is no console.
const rootText = `This is the API port of a Malachi broker: Connect, gRPC and gRPC-Web.
To list topics: GET /malachi.v1.AdminService/ListTopics?encoding=json&message=%7B%7D
The web console is turned off (disable_console).
`

// Services holds the public services.
type Services struct {
	Produce malachiv1connect.ProduceServiceHandler
	Fetch   malachiv1connect.FetchServiceHandler
	Admin   malachiv1connect.AdminServiceHandler
	Group   malachiv1connect.GroupServiceHandler
	Access  malachiv1connect.AccessServiceHandler
	Routes  []Route
	// Methods are RPCs of other projects' APIs, such as OTLP.
	Methods []connect.Method
}

// Deps are the handler's collaborators.
type Deps struct {
	Logger *slog.Logger
	// Observe, if not nil, is called once per call that has ended.
	Observe func(procedure string, code string, took time.Duration)
	// Health answers the gRPC health service for all services.
	Health grpchealth.Checker
	// Cluster is the id of the cluster; empty while it is not known.
	Cluster string
	// Refuse, if not nil, returns the error with which every call is rejected.
	Refuse func() error
	// Gate authorizes every call except health checks. Nil admits all.
	Gate Gate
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
	budget *budget
}

// Handler serves Connect, gRPC and gRPC-Web on one mux, with reflection, health and CORS.
// Side-effect-free calls answer HTTP GET too.
func Handler(s Services, d Deps) http.Handler {
	browsers := cors.New(cors.Options{
		AllowOriginFunc: d.Origins.allow,
		AllowedMethods:  connectcors.AllowedMethods(),
		AllowedHeaders:  []string{"*"}, // such as traceparent; the origin decides
		ExposedHeaders:  append(connectcors.ExposedHeaders(), requestIDHeader, codec.ClusterHeader),
		MaxAge:          7200,
	})
	api := browsers.Handler(d.Origins.rejectCrossSite(limitBodies(newRouter(s, d).mux)))
	pages := http.NewServeMux()
	pages.Handle("/", api)
	for pattern, page := range d.Pages {
		pages.Handle(pattern, page)
	}
	return assignRequestID(
		d.Hosts.Restrict(withStreamWriteTimeout(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost { // spares the data path a second lookup
				api.ServeHTTP(w, r)
			} else {
				pages.ServeHTTP(w, r)
			}
		}), d.Closing)),
	)
}

// Patterns lists all that Handler serves: procedures, service prefixes and HTTP routes.
func Patterns(s Services) []string { return newRouter(s, Deps{}).patterns }

func newRouter(s Services, d Deps) *router {
	if d.Gate == nil {
		d.Gate = openGate{}
	}
	shared := &server{d, newBudget(pageBudget)}
	server := connect.NewServer(shared.intercept)
	malachiv1connect.RegisterProduceServiceHandler(server, s.Produce)
	malachiv1connect.RegisterFetchServiceHandler(server, s.Fetch)
	malachiv1connect.RegisterAdminServiceHandler(server, s.Admin)
	malachiv1connect.RegisterGroupServiceHandler(server, s.Group)
	malachiv1connect.RegisterAccessServiceHandler(server,
		cmp.Or[malachiv1connect.AccessServiceHandler](s.Access, malachiv1connect.UnimplementedAccessServiceHandler{}))
	server.Register(s.Methods...)
	grpcreflect.Register(server)
	mux := &router{mux: http.NewServeMux(), wrap: requireContentType}
	connecthttp.Mount(mux, server,
		connecthttp.WithCodecs(binaryCodec{codec.New()}, newJSONCodec()),
		connecthttp.WithCompressors(newGunzip()),
		connecthttp.WithReadMaxBytes(maxMessageBytes),
		connecthttp.WithConditionalOptions(func(spec connect.Spec) []connecthttp.Option {
			switch spec.Procedure {
			case malachiv1connect.ProduceServiceProduceProcedure, malachiv1connect.FetchServiceFetchProcedure,
				malachiv1connect.FetchServiceSubscribeProcedure, malachiv1connect.GroupServicePollProcedure:
				// Producers already compress batches, and gzip makes these responses many times
				// slower.
				return []connecthttp.Option{connecthttp.WithCompressMinBytes(math.MaxInt)}
			}
			return nil
		}),
	)
	mux.Handle(newHealthHandler(d.Health))
	mux.wrap = func(h http.Handler) http.Handler { return h }
	mux.Handle("GET /{$}",
		http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, rootText) }))
	for _, route := range s.Routes {
		mux.Handle(route.Pattern, shared.handleRoute(route))
	}
	return mux
}

// requireContentType explains an unsupported Content-Type, such as that of a plain `curl -d`.
// Connect's own response has no body.
func requireContentType(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		is := r.Header.Get("Content-Type")
		if start, ok := strings.CutSuffix(strings.ToLower(is), "charset=utf8"); ok {
			// A common misspelling that Connect rejects.
			r.Header.Set("Content-Type", start+"charset=utf-8")
		}
		known := func(prefix string) bool { return strings.HasPrefix(strings.ToLower(is), prefix) }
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

// intercept serves an RPC.
func (s *server) intercept(next connect.ServerFunc) connect.ServerFunc {
	return func(ctx context.Context, spec connect.Spec, stream connect.ServerStream) error {
		info, ok := connect.CallInfoForServerContext(ctx)
		if !ok {
			return fmt.Errorf("no call information for %s", spec.Procedure)
		}
		call := Call{
			Route: spec.Procedure, Peer: info.PeerAddr, Header: info.RequestHeader(),
			Stream: spec.StreamType != connect.StreamTypeUnary,
		}
		if spec.IdempotencyLevel == connect.IdempotencyNoSideEffects {
			info.ResponseHeader().Set("Cache-Control", "no-store")
		}
		if call.Stream {
			info.ResponseHeader().Set("X-Accel-Buffering", "no") // nginx buffers streams by default
		}
		err := s.serve(ctx, call, info.ResponseHeader(), func(ctx context.Context, pass Pass) (int, error) {
			return 0, next(ctx, spec, &gatedStream{stream, ctx, info, pass})
		})
		if err == nil {
			return nil
		}
		ce, _ := toConnectError(err, requestID(ctx))
		if ce.Code() == connect.CodeUnauthenticated {
			info.ResponseHeader().Set("WWW-Authenticate", "Bearer")
		}
		if !strings.HasPrefix(spec.Procedure, "/malachi.") {
			return attachRetryInfo(ce, err)
		}
		return attachResults(ctx, ce)
	}
}

// serve runs an RPC or a Route: it applies the guards, recovers from panics, and logs and counts
// the outcome. handle returns the bytes that it read after Pass.Received.
func (s *server) serve(
	ctx context.Context, call Call, response headerSetter, handle func(context.Context, Pass) (int, error),
) (err error) {
	var (
		began = time.Now()
		pass  = Pass(openGate{})
		bytes int
	)
	defer func() {
		r := recover()
		if r != nil && r != http.ErrAbortHandler {
			s.Logger.ErrorContext(ctx, "panic in a call",
				"procedure", call.Route, "panic", fmt.Sprint(r), "stack", string(debug.Stack()))
		}
		if r != nil {
			err = fmt.Errorf("panic in %s", call.Route)
		}
		if err = pass.End(ctx, err, bytes); r == http.ErrAbortHandler {
			panic(r)
		}
		if err != nil {
			discardUnreadBody(ctx)
		}
		s.report(ctx, call.Route, err, time.Since(began))
	}()
	if err := s.exchangeCluster(call, response); err != nil {
		return err
	}
	if s.Refuse != nil {
		return s.Refuse()
	}
	inner, cancel := withResponseMargin(ctx)
	defer cancel()
	inner, admitted, err := s.Gate.Admit(inner, call)
	if err != nil {
		return err
	}
	pass = admitted
	inner, held := withScratch(inner, s.budget, call.Peer)
	defer held.release() // the response is encoded or abandoned by now
	bytes, err = handle(inner, pass)
	return err
}

func (s *server) report(ctx context.Context, route string, err error, took time.Duration) {
	code := "ok"
	if err != nil {
		ce, known := toConnectError(err, "")
		if code = ce.Code().String(); !known {
			s.Logger.ErrorContext(ctx, "call failed", "procedure", route, "error", err)
		} else if s.Logger.Enabled(ctx, slog.LevelDebug) {
			s.Logger.DebugContext(ctx, "call refused",
				"procedure", route, "code", code, "error", access.Redact(err.Error()))
		}
	}
	if s.Observe != nil {
		s.Observe(route, code, took)
	}
}

type headerSetter interface{ Set(key, value string) }

// exchangeCluster names the cluster in the response, and refuses a call that is meant for another
// cluster (INV-P11).
func (d Deps) exchangeCluster(call Call, response headerSetter) error {
	if d.Cluster == "" {
		return nil
	}
	response.Set(codec.ClusterHeader, d.Cluster)
	if want := call.Header.Get(codec.ClusterHeader); want != "" && want != d.Cluster {
		return Fail(v1.Reason_WRONG_CLUSTER, nil, "this broker belongs to cluster %s, not to %.40q: check its address",
			d.Cluster, want)
	}
	return nil
}

// ResultError is the per-batch form of an error.
func ResultError(err error) *v1.ProduceError {
	code, text, detail, _ := Describe(err)
	return &v1.ProduceError{Code: code.String(), Message: text, Detail: detail}
}
