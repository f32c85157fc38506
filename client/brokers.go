package client

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"golang.org/x/sync/singleflight"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// ServerChange reports that a broker became unreachable or reachable again.
type ServerChange struct {
	// Server is the broker's base URL.
	Server string
	// Err is why the broker is unreachable, or nil if it has recovered.
	Err error
	// Next is the base URL of the broker that the client fails over to. It is empty if there is
	// none and the client retries Server.
	Next string
}

const (
	// maxBrokers bounds the number of discovered brokers.
	maxBrokers = 256
	// minProbeDelay and maxProbeDelay bound the backoff between probes of an unreachable broker.
	minProbeDelay, maxProbeDelay = 500 * time.Millisecond, time.Minute
	// isolatedPenalty is how long other brokers are preferred to one that cannot reach the
	// metadata.
	isolatedPenalty = 3 * time.Second
	// maxFailedProbes is the number of consecutive failures after which a discovered broker is
	// removed.
	maxFailedProbes = 12
	// probeTimeout bounds one probe of an unreachable broker.
	probeTimeout = 5 * time.Second
	// pingTimeout bounds the check of a broker before a read fails over to it.
	pingTimeout = 2 * time.Second
)

// server is the client's connection to one broker, and that broker's health.
type server struct {
	broker atomic.Uint64 // the ID in its latest pipelined result, which varies behind a load balancer

	base    string
	sender  connecthttp.HTTPClient
	conn    connect.Transport
	produce malachiv1connect.ProduceServiceClient
	fetch   malachiv1connect.FetchServiceClient
	groups  malachiv1connect.GroupServiceClient
	access  malachiv1connect.AccessServiceClient
	bundles malachiv1connect.BundleServiceClient
	bundler bundler

	conditional  malachiv1connect.ConditionalServiceClient
	transactions malachiv1connect.TransactionServiceClient

	// Guarded by brokers.mu.
	failures     int       // consecutive; above 0, calls go to other brokers
	reportedDown bool      // OnServerChange has reported it unreachable
	avoidUntil   time.Time // other brokers are preferred until then
	nextProbe    time.Time
	failedAt     time.Time // of the last call that it failed
	probing      bool
}

// brokers lists the configured brokers, followed by the discovered ones. While there is an
// alternative, an unreachable broker gets no application calls until a background probe succeeds.
type brokers struct {
	dial     func(base string) *server   // nil if the address must not get the credential
	run      func(func(context.Context)) // in the background
	onChange func(ServerChange)
	pin      *clusterPin
	fixed    bool // only the configured brokers are used
	secure   bool // a configured URL is https, so plaintext is never used

	fixedCluster bool // a restored cluster is not followed

	healthChecks singleflight.Group        // by base URL
	discoveredAt atomic.Pointer[time.Time] // see discoverer

	mu         sync.Mutex
	all        []*server
	configured int // length of the configured prefix of all
	closed     bool

	local *server // recommended for the client's zone, or nil
}

// pick returns the healthiest broker. Different values of n spread the load.
func (b *brokers) pick(n uint32) *server {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.pickLocked(n)
}

// pickAfter gives the broker for the retry of a read. A range is often blocked
// because another broker is paused, and a long poll there would cost its whole
// timeout. So the next broker must first respond to a ping.
func (b *brokers) pickAfter(ctx context.Context, failed *server) *server {
	s := b.pick(0)
	if s == failed {
		return s
	}
	err := s.ping(ctx, pingTimeout)
	if ctx.Err() != nil || !errors.Is(err, context.DeadlineExceeded) {
		return s
	}
	b.markUnreachable(s, AsError("ping", err))
	return b.pick(0)
}

// ping makes a call that needs no credential and no I/O in the broker.
func (s *server) ping(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, anonymousCall{}, true), timeout)
	defer cancel()
	_, err := s.access.WhoAmI(ctx, &malachiv1.WhoAmIRequest{})
	return err
}

