// Package client is Malachi's Go SDK. It produces records to topics and consumes them by opaque
// cursor or in consumer groups. It refuses a cluster that is too old for it: see Client.CheckLevel.
//
// Create one Client and share it: it is safe for concurrent use. It owns its connections and one
// goroutine per busy lane, and Close releases them. The client persists nothing, so a record is
// durable only once its result reports success.
//
// # Producing
//
// Produce waits for the result, and ProduceAsync passes it to a callback. Records are batched per
// lane. A lane is an idempotent producer for one part of the keyspace, with a random producer ID
// and increasing sequence numbers. Records with the same key are stored in submission order, even
// across retries. The next batch fills while one is in flight, and Config.Linger adds a further
// wait. A lane has up to eight large batches in flight.
//
// The client retries temporary failures until Config.DeliveryTimeout, and brokers deduplicate these
// retries. An error that matches ErrOutcomeUnknown means that the record may have been stored, so
// producing it again can create a duplicate.
//
// ProduceIf appends to a key only if its last record is the expected one. A Record with Tombstone
// marks its key as deleted.
//
// # Consuming
//
// Consume returns a Consumer: Records iterates over the topic, and Cursor is the position after the
// last record yielded. ConsumeGroup returns a Member, which shares the topic with the other members
// of its group and commits its position to the cluster. It yields single records or batches, or
// calls a handler with retries and a dead-letter topic.
//
// # Schemas
//
// The client links no Avro or Protobuf library. SearchConfig.Decode has the broker return records
// in the wire format of a schema registry as JSON, and Schemas().EncodeJson makes such records.
//
// # Transactions
//
// Transact writes to several topics atomically. OpenProducer numbers transactions under a name, for
// a program that resumes after a restart. Member.Process consumes, transforms and produces exactly
// once.
//
// # Authentication
//
// Set Config.Credential, for example to StaticCredential with the result of ReadKeyFile. Producing
// needs the grant write, Consume needs read, and ConsumeGroup needs consume. Producing also needs
// an API key, because brokers accept no batches from a token.
package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"
	"golang.org/x/sync/semaphore"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/errorigin"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Values of Config.Compression.
const (
	CompressionNone = "none"
	CompressionS2   = "s2"
	CompressionZstd = "zstd"
)

const (
	maxLanes      = 64
	maxBatchBytes = 7 << 20 // leaves room below storage.MaxRequestBytes to split a batch
	entryCost     = 64      // per-record overhead counted against MaxBufferedBytes
)

