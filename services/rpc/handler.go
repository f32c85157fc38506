package rpc

import (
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
	"github.com/malachilog/malachi/services/rpc/codec"
	"github.com/malachilog/malachi/storage"
)

// maxMessageBytes bounds a received message: a request of the largest size with the framing of its
// fields.
const maxMessageBytes = storage.MaxRequestBytes + 64<<10

// rootText is shown when the API port is opened in a browser.
const rootText = `This is the API port of a Malachi broker: Connect, gRPC and gRPC-Web.
To list topics: GET /malachi.v1.AdminService/ListTopics?encoding=json&message=%7B%7D
The status page is on the operations port (default 4041).
`

// Services holds the public services.
type Services struct {
	Produce malachiv1connect.ProduceServiceHandler
	Fetch   malachiv1connect.FetchServiceHandler
	Admin   malachiv1connect.AdminServiceHandler
	Group   malachiv1connect.GroupServiceHandler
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
	// Closing is closed when the server drains, which shortens the write timeout.
	Closing <-chan struct{}
	// Origins and Hosts list the allowed CORS origins and Host headers.
	Origins Origins
	Hosts   Hosts
}

// Handler serves Connect, gRPC and gRPC-Web on one mux, with reflection, health and CORS.
// Side-effect-free calls answer HTTP GET too.
func Handler(s Services, d Deps) http.Handler {
	server := connect.NewServer(d.interceptor(newBudget(pageBudget)))
	malachiv1connect.RegisterProduceServiceHandler(server, s.Produce)
	malachiv1connect.RegisterFetchServiceHandler(server, s.Fetch)
	malachiv1connect.RegisterAdminServiceHandler(server, s.Admin)
	malachiv1connect.RegisterGroupServiceHandler(server, s.Group)
	grpcreflect.Register(server)
	mux := http.NewServeMux()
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
	path, health := grpchealth.NewHandler(d.Health)
	mux.Handle(path, health)
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, rootText) })
	browsers := cors.New(cors.Options{
		AllowOriginFunc: d.Origins.allow,
		AllowedMethods:  connectcors.AllowedMethods(),
		AllowedHeaders:  []string{"*"}, // such as traceparent; the origin decides
		ExposedHeaders:  append(connectcors.ExposedHeaders(), requestIDHeader, codec.ClusterHeader),
		MaxAge:          7200,
	})
	return assignRequestID(d.Hosts.Restrict(browsers.Handler(
		d.Origins.rejectCrossSite(requireContentType(withStreamWriteTimeout(limitBodies(mux), d.Closing))))))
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

// interceptor maps errors, recovers from panics, sets response headers and applies the response
// memory budget.
func (d Deps) interceptor(budget *budget) connect.ServerInterceptor {
	return func(next connect.ServerFunc) connect.ServerFunc { return d.intercept(budget, next) }
}

func (d Deps) intercept(budget *budget, next connect.ServerFunc) connect.ServerFunc {
	return func(ctx context.Context, spec connect.Spec, stream connect.ServerStream) (err error) {
		began := time.Now()
		defer func() {
			if r := recover(); r != nil {
				if r == http.ErrAbortHandler {
					panic(r)
				}
				d.Logger.ErrorContext(ctx, "panic in a call",
					"procedure", spec.Procedure, "panic", fmt.Sprint(r), "stack", string(debug.Stack()))
				err = fmt.Errorf("panic in %s", spec.Procedure)
			}
			code := "ok"
			if err != nil {
				ce, known := toConnectError(err, requestID(ctx))
				if !known {
					d.Logger.ErrorContext(ctx, "call failed", "procedure", spec.Procedure, "error", err)
				} else {
					d.Logger.DebugContext(ctx, "call refused",
						"procedure", spec.Procedure, "code", ce.Code().String(), "error", err)
				}
				code, err = ce.Code().String(), attachResults(ctx, ce)
			}
			if d.Observe != nil {
				d.Observe(spec.Procedure, code, time.Since(began))
			}
		}()
		if err := d.exchangeHeaders(ctx, spec); err != nil {
			return err
		}
		if d.Refuse != nil {
			return d.Refuse()
		}
		ctx, cancel := withResponseMargin(ctx)
		defer cancel()
		ctx, held := withScratch(ctx, budget)
		defer held.release() // the response is encoded or abandoned by now
		return next(ctx, spec, stream)
	}
}

// exchangeHeaders sets the headers of a response, and refuses a call that is
// meant for another cluster (INV-P11).
func (d Deps) exchangeHeaders(ctx context.Context, spec connect.Spec) error {
	info, ok := connect.CallInfoForServerContext(ctx)
	if !ok {
		return nil
	}
	if spec.IdempotencyLevel == connect.IdempotencyNoSideEffects {
		info.ResponseHeader().Set("Cache-Control", "no-store")
	}
	if spec.StreamType != connect.StreamTypeUnary {
		info.ResponseHeader().Set("X-Accel-Buffering", "no") // nginx buffers streams by default
	}
	if d.Cluster == "" {
		return nil
	}
	info.ResponseHeader().Set(codec.ClusterHeader, d.Cluster)
	if want := info.RequestHeader().Get(codec.ClusterHeader); want != "" && want != d.Cluster {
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
