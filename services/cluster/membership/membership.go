// Package membership provides broker discovery and failure detection through gossip
// (hashicorp/memberlist).
//
// Its view is advisory. Addresses can be stale and a broker reported down may be running, so no
// durable decision relies on it alone.
//
// Each process gossips under a unique name (broker ID, boot and a random suffix), so a restart at a
// new address causes no conflict. If two processes share a broker ID, the higher boot takes
// precedence and an error is logged. Known addresses are saved to a file, so that brokers find each
// other after a full restart. If the advertised name later resolves to another IP address, as it
// does when DNS lags behind a restart, gossip restarts with that address.
//
// Open starts listening, on memberlist's goroutines. Run joins, rejoins and saves the file, and
// leaves when its context is done. One mutex guards the view and is never held during I/O or calls
// to memberlist. If the file is lost or corrupt, the seeds are used.
package membership

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// A stopped process is detected in about 2 to 4 s. A busy one has 2 s to refute a suspicion.
const (
	probeInterval  = 500 * time.Millisecond
	probeTimeout   = 300 * time.Millisecond
	gossipInterval = 100 * time.Millisecond
	streamTimeout  = 2 * time.Second
	pushPull       = 15 * time.Second
	leaveTimeout   = time.Second
)

// defaultRejoin is the default for Config.Rejoin.
const defaultRejoin = 2 * time.Second

// Config is a member's settings. Zero values stand for the defaults.
type Config struct {
	// Bind is host:port for gossip, TCP and UDP; port 0 takes a free one. Required.
	Bind string
	// Advertise is the host:port that peers use. It defaults to the bound address, and is required
	// if Bind's host is unspecified.
	Advertise string
	// Seeds are gossip addresses, contacted while this broker has no peers and otherwise once a
	// minute.
	Seeds []string
	// Cluster and Self identify this broker and are required. Nodes of other clusters are rejected.
	Cluster storage.ClusterID
	Self    storage.BrokerID
	Boot    storage.Boot
	// Keys encrypt the gossip, each of 16, 24 or 32 bytes; the first encrypts, all decrypt. None:
	// plain. Not kept.
	Keys [][]byte
	// PeersFile is the file, in Deps.FS, that keeps the known brokers. Empty: none.
	PeersFile string
	// Rejoin is the interval for contacting missing brokers. Default 2 s.
	Rejoin time.Duration
}