// Config configures a Client. Only Servers is required.
type Config struct {
	// Servers lists bootstrap brokers as base URLs, such as "http://127.0.0.1:4040", or as
	// host:port (https if TLS is set). Any broker accepts any call. The client discovers the other
	// brokers and fails over between them. If any URL is https, it never connects without TLS. It
	// stays in the cluster that responds first, or in one restored from it at these addresses.
	Servers []string
	// DisableDiscovery restricts the client to Servers, for example behind a tunnel or a load
	// balancer.
	DisableDiscovery bool
	// Zone is the client's availability zone, as in the brokers' attribute "zone". Consumers then
	// read from replicas in that zone, and keyless records prefer its primaries. "auto" means the
	// zone of whichever broker gets a call. A zone without brokers has no effect.
	Zone string
	// Credential, if not nil, returns the API key or token to send, or "" for none. It is called
	// concurrently before each attempt of each call, so it should cache a token and replace it
	// shortly before it expires. After TOKEN_EXPIRED the client retries up to five times. An error
	// fails the call with ErrUnauthenticated, unless it wraps ErrUnavailable: then it is retried.
	//
	// The client follows no redirects with a credential, and sends it to a discovered address only
	// after that has identified itself as the same cluster.
	Credential func(ctx context.Context) (string, error)
	// AllowPlaintext permits sending the credential over http to addresses other than loopback.
	AllowPlaintext bool
	// Cluster, if set, is the ID of the only cluster to use. Servers of another cluster count as
	// unreachable and do not get the credential.
	Cluster string
	// OnServerChange, if not nil, is called when a broker becomes unreachable or recovers. It runs
	// concurrently on the client's goroutines and must not block on the client.
	OnServerChange func(ServerChange)
	// Lanes is the number of independent producers per topic for keyed records; keyless records get
	// as many again. The default is 4 and the maximum 64. The client rounds it up to a power of
	// two, and raises it to match the topic's ranges, also after splits.
	Lanes int
	// KeylessInOrder sends all keyless records of a topic to one range, which preserves their
	// order. By default they are spread over the ranges. If Lanes is also 1, all records of a range
	// keep their order until the range is merged.
	KeylessInOrder bool
	// FailWholeBatch makes a record that the topic's validation refuses fail all records of its
	// batch. By default, the records of other calls are resent.
	FailWholeBatch bool
	// Linger is how long a batch waits for more records after its first. With 0, a batch is sent as
	// soon as its lane has none in flight.
	Linger time.Duration
	// MaxBatchRecords limits the records in a batch: 1 to 65536, default 8192.
	MaxBatchRecords int
	// MaxBatchBytes limits the uncompressed size of a batch: 1 KiB to 7 MiB. The default,
	// 960 KiB, fits nginx's default body limit. A single record may exceed it.
	MaxBatchBytes int
	// Compression is "none", "s2" or "zstd". The default is s2, which saves more I/O time than it
	// costs. A batch that does not shrink is sent uncompressed.
	Compression string
	// MaxBufferedBytes limits the size of queued and in-flight records, counting 64 extra bytes
	// each: at least 2 MiB, default 64 MiB. At the limit, Produce and ProduceAsync block until
	// there is room or their context ends.
	MaxBufferedBytes int
	// MaxBufferedRecords limits the number of queued and in-flight records. The default is
	// 1,000,000.
	MaxBufferedRecords int
	// RequestTimeout bounds one attempt of a call, not counting the wait of a long poll. The
	// default is 10 s. The client fails over sooner from a broker that fails a health check.
	RequestTimeout time.Duration
	// DeliveryTimeout is how long a record may take, including queueing and retries. Records of one
	// batch share the deadline of the newest, which is at most a sixteenth of this time, or Linger,
	// later. It also bounds how long a consumer retries. The default is 2 min.
	DeliveryTimeout time.Duration
	// MinBackoff and MaxBackoff bound the jittered exponential backoff between attempts. The
	// defaults are 20 ms and 2 s. A longer retry delay from the broker takes precedence.
	MinBackoff time.Duration
	MaxBackoff time.Duration
	// TLS configures https connections; nil trusts the system's CAs. The client does not modify it.
	// It cannot be combined with HTTPClient.
	TLS *tls.Config
	// ReloadCAs, if not nil, is called when a broker's certificate is not trusted. Its result
	// replaces TLS.RootCAs for new connections, so that a running client follows a change of CA. It
	// needs TLS, and must be safe for concurrent use. After an error, the previous CAs stay in use.
	ReloadCAs func() (*x509.CertPool, error)
	// HTTPClient replaces the default HTTP/1.1 client, for proxies or tests. Its Timeout must be 0
	// or exceed RequestTimeout plus the longest poll. Close does not close its connections.
	HTTPClient *http.Client
	// Logger gets warnings about failures that no caller sees, such as those of records without a
	// callback, and about long retries. The default is slog.Default.
	Logger *slog.Logger
	// Tracer, if not nil, traces produced records and Member.Handle. Package client/tracing has one
	// for OpenTelemetry.
	Tracer Tracer
}

func (c Config) withDefaults() Config {
	def := func(p *int, v int) {
		if *p == 0 {
			*p = v
		}
	}
	wait := func(p *time.Duration, v time.Duration) {
		if *p == 0 {
			*p = v
		}
	}
	def(&c.Lanes, 4)
	def(&c.MaxBatchRecords, 8192)
	def(&c.MaxBatchBytes, 960<<10)
	def(&c.MaxBufferedBytes, 64<<20)
	def(&c.MaxBufferedRecords, 1_000_000)
	wait(&c.RequestTimeout, 10*time.Second)
	wait(&c.DeliveryTimeout, 2*time.Minute)
	wait(&c.MinBackoff, 20*time.Millisecond)
	wait(&c.MaxBackoff, max(2*time.Second, c.MinBackoff))
	if c.Compression == "" {
		c.Compression = CompressionS2
	}
	return c
}

// baseURL adds a scheme to host:port.
func (c Config) baseURL(server string) string {
	if _, _, err := net.SplitHostPort(server); err != nil || strings.Contains(server, "/") {
		return server
	}
	if c.TLS != nil {
		return "https://" + server
	}
	return "http://" + server
}

