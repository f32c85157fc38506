package kafka

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
)

// maxFieldBytes is the default limit of a request, and that of any request without its opaque
// bytes.
const maxFieldBytes = 256 << 10

// API describes how one kind of request is served.
type API struct {
	// Min and Max are the supported versions.
	Min, Max int16
	// MaxBytes limits a request. Default 256 KiB. A higher limit needs CountOpaqueBytes.
	MaxBytes int
	// TooLarge is the ErrorCode of the response to a larger request, or of each partition of a
	// commit. Without it, the connection is closed.
	TooLarge *kerr.Error
	// CountOpaqueBytes validates a body, and returns how much of it costs no more than its size to
	// decode. Such a body is pooled, so the handler must not keep parts of it.
	CountOpaqueBytes func(kmsg.Request, []byte) (int, error)

	public bool // it precedes authentication
	// inPortions means that the handler gets an empty request, and itself reads, limits and
	// authorizes the body.
	inPortions bool

	route string
	serve func(context.Context, *Call, kmsg.Request, kmsg.Response) error
}

// Register serves an API, in place of any earlier handler, and adds it to ApiVersions. Call it
// before Run. The API needs a rule in package gate, under "kafka/" and its name in kmsg.
//
// The handler authorizes each name with the call's ticket, and fills in the response, which has
// its version and defaults. An error closes the connection without a response.
func Register[Request kmsg.Request, Response kmsg.Response](
	s *Server, api API, handler func(context.Context, *Call, Request, Response) error,
) {
	var none Request
	key := kmsg.Key(none.Key())
	api.route, api.MaxBytes = "kafka/"+key.Name(), cmp.Or(api.MaxBytes, maxFieldBytes)
	if _, matches := key.Response().(Response); !matches || (!api.public && !gate.HasRule(api.route)) {
		panic(api.route + " has no rule in package gate, or the wrong response type")
	}
	api.serve = func(ctx context.Context, c *Call, req kmsg.Request, res kmsg.Response) error {
		return handler(ctx, c, req.(Request), res.(Response))
	}
	s.apis[key] = &api
}

// Call is one request in progress. Only its handler's goroutine may use it.
type Call struct {
	Ticket *admission.Ticket
	// ClientID is the client's own, unverified name. Peer is its IP address and port.
	ClientID, Peer string
	// Began is when the broker began to serve the request. Admission can delay it for minutes.
	Began time.Time
	// Draining is closed when the broker shuts down. A handler that waits must then respond.
	Draining <-chan struct{}
	// ResponseBytes may be set to the size of a large response, so that it is allocated once.
	ResponseBytes int

	conn       *conn
	api        kmsg.Key
	turn       *pipeline.Request // nil unless it is a Produce request
	size       int               // of the request
	failure    *kerr.Error       // the first one in the response
	outcome    admission.Outcome
	messages   int                               // of errors in the response
	readAll    func() (*metadata.Catalog, error) // see NameTopic
	noResponse bool                              // send no response
	hangUp     bool                              // close the connection after the response
	releases   []func()
}

// borrow returns a buffer that is valid until the response is encoded.
func (c *Call) borrow(n int) []byte {
	b, release := admission.Borrow(n)
	c.releases = append(c.releases, release)
	return b
}

func (c *Call) releaseBuffers() {
	for _, release := range c.releases {
		release()
	}
	c.releases = nil
}

// Warn logs a constant message about the client, at most once a minute. It is for causes that the
// protocol cannot report.
func (c *Call) Warn(ctx context.Context, message string, args ...any) {
	name := fmt.Sprintf("%.100s", access.Redact(c.ClientID))
	c.conn.server.warn(ctx, message, append(args, "peer", c.Peer, "client_id", name)...)
}

// ChargeStored charges the bytes by which the request may grow the metadata, if any. It waits while
// the user is above its write rate. Any goroutine may call it.
func (c *Call) ChargeStored(ctx context.Context, bytes int) error {
	if bytes <= 0 {
		return nil
	}
	return c.conn.delayWhileOverloaded(ctx, func() error { return c.Ticket.ChargeStored(bytes) })
}

// WhileConnected returns a context that ends when the client disconnects, unless its next requests
// have filled the read buffer. The handler must call stop before it returns.
func (c *Call) WhileConnected(ctx context.Context) (_ context.Context, stop func()) {
	return c.conn.whileConnected(ctx)
}

func (c *conn) whileConnected(ctx context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	in, socket := c.in, c.socket
	_ = socket.SetReadDeadline(time.Time{}) // the read reports a closed socket
	var reading sync.WaitGroup
	reading.Go(func() {
		if _, err := in.Peek(in.Size()); err != nil {
			cancel()
		}
	})
	return ctx, func() {
		cancel()
		_ = socket.SetReadDeadline(time.Now())
		reading.Wait()
	}
}

// CallNative calls a method of Malachi's own API for the client, with the grants, limits and audit
// event of that procedure. It waits while the user is above its rate. It does not change c, so a
// handler may make several such calls concurrently.
func CallNative[Request, Response any](
	ctx context.Context, c *Call, procedure string, method func(context.Context, Request) (Response, error),
	request Request,
) (response Response, _ error) {
	described := c.conn.describeCall(procedure)
	described.Nested = true
	ctx, ticket, err := c.conn.server.deps.Admission.Admit(ctx, described)
	if err != nil {
		return response, err
	}
	if err = c.conn.delayWhileOverloaded(ctx, func() error { return ticket.Received(ctx, request) }); err == nil {
		response, err = method(ctx, request)
	}
	return response, ticket.End(ctx, err)
}

func (s *Server) listVersions(
	_ context.Context,
	c *Call,
	req *kmsg.ApiVersionsRequest,
	res *kmsg.ApiVersionsResponse,
) error {
	if req.Version > s.apis[kmsg.ApiVersions].Max { // the client asks again in a listed version
		res.Version, res.ErrorCode = 0, kerr.UnsupportedVersion.Code
	}
	if req.ClusterID != nil && req.NodeID >= 0 &&
		(*req.ClusterID != s.deps.ControlPlane.CachedState().Cluster.String() || req.NodeID != s.cfg.Self.NodeID()) {
		res.ErrorCode = kerr.RebootstrapRequired.Code // another broker has taken over the address
	}
	c.conn.library = identifyLibrary(req)
	advertiseFeatures(res)
	for _, key := range slices.Sorted(maps.Keys(s.apis)) {
		res.ApiKeys = append(res.ApiKeys, kmsg.ApiVersionsResponseApiKey{
			ApiKey: key.Int16(), MinVersion: s.apis[key].Min, MaxVersion: s.apis[key].Max,
		})
	}
	return nil
}

// featuresEpoch must rise whenever the list in advertiseFeatures changes.
const featuresEpoch = 21

// advertiseFeatures lists the versions of Kafka's features.
func advertiseFeatures(res *kmsg.ApiVersionsResponse) {
	res.FinalizedFeaturesEpoch = featuresEpoch
	for _, f := range []struct {
		name    string
		version int16
	}{
		{"transaction.version", 2}, // KIP-890
		{"group.version", 1},       // KIP-848
	} {
		res.SupportedFeatures = append(res.SupportedFeatures,
			kmsg.ApiVersionsResponseSupportedFeature{Name: f.name, MinVersion: 1, MaxVersion: f.version})
		res.FinalizedFeatures = append(res.FinalizedFeatures, kmsg.ApiVersionsResponseFinalizedFeature{
			Name: f.name, MinVersionLevel: f.version, MaxVersionLevel: f.version,
		})
	}
}