// Validate reports all invalid settings as storage.ErrInvalid.
func (c Config) Validate() error {
	var errs []error
	invalid := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrInvalid))
	}
	for _, a := range append([]struct{ name, addr string }{
		{"gossip", c.Bind}, {"gossip advertise", c.Advertise},
	}, seedFields(c.Seeds)...) {
		if a.addr == "" && a.name == "gossip advertise" {
			continue
		}
		host, port, err := net.SplitHostPort(a.addr)
		n, portErr := strconv.ParseUint(port, 10, 16)
		// Only the listener may leave the choice of its port to the system.
		hasValidPort := portErr == nil && (n != 0 || a.name == "gossip")
		if err != nil || host == "" || !hasValidPort {
			invalid("%s address %q: want host:port", a.name, a.addr)
		}
	}
	if c.Cluster.IsZero() {
		invalid("gossip needs a cluster id")
	}
	if c.Self == 0 {
		invalid("gossip needs a broker id")
	}
	if c.Rejoin < 0 {
		invalid("gossip rejoin %v is negative", c.Rejoin)
	}
	if err := checkKeys(c.Keys); err != nil {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func seedFields(seeds []string) (out []struct{ name, addr string }) {
	for _, s := range seeds {
		out = append(out, struct{ name, addr string }{"gossip seed", s})
	}
	return out
}

// Deps are the collaborators of a Membership.
type Deps struct {
	// Logger receives membership events. Default: none.
	Logger *slog.Logger
	// FS holds PeersFile.
	FS vfs.FS
	// Discover, if not nil, returns more gossip addresses to try while this broker has no peers.
	Discover func(ctx context.Context) []string
	// Lookup resolves host names. Default: net.DefaultResolver.LookupIP.
	Lookup func(ctx context.Context, network, host string) ([]net.IP, error)
	// Listen binds the gossip port. Default: memberlist's own UDP and TCP sockets.
	Listen ListenFunc
}

// ListenFunc binds an IP address and port for the packets and streams of gossip.
type ListenFunc func(addr string) (memberlist.Transport, error)

// Meta is the metadata that a broker gossips. With its IDs, it must encode to at most 512 bytes.
type Meta struct {
	// API, RPC and Raft are host:port of its ports; empty if it has none.
	API, RPC, Raft string
	Attributes     map[string]string
	Version        string
	// Level is the highest feature level that it supports.
	Level storage.Level
	// Load is how busy it is, in thousandths.
	Load uint32
	// State is a condition that affects placement, such as failed storage, or empty.
	State string
}

// Member is a live broker.
type Member struct {
	ID   storage.BrokerID
	Boot storage.Boot
	Meta
	// Gossip is host:port of its gossip.
	Gossip string
	// Self is set for this broker.
	Self bool
	// LastSeen is the local time of its last response or update.
	LastSeen time.Time
	// Skew is how far its clock is ahead of this one, accurate to one round trip. It is valid if
	// SkewKnown.
	Skew      time.Duration
	SkewKnown bool
}

// Membership is a member of the gossip. All methods are safe for concurrent use.
type Membership struct {
	cfg    Config
	deps   Deps
	log    *slog.Logger
	ring   *memberlist.Keyring // nil: plain
	name   string
	opened time.Time

	warnings pause.Limiter
	wakeup   chan struct{} // signals Run

	mu          sync.Mutex
	gossip      string    // own address
	lastAck     time.Time // last response to a probe
	meta        Meta
	encoded     []byte
	resend      bool // meta is to be sent
	nodes       map[string]*node
	current     map[storage.BrokerID]*node // see indexNodes
	addressBook map[storage.BrokerID]*entry
	dirty       bool // the book is to be written
	// keyMismatch is the last peer whose gossip could not be decrypted.
	keyMismatch   string
	keyMismatchAt time.Time
	changed       chan struct{}

	closeMu sync.Mutex // serializes Leave and Shutdown, as memberlist requires
	closed  bool
	// Run replaces these under closeMu, so it may read them without.
	list             *memberlist.Memberlist
	delegate         *delegate
	bind, advertised *net.TCPAddr // advertised is nil without Config.Advertise
}

// Open starts listening for gossip. Errors: storage.ErrInvalid (bad settings), storage.ErrTooLarge
// (oversized Meta), or network errors such as syscall.EADDRINUSE.
func Open(ctx context.Context, cfg Config, meta Meta, deps Deps) (*Membership, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Rejoin == 0 {
		cfg.Rejoin = defaultRejoin
	}
	if deps.Logger == nil {
		deps.Logger = slog.New(slog.DiscardHandler)
	}
	if deps.Lookup == nil {
		deps.Lookup = net.DefaultResolver.LookupIP
	}
	m := &Membership{
		cfg: cfg, deps: deps, log: deps.Logger, meta: meta, opened: time.Now(), wakeup: make(chan struct{}, 1),
		nodes: map[string]*node{}, addressBook: map[storage.BrokerID]*entry{}, changed: make(chan struct{}),
	}
	var nonce [4]byte
	if _, err := rand.Read(nonce[:]); err != nil {
		return nil, err
	}
	m.name = fmt.Sprintf("%s-%d-%s", cfg.Self, cfg.Boot, hex.EncodeToString(nonce[:]))
	var err error
	if m.encoded, err = m.encodeMeta(meta); err != nil {
		return nil, err
	}
	m.loadPeersFile()
	if len(cfg.Keys) > 0 {
		if m.ring, err = memberlist.NewKeyring(cfg.Keys, cfg.Keys[0]); err != nil {
			return nil, fmt.Errorf("gossip keys: %w: %w", storage.ErrInvalid, err)
		}
	}
	m.cfg.Keys = nil
	if m.bind, m.advertised, err = m.resolveOwnAddresses(ctx); err != nil {
		return nil, err
	}
	if err := m.listen(); err != nil {
		return nil, err
	}
	return m, nil
}

// listen starts a memberlist on m.bind that advertises m.advertised.
func (m *Membership) listen() (err error) {
	d := &delegate{Membership: m}
	c := m.memberlistConfig(d)
	if m.deps.Listen != nil {
		if c.Transport, err = m.deps.Listen(m.bind.String()); err != nil {
			return listenError(m.cfg.Bind, err)
		}
	}
	list, err := memberlist.Create(c)
	if err != nil {
		return listenError(m.cfg.Bind, err)
	}
	m.list, m.delegate, m.bind.Port = list, d, c.BindPort
	own := list.LocalNode().Address() // read once: the library writes to its node at every update
	m.mu.Lock()
	defer m.mu.Unlock()
	m.gossip = own
	return nil
}

// listenError recovers EADDRINUSE from memberlist's error text.
func listenError(bind string, err error) error {
	if containsAny(err.Error(), "address already in use") {
		return fmt.Errorf("listen for gossip on %s: %w", bind, syscall.EADDRINUSE)
	}
	return fmt.Errorf("listen for gossip on %s: %w", bind, err)
}

func (m *Membership) memberlistConfig(d *delegate) *memberlist.Config {
	c := memberlist.DefaultLANConfig()
	c.Name = m.name
	c.ProbeInterval, c.ProbeTimeout = probeInterval, probeTimeout
	c.GossipInterval = gossipInterval
	c.EnableCompression = false // it allocates 130 KB for every small packet; receivers accept both forms
	c.PushPullInterval = pushPull
	c.TCPTimeout = streamTimeout
	c.SuspicionMult, c.SuspicionMaxTimeoutMult = 4, 2
	c.GossipToTheDeadTime = 30 * time.Second
	c.DeadNodeReclaimTime = 1 // names are unique, so a dead node at a new address is the same process
	c.RequireNodeNames = false
	c.Logger = m.memberlistLogger()
	c.Delegate = d
	c.Events = d
	c.Alive = d
	c.Merge = d
	c.Ping = d
	c.Keyring = m.ring
	c.BindAddr, c.BindPort, c.AdvertisePort = m.bind.IP.String(), m.bind.Port, m.bind.Port
	if m.advertised != nil {
		c.AdvertiseAddr, c.AdvertisePort = m.advertised.IP.String(), m.advertised.Port
	}
	return c
}

// Gossip returns the IP address and port that this member currently advertises.
func (m *Membership) Gossip() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.gossip
}

// Update replaces this broker's Meta. While Run is active, peers see it within about a second. On
// storage.ErrTooLarge nothing changes.
func (m *Membership) Update(meta Meta) error {
	b, err := m.encodeMeta(meta)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.meta = meta
	m.encoded = b
	m.resend = true
	m.updateSelf()
	m.notifyChanged()
	return nil
}

// notifyChanged wakes Run and all waiters on Changed. Called with mu held.
func (m *Membership) notifyChanged() {
	close(m.changed)
	m.changed = make(chan struct{})
	m.wake()
}

func (m *Membership) wake() {
	select {
	case m.wakeup <- struct{}{}:
	default:
	}
}

// Changed returns a channel that is closed when members or addresses change. Call it before reading
// them.
func (m *Membership) Changed() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}