// Validate returns all problems joined, each wrapping ErrInvalid. Zero values mean the defaults.
func (c Config) Validate() error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	if len(c.Servers) == 0 {
		bad("client config: Servers is empty")
	}
	if c.TLS != nil && c.HTTPClient != nil {
		bad("client config: set only one of TLS and HTTPClient")
	}
	if c.ReloadCAs != nil && c.TLS == nil {
		bad("client config: ReloadCAs needs TLS")
	}
	for _, s := range c.Servers {
		u, err := url.Parse(c.baseURL(s))
		isHTTP := err == nil && (u.Scheme == "http" || u.Scheme == "https")
		isBaseURL := isHTTP && u.Host != "" && u.RawQuery == "" && u.Fragment == ""
		if !isBaseURL {
			bad("client config: server %.200q: want host:port, http://host:port or https://host:port", s)
		} else if c.Credential != nil && !c.mayCarryCredential(u.String()) {
			errs = append(errs, fmt.Errorf("client config: server %.200q: %w: %w", s, ErrPlaintext, ErrInvalid))
		}
	}
	if strings.ContainsFunc(c.Zone, func(r rune) bool { return r < ' ' || r > '~' }) {
		bad("client config: Zone is %.40q, want printable ASCII", c.Zone)
	}
	d := c.withDefaults()
	within := func(name string, v, low, high int) {
		if v < low || v > high {
			bad("client config: %s is %d, want %d to %d", name, v, low, high)
		}
	}
	within("Lanes", d.Lanes, 1, maxLanes)
	within("MaxBatchRecords", d.MaxBatchRecords, 1, storage.MaxBatchRecords)
	within("MaxBatchBytes", d.MaxBatchBytes, 1<<10, maxBatchBytes)
	within("MaxBufferedBytes", d.MaxBufferedBytes, 2*storage.MaxRecordBytes, 1<<40)
	within("MaxBufferedRecords", d.MaxBufferedRecords, 1, 1<<30)
	if _, err := batch.ParseCodec(d.Compression); err != nil {
		bad("client config: Compression is %.40q, want none, s2 or zstd", c.Compression)
	}
	for name, v := range map[string]time.Duration{
		"Linger": c.Linger, "RequestTimeout": c.RequestTimeout, "DeliveryTimeout": c.DeliveryTimeout,
		"MinBackoff": c.MinBackoff, "MaxBackoff": c.MaxBackoff,
	} {
		if v < 0 {
			bad("client config: %s is negative", name)
		}
	}
	if d.Linger > 0 && d.Linger >= d.DeliveryTimeout && d.DeliveryTimeout > 0 {
		bad("client config: Linger %s must be less than DeliveryTimeout %s", d.Linger, d.DeliveryTimeout)
	}
	if d.MinBackoff > d.MaxBackoff {
		bad("client config: MinBackoff %s is above MaxBackoff %s", d.MinBackoff, d.MaxBackoff)
	}
	slices.SortFunc(errs, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return errors.Join(errs...)
}

// Client is a connection to one cluster. It is safe for concurrent use.
type Client struct {
	cfg     Config
	codec   batch.Codec
	brokers *brokers
	admin   malachiv1connect.AdminServiceClient
	groups  malachiv1connect.GroupServiceClient
	access  malachiv1connect.AccessServiceClient
	compact malachiv1connect.CompactionServiceClient
	schemas malachiv1connect.SchemaServiceClient
	keys    malachiv1connect.FetchServiceClient
	routes  malachiv1connect.ProduceServiceClient
	mirrors malachiv1connect.MirrorServiceClient

	transactions malachiv1connect.TransactionServiceClient
	// start runs a background task. Close cancels its context after flushing.
	start func(run func(context.Context))
	abort context.CancelFunc
	// onClose registers a function that Close calls after flushing.
	onClose func(func()) (stop func() bool)
	lanes   sync.WaitGroup
	close   func() // closes idle connections

	bytes   *semaphore.Weighted
	records *semaphore.Weighted
	bufs    sync.Pool // *pending
	closed  atomic.Bool

	conditional   producerPool
	transactional producerPool
	level         levelCheck

	unobserved unobservedFailures
	warnings   *warnings

	mu     sync.Mutex
	topics map[string]*topic
}

