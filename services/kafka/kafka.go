// Package kafka serves the Kafka protocol as an adapter over Malachi's services.
//
//   - conn.go frames and admits requests, and api.go dispatches them. Register adds an API.
//   - lists.go bounds the lists of requests and responses.
//   - sasl.go takes a connection's credential, which is checked again for each request.
//   - metadata.go and nodes.go describe topics and brokers. moves.go sends clients to a new leader.
//   - portions.go reads a Produce request in portions, scanner.go decodes them, workspace.go
//     converts their batches, and produce.go appends those. topicrules.go applies the topic's
//     settings to them.
//   - overlap.go lets consecutive Produce requests share an fsync, and refusals.go keeps their
//     order after a failure.
//   - transactions.go coordinates transactions, staging.go takes their batches, and
//     transactionlist.go describes them.
//   - unsupported.go refuses the calls without a handler, and oversized.go those above their limit.
//   - partitions.go resolves partitions, fetch.go reads them, offsets.go finds their offsets, and
//     search.go searches them by time. compression.go chooses the codecs of a fetch.
//   - subscription.go finds the partitions that a fetch must read, and sessions.go keeps them
//     between its requests.
//   - errors.go assigns Kafka's error codes.
//
// Run owns one goroutine per listener, connection and Produce request, and those that ask primaries
// for their ends. Other requests are served one at a time. Nothing is durable.
package kafka

import (
	"context"
	"errors"
	"hash/maphash"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/listeners"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/services/transactions"
	"github.com/malachilog/malachi/storage"
)

// Config holds the settings of a Server.
type Config struct {
	Self storage.BrokerID
	// Advertise is the host:port at which clients reach the main listener.
	Advertise string
	// Named are the further listeners.
	Named []listeners.Listener
	// AutoCreate lets a Metadata request create a topic.
	AutoCreate bool
	// DefaultPartitions is the partition count of a topic that is created without one. 0 means 1.
	DefaultPartitions int32
}

// ControlPlane provides the metadata.
type ControlPlane interface {
	CachedState() *root.State
	CachedTopics(vnode uint32) []*metadata.Topic
	CachedNameOf(storage.TopicUID) string
	ReadAll(context.Context) (*metadata.Catalog, error)
	CountContacts() (kept, lost int)
	WatchTopic(storage.TopicUID, tasks.Waker) (done func())
	fetch.Topics
}

// Deps are the collaborators of a Server. All are required.
type Deps struct {
	Admission    *admission.Controller
	Gate         *gate.Gate // checks passwords
	ControlPlane ControlPlane
	Produce      *produce.Service
	Transactions *transactions.Service
	Fetch        *fetch.Service
	Replicas     fetch.Replicas
	Admin        malachiv1connect.AdminServiceHandler
	// Brokers returns the registered brokers with their health.
	Brokers func() []placement.Broker
	// Observe is called for each request, with the name of its first error code.
	Observe func(api, code string, elapsed time.Duration)
	Logger  *slog.Logger
	// SetIdle, if not nil, learns whether a connection has no request in progress. It must not
	// block.
	SetIdle func(c net.Conn, isIdle bool)
	// Supervisor reports the panics of background work. It is optional.
	Supervisor *jobs.Supervisor
}

// Server serves the Kafka listeners of one broker.
type Server struct {
	cfg          Config
	deps         Deps
	apis         map[kmsg.Key]*API
	decoders     decompress.Pool
	compressors  records.Compressors
	listeners    map[string]*listener // by name; read-only
	connections  atomic.Int64
	jumps        atomic.Uint64
	keyless      atomic.Uint64
	warnings     pause.Limiter
	latencies    sync.Map       // *latency by storage.BrokerID
	primaryCalls sync.WaitGroup // the calls to primaries, which can outlast their requests
	sessions     sessionBudget
	topicSeed    maphash.Seed
	estimates    estimates
	omissions    omissions
	blocked      sync.Map // the set of pipeline.Partition that writes do not wait for

	draining   context.Context
	startDrain context.CancelFunc
	stopped    chan struct{}
}

// New returns a server with the APIs for producers and consumers. It starts nothing.
func New(cfg Config, deps Deps) *Server {
	cfg.DefaultPartitions = max(cfg.DefaultPartitions, 1)
	s := &Server{
		cfg: cfg, deps: deps, apis: map[kmsg.Key]*API{}, decoders: decompress.NewPool(), stopped: make(chan struct{}),
		warnings: pause.Limiter{MaxSubjects: maxWarnedTopics}, topicSeed: maphash.MakeSeed(),
		listeners:   map[string]*listener{listeners.Main: {advertise: cfg.Advertise}},
		compressors: records.NewCompressors(),
	}
	for _, l := range cfg.Named {
		s.listeners[l.Name] = &listener{advertise: l.Advertise}
	}
	s.draining, s.startDrain = context.WithCancel(context.Background())
	Register(s, API{Max: 5, public: true}, s.listVersions)
	Register(s, API{Max: 1, public: true}, chooseMechanism)
	// Version 2 adds only tags, which anyone could use to make the decoder allocate.
	Register(s, API{Max: 1, MaxBytes: maxSASLBytes}, authenticate)
	Register(s, API{Max: 13}, s.describeTopics)
	Register(s, API{Max: 5}, s.initProducer)
	// librdkafka compresses only if Produce starts at version 0.
	Register(s, API{Max: 13, MaxBytes: maxProduceBytes, inPortions: true}, s.produce)
	Register(s, API{Min: 4, Max: 18}, s.fetch)
	Register(s, API{Min: 1, Max: 11}, s.listOffsets)
	s.registerTransactions()
	return s
}

// Run serves the sockets until it is drained, or until ctx is done, which aborts the requests in
// progress. It closes them. Their keys must be listeners.Main or names from Config.Named.
func (s *Server) Run(ctx context.Context, sockets map[string]net.Listener) {
	defer close(s.stopped)
	defer context.AfterFunc(ctx, s.startDrain)()
	defer s.primaryCalls.Wait()
	var serving sync.WaitGroup
	for name, l := range sockets {
		serving.Go(func() { s.serveListener(ctx, name, l) })
	}
	serving.Wait()
}

// serveListener returns when l is closed and its connections have ended.
func (s *Server) serveListener(ctx context.Context, name string, l net.Listener) {
	defer context.AfterFunc(s.draining, func() { _ = l.Close() })()
	var conns sync.WaitGroup
	defer conns.Wait()
	for {
		switch socket, err := l.Accept(); {
		case err == nil:
			conns.Go(func() { s.serveConn(ctx, socket, name) })
		case errors.Is(err, net.ErrClosed):
			return
		default: // for example, no file descriptor is free
			s.warn(ctx, "failed to accept a Kafka connection", "error", err)
			_ = pause.For(ctx, 100*time.Millisecond)
		}
	}
}

// Drain closes each connection after its current requests, and waits for that until ctx is done.
func (s *Server) Drain(ctx context.Context) {
	s.startDrain()
	select {
	case <-s.stopped:
	case <-ctx.Done():
	}
}

// Connections returns the number of open connections. A nil Server has none.
func (s *Server) Connections() int64 {
	if s == nil {
		return 0
	}
	return s.connections.Load()
}

// DefaultPartitions returns the partition count of a topic that is created without one.
func (s *Server) DefaultPartitions() int32 { return s.cfg.DefaultPartitions }

// Jumps returns how often a consumer has skipped lost or expired offsets. It is 0 for a nil Server.
func (s *Server) Jumps() uint64 {
	if s == nil {
		return 0
	}
	return s.jumps.Load()
}