func (b *brokers) pickLocked(n uint32) *server {
	now := time.Now()
	var refusing, unresponsive *server // fallbacks, used in rotation
	for _, group := range [][]*server{b.all[:b.configured], b.all[b.configured:]} {
		for i := range group {
			s := group[(uint64(n)+uint64(i))%uint64(len(group))]
			switch {
			case s.failures > 0:
				b.maybeProbeLocked(s)
				if unresponsive == nil || s.nextProbe.Before(unresponsive.nextProbe) {
					unresponsive = s
				}
			case now.Before(s.avoidUntil):
				if refusing == nil || s.avoidUntil.Before(refusing.avoidUntil) {
					refusing = s
				}
			default:
				return s
			}
		}
	}
	if refusing != nil {
		return refusing
	}
	return unresponsive
}

// findHealthy returns the broker at an advertised URL, or nil if it is unhealthy or not allowed.
func (b *brokers) findHealthy(base string) *server {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.findOrAddLocked(base)
	if s == nil || s.failures > 0 {
		if s != nil {
			b.maybeProbeLocked(s)
		}
		return nil
	}
	if time.Now().Before(s.avoidUntil) {
		return nil
	}
	return s
}

// addDiscovered adds the URLs that a broker has advertised.
func (b *brokers) addDiscovered(bases []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, base := range bases {
		b.findOrAddLocked(base)
	}
}

func (b *brokers) findOrAddLocked(base string) *server {
	plain := strings.HasPrefix(base, "http://")
	if (plain && b.secure) || (!plain && !strings.HasPrefix(base, "https://")) {
		return nil
	}
	for _, s := range b.all {
		if s.base == base {
			return s
		}
	}
	if b.fixed || len(b.all)-b.configured >= maxBrokers {
		return nil
	}
	s := b.dial(base)
	if s != nil {
		b.all = append(b.all, s)
	}
	return s
}

// markReachable records a response from s.
func (b *brokers) markReachable(s *server) {
	b.mu.Lock()
	back := s.reportedDown
	s.failures, s.reportedDown = 0, false
	b.mu.Unlock()
	if back && b.onChange != nil {
		b.onChange(ServerChange{Server: s.base})
	}
}

// recordFailure records a failed call. A broker that responds UNAVAILABLE may still serve other
// calls, so it is only avoided briefly.
func (b *brokers) recordFailure(s *server, e *Error) {
	if errors.As(e, new(credentialError)) {
		return
	}
	b.mu.Lock()
	s.failedAt = time.Now()
	b.mu.Unlock()
	if e.local {
		b.markUnreachable(s, e)
	} else if e.Code == connect.CodeUnavailable {
		b.mu.Lock()
		defer b.mu.Unlock()
		s.avoidUntil = time.Now().Add(minProbeDelay)
		if e.Reason == malachiv1.Reason_UNAVAILABLE {
			s.avoidUntil = time.Now().Add(isolatedPenalty)
		}
	}
}

// avoidFor prefers the other brokers for at least d. A broker that took long to fail a call would
// otherwise get the retry too, and take as long again.
func (b *brokers) avoidFor(s *server, d time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if until := time.Now().Add(d); until.After(s.avoidUntil) {
		s.avoidUntil = until
	}
}

// markUnreachable records that s did not respond.
func (b *brokers) markUnreachable(s *server, e *Error) {
	b.mu.Lock()
	if s.failures > 0 && time.Now().Before(s.nextProbe) { // a concurrent call has already counted this failure
		b.mu.Unlock()
		return
	}
	s.failures++
	b.scheduleProbeLocked(s)
	reported := s.reportedDown
	s.reportedDown = true
	next := b.pickLocked(0)
	b.mu.Unlock()
	if !reported && b.onChange != nil {
		change := ServerChange{Server: s.base, Err: e}
		if next != s {
			change.Next = next.base
		}
		b.onChange(change)
	}
}

// close prevents further probes.
func (b *brokers) close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = true
}