// New creates a client. It does no I/O, so connection errors appear at the first call.
func New(cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	cfg.Servers = slices.Clone(cfg.Servers)
	compression, err := batch.ParseCodec(cfg.Compression)
	if err != nil {
		return nil, err
	}
	ctx, abort := context.WithCancel(context.Background())
	c := &Client{
		cfg:     cfg,
		codec:   compression,
		abort:   abort,
		close:   func() {},
		topics:  map[string]*topic{},
		bytes:   semaphore.NewWeighted(int64(cfg.MaxBufferedBytes)),
		records: semaphore.NewWeighted(int64(cfg.MaxBufferedRecords)),
		bufs:    sync.Pool{New: func() any { return new(pendingBatch) }},
	}
	c.warnings = newWarnings(c)
	c.onClose = func(f func()) func() bool { return context.AfterFunc(ctx, f) }
	c.start = func(run func(context.Context)) { c.lanes.Go(func() { run(ctx) }) }
	hc := cfg.HTTPClient
	if hc == nil {
		t := newReloadingTransport(cfg)
		hc, c.close = &http.Client{Transport: codec.CoalesceWrites(diagnosingTransport{t})}, t.CloseIdleConnections
	}
	c.brokers = newBrokers(cfg, hc, c.start)
	withFailover := connect.NewClient(renewingTransport{failoverTransport{c.brokers}, c})
	c.admin = malachiv1connect.NewAdminServiceClient(withFailover)
	c.groups = malachiv1connect.NewGroupServiceClient(withFailover)
	c.access = malachiv1connect.NewAccessServiceClient(withFailover)
	c.compact = malachiv1connect.NewCompactionServiceClient(withFailover)
	c.mirrors = malachiv1connect.NewMirrorServiceClient(withFailover)
	c.schemas = malachiv1connect.NewSchemaServiceClient(withFailover)
	c.keys = malachiv1connect.NewFetchServiceClient(withFailover)
	c.routes = malachiv1connect.NewProduceServiceClient(withFailover)
	c.transactions = malachiv1connect.NewTransactionServiceClient(withFailover)
	return c, nil
}

// newBrokers returns the configured brokers. It does no I/O.
func newBrokers(cfg Config, hc *http.Client, run func(func(context.Context))) *brokers {
	options := []connecthttp.Option{
		connecthttp.WithCodecs(codec.New(), connectproto.NewJSONCodec()),
		connecthttp.WithCompressors(), // payloads are compressed already, or not worth it
		connecthttp.WithReadMaxBytes(maxPageBytes + storage.MaxBatchBytes + 1<<20),
	}
	pin := &clusterPin{next: hc}
	if cfg.Credential != nil {
		pin.next = withoutRedirects(hc)
	}
	if cfg.Cluster != "" {
		pin.id.Store(&cfg.Cluster)
	}
	var b *brokers
	dial := func(base string, configured bool) *server {
		var sender connecthttp.HTTPClient = pin
		if cfg.Credential != nil {
			if !configured && (!cfg.mayCarryCredential(base) || pin.id.Load() == nil) {
				return nil
			}
			sender = &authorizer{
				pin: pin, credential: cfg.Credential, base: base, trusted: configured && cfg.Cluster == "",
			}
		}
		if !cfg.DisableDiscovery {
			sender = discoverer{sender, b}
		}
		if cfg.Zone != "" {
			sender = &zoneSender{next: sender, brokers: b, zone: cfg.Zone, base: base}
		}
		conn := errorigin.NewTransport(cursorAnnouncer{proxyErrors{sender}}, base, options...)
		callers := connect.NewClient(conn)
		return &server{
			base:    base,
			sender:  sender,
			conn:    conn,
			produce: malachiv1connect.NewProduceServiceClient(callers),
			bundles: malachiv1connect.NewBundleServiceClient(callers),
			fetch:   malachiv1connect.NewFetchServiceClient(callers),
			groups:  malachiv1connect.NewGroupServiceClient(callers),
			access:  malachiv1connect.NewAccessServiceClient(callers),

			conditional:  malachiv1connect.NewConditionalServiceClient(callers),
			transactions: malachiv1connect.NewTransactionServiceClient(callers),
		}
	}
	b = &brokers{
		dial: func(base string) *server { return dial(base, false) }, run: run, onChange: cfg.OnServerChange,
		pin: pin, fixed: cfg.DisableDiscovery, fixedCluster: cfg.Cluster != "", configured: len(cfg.Servers),
	}
	for _, base := range cfg.Servers {
		base = strings.TrimRight(cfg.baseURL(base), "/")
		if scheme, rest, found := strings.Cut(base, "://"); found {
			base = strings.ToLower(scheme) + "://" + rest
		}
		b.secure = b.secure || strings.HasPrefix(base, "https://")
		b.all = append(b.all, dial(base, true))
	}
	return b
}

