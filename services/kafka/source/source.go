// Package source reads the Kafka cluster that a mirror copies. It only reads: it joins no group,
// commits nothing and creates no topic. A Client is safe for concurrent use, and its goroutines end
// with Close.
//
//   - properties.go, settings.go and tls.go read a client's properties file.
//   - topics.go and groups.go read metadata, offsets and settings, and transactions.go finds the
//     open transactions of a Malachi source. version.go refuses a source that is too old.
//   - fetch.go reads batches, and convert.go makes sparse batches of them. decode.go and legacy.go
//     know their formats.
package source

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

const (
	dialTimeout    = 10 * time.Second
	requestTimeout = 15 * time.Second
	// fetchTimeout allows for a slow link, and for records in the source's tiered storage.
	fetchTimeout = 30 * time.Second
	// idleTimeout is long, because each new connection makes the copier compare records.
	idleTimeout = 5 * time.Minute
	// lastOffsetFetchByName is the last version of OffsetFetch whose responses name their topics.
	lastOffsetFetchByName = 9
)

// Errors that waiting does not end. All others wrap storage.ErrUnavailable.
var (
	ErrHandshake = errors.New("cannot connect to the source with these settings")
	ErrDenied    = errors.New("the source denies access")
	ErrTooOld    = fmt.Errorf("the source is a Malachi cluster below feature level 21: upgrade it to 0.6.0 or "+
		"later, and raise its feature level: %w", storage.ErrConflict)
	ErrElastic = fmt.Errorf("the source's topic is elastic, so Kafka clients cannot read it: convert it with "+
		"`malachi topic update TOPIC --kafka-partitions 1`: %w", storage.ErrConflict)
)

// AccessAdvice says what the copier's user needs in the source.
const AccessAdvice = "in Kafka, give the copier's user READ and DESCRIBE_CONFIGS on the topics, and DESCRIBE on the " +
	"groups and the cluster; in a Malachi source, create it with `malachi user create NAME --read '*' --cluster view`"

// ErrOutOfRange is a cause of a failed fetch: the offset is outside the source's log.
var ErrOutOfRange error = kerr.OffsetOutOfRange

// Client reads one cluster.
type Client struct {
	kafka       *kgo.Client
	connections *connections
	// checked is the last cluster with an ID of Malachi's format that has passed checkVersion. It
	// is nil if the last one had another ID.
	checked atomic.Pointer[checkedCluster]
}

// connections counts the connections that each broker has accepted.
type connections struct {
	mu     sync.Mutex
	byNode map[int32]int
}

// OnBrokerConnect implements kgo.HookBrokerConnect.
func (c *connections) OnBrokerConnect(broker kgo.BrokerMetadata, _ time.Duration, _ net.Conn, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.byNode[broker.NodeID]++
}

func (c *connections) count(node int32) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byNode[node]
}

// New returns a client that has not connected yet. The caller must close it.
func New(s *Settings, dial machine.DialFunc) (*Client, error) {
	c := &Client{connections: &connections{byNode: map[int32]int{}}}
	versions := kversion.Stable()
	versions.SetMaxKeyVersion(kmsg.OffsetFetch.Int16(), lastOffsetFetchByName)
	options := []kgo.Opt{
		kgo.SeedBrokers(s.Servers...), kgo.ClientID(s.clientID), kgo.Dialer(s.secure(dial)),
		kgo.MaxVersions(versions), kgo.WithHooks(c.connections), kgo.DisableClientMetrics(),
		kgo.ConnIdleTimeout(idleTimeout), kgo.RequestTimeoutOverhead(fetchTimeout),
		kgo.SoftwareNameAndVersion(mirror.SoftwareName, mirror.SoftwareVersion),
		kgo.RequestRetries(2), // callers repeat requests, and say so
	}
	if s.sasl != nil {
		options = append(options, kgo.SASL(s.sasl))
	}
	var err error
	c.kafka, err = kgo.NewClient(options...)
	if err != nil {
		return nil, invalid("bootstrap.servers or client.id: %v", err)
	}
	return c, nil
}

// Close ends all requests and connections.
func (c *Client) Close() { c.kafka.Close() }

// secure adds a timeout and TLS to dial.
func (s *Settings) secure(dial machine.DialFunc) machine.DialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, dialTimeout)
		defer cancel()
		conn, err := dial(ctx, network, address)
		if err != nil || s.tls == nil {
			return conn, err
		}
		cfg := s.tls.Clone()
		cfg.ServerName, _, _ = net.SplitHostPort(address) // it has just been dialed
		secured := tls.Client(conn, cfg)
		if err := secured.HandshakeContext(ctx); err != nil {
			_ = conn.Close() // nothing was sent
			return nil, fmt.Errorf("TLS handshake with %s (check that this listener uses TLS): %w", address, err)
		}
		return secured, nil
	}
}

// explain classifies the error of a request, and adds a remedy. It returns nil for nil.
func explain(op string, err error) error {
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, isPlaintext := errors.AsType[tls.RecordHeaderError](err)
	_, isClosedAtOnce := errors.AsType[*kgo.ErrFirstReadEOF](err)
	netErr, isNet := errors.AsType[*net.OpError](err)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, kerr.SaslAuthenticationFailed): // the broker's text can quote the request
		return fmt.Errorf("%w: it refuses the user name or the password", ErrHandshake)
	case errors.Is(err, kerr.UnsupportedSaslMechanism), errors.Is(err, kerr.IllegalSaslState):
		return fmt.Errorf("%w: its listener does not offer this security.protocol and sasl.mechanism", ErrHandshake)
	case isUntrusted:
		return fmt.Errorf("%w: name its CA in ssl.truststore.location or ssl.ca.location, and use a host name of "+
			"its certificate: %w", ErrHandshake, err)
	case isPlaintext:
		return fmt.Errorf("%w: its listener does not use TLS: correct security.protocol", ErrHandshake)
	case strings.Contains(err.Error(), "appear to be a tls alert"): // the client has no type for it
		return fmt.Errorf("%w: its listener uses TLS: set security.protocol to SSL or SASL_SSL", ErrHandshake)
	case isClosedAtOnce: // a broker that is stopping does this too
		return fmt.Errorf("%s in the source: %w (if this lasts, check security.protocol): %w", op, err,
			storage.ErrUnavailable)
	case isNet && netErr.Op == "remote error": // a TLS alert
		return fmt.Errorf("%w: check the client certificate and the TLS versions: %w", ErrHandshake, err)
	case errors.Is(err, kerr.TopicAuthorizationFailed), errors.Is(err, kerr.GroupAuthorizationFailed),
		errors.Is(err, kerr.ClusterAuthorizationFailed):
		return fmt.Errorf("%s: %w: %s", op, ErrDenied, AccessAdvice)
	}
	return fmt.Errorf("%s in the source: %w: %w", op, err, storage.ErrUnavailable)
}