// scheduleProbeLocked sets the time of the next probe, with exponential backoff.
func (b *brokers) scheduleProbeLocked(s *server) {
	s.nextProbe = time.Now().Add(min(minProbeDelay<<min(s.failures-1, 10), maxProbeDelay))
}

// maybeProbeLocked probes an unreachable broker in the background if a probe is due.
func (b *brokers) maybeProbeLocked(s *server) {
	if s.probing || b.closed || time.Now().Before(s.nextProbe) {
		return
	}
	s.probing = true
	b.run(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		err := s.ping(ctx, probeTimeout)
		ce, ok := errors.AsType[*connect.Error](err)
		back := err == nil || (ok && ce.IsRemote() && ce.Code() != connect.CodeUnavailable)
		if wrong, ok := errors.AsType[*wrongClusterError](err); ok && !b.fixedCluster && b.mayBeRestored(s) {
			back = b.pin.followRestore(ctx, s, wrong.got)
		}
		if back {
			b.markReachable(s)
		}
		b.mu.Lock()
		defer b.mu.Unlock()
		s.probing = false
		if !back {
			s.failures++
			b.scheduleProbeLocked(s)
			b.maybeRemoveLocked(s)
		}
	})
}

// mayBeRestored reports whether the cluster at s may have replaced the pinned
// one: the program named this address, and no other broker responds.
func (b *brokers) mayBeRestored(s *server) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Contains(b.all[:b.configured], s) && !slices.ContainsFunc(b.all, func(o *server) bool {
		return o.failures == 0
	})
}

// maybeRemoveLocked removes a discovered broker after maxFailedProbes failures.
func (b *brokers) maybeRemoveLocked(s *server) {
	if s.failures < maxFailedProbes {
		return
	}
	for i := b.configured; i < len(b.all); i++ {
		if b.all[i] == s {
			b.all = append(b.all[:i:i], b.all[i+1:]...)
			return
		}
	}
}

// failoverTransport sends each call to a healthy broker.
type failoverTransport struct{ *brokers }

// NewClientStream implements connect.Transport.
func (w failoverTransport) NewClientStream(ctx context.Context, spec connect.Spec) (connect.ClientStream, error) {
	s := w.pick(0)
	stream, err := s.conn.NewClientStream(ctx, spec)
	if err != nil {
		return nil, err
	}
	return &monitoredStream{stream, w.brokers, s, time.Now()}, nil
}

// monitoredStream updates a broker's health from the result of a call.
type monitoredStream struct {
	connect.ClientStream
	brokers *brokers
	server  *server
	began   time.Time
}

// Send implements connect.ClientStream.
func (w *monitoredStream) Send(msg any) error { return w.recordResult(w.ClientStream.Send(msg)) }

// Receive implements connect.ClientStream.
func (w *monitoredStream) Receive(msg any) error {
	err := w.ClientStream.Receive(msg)
	if status, ok := msg.(*malachiv1.GetClusterStatusResponse); ok && err == nil {
		scheme, _, _ := strings.Cut(w.server.base, "://")
		for _, b := range status.GetBrokers() {
			if address := b.GetAddresses()["api"]; address != "" {
				w.brokers.addDiscovered([]string{scheme + "://" + address})
			}
		}
	}
	return w.recordResult(err)
}

// hungAfter is how long a call must have waited before an expired deadline counts against the
// broker.
const hungAfter = time.Second

// recordResult records a retryable err against the broker, and returns err.
func (w *monitoredStream) recordResult(err error) error {
	if err == nil || errors.Is(err, context.Canceled) ||
		(errors.Is(err, context.DeadlineExceeded) && time.Since(w.began) < hungAfter) {
		return err
	}
	if e := AsError("call", err); e.Temporary() {
		w.brokers.recordFailure(w.server, e)
		w.brokers.avoidFor(w.server, min(time.Since(w.began), maxProbeDelay))
		if e.Reason == malachiv1.Reason_DISK_FULL {
			w.brokers.avoidFor(w.server, isolatedPenalty)
		}
	}
	return err
}