// newHTTPTransport uses only HTTP/1.1, which is about twice as fast as HTTP/2 for unary calls with
// large bodies.
func newHTTPTransport(secure *tls.Config) *http.Transport {
	var t *http.Transport
	if of, ok := http.DefaultTransport.(*http.Transport); ok {
		t = of.Clone()
	} else { // the program has wrapped it
		t = &http.Transport{
			Proxy:               http.ProxyFromEnvironment,
			DialContext:         (&net.Dialer{Timeout: 30 * time.Second, KeepAlive: 30 * time.Second}).DialContext,
			IdleConnTimeout:     90 * time.Second,
			TLSHandshakeTimeout: 10 * time.Second,
		}
	}
	t.TLSClientConfig = secure.Clone() // nil stays nil
	t.Protocols = new(http.Protocols)
	t.Protocols.SetHTTP1(true)
	t.ForceAttemptHTTP2 = false
	t.DisableCompression = true
	t.MaxIdleConns = 0
	t.MaxIdleConnsPerHost = 4 * maxLanes // one per busy lane; fewer would cause constant redialing
	t.ReadBufferSize, t.WriteBufferSize = 64<<10, 64<<10
	return t
}

// Admin returns the generated client for topics, segments and the cluster. Each call goes to a
// healthy broker and is retried only after TOKEN_EXPIRED. It returns Connect errors, which AsError
// converts.
func (c *Client) Admin() malachiv1connect.AdminServiceClient { return c.admin }

// Groups returns the generated client for consumer groups, which behaves like Admin. To consume as
// a member, use ConsumeGroup.
func (c *Client) Groups() malachiv1connect.GroupServiceClient { return c.groups }

// Access returns the generated client for users, keys and tokens, which behaves like Admin.
func (c *Client) Access() malachiv1connect.AccessServiceClient { return c.access }

// Compaction returns the generated client for compaction and erasure, which behaves like Admin.
func (c *Client) Compaction() malachiv1connect.CompactionServiceClient { return c.compact }

// Mirrors returns the generated client for mirrors, which behaves like Admin.
func (c *Client) Mirrors() malachiv1connect.MirrorServiceClient { return c.mirrors }

// Transactions returns the generated client for transactions, which behaves like Admin. To commit
// one, use Transact.
func (c *Client) Transactions() malachiv1connect.TransactionServiceClient { return c.transactions }

// Cluster returns the ID of the client's cluster, or "" before a broker has reported it.
func (c *Client) Cluster() string {
	if id := c.brokers.pin.id.Load(); id != nil {
		return *id
	}
	return ""
}

// Close rejects new records with ErrClosed, flushes, and stops the client's goroutines and
// connections. It returns the error of Flush. If ctx ends first, the remaining records fail with
// ErrClosed, plus ErrOutcomeUnknown if they were sent. The goroutines have exited in either case. A
// second Close returns nil.
func (c *Client) Close(ctx context.Context) error {
	again := c.closed.Swap(true)
	err := c.Flush(ctx)
	c.brokers.close()
	c.abort()
	c.lanes.Wait() // no lane starts any more: flush took every lane's lock after closed was set
	c.close()
	c.warnings.flush()
	if again && errors.Is(err, ErrRecordFailed) {
		return nil
	}
	return err
}

// topicFor finds or opens a topic's lanes. Opening is shared, and one caller's cancellation does
// not affect the others.
func (c *Client) topicFor(ctx context.Context, name string) (*topic, error) {
	c.mu.Lock()
	t := c.topics[name]
	if t == nil {
		if c.closed.Load() {
			c.mu.Unlock()
			return nil, ErrClosed
		}
		t = &topic{client: c, name: name, ready: make(chan struct{})}
		c.topics[name] = t
		c.start(func(ctx context.Context) {
			defer close(t.ready)
			if t.err = t.openLanes(ctx); t.err == nil {
				return
			}
			if ctx.Err() != nil {
				t.err = ErrClosed
			}
			c.mu.Lock()
			delete(c.topics, name)
			c.mu.Unlock()
		})
	}
	c.mu.Unlock()
	select {
	case <-t.ready:
		return t, t.err
	default:
	}
	select {
	case <-t.ready:
		return t, t.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}
