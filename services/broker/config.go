package broker

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Config is a broker's settings. Zero values stand for the defaults.
type Config struct {
	// Data is the data directory. Required. It is made if missing.
	Data string
	// RaftDir is where metadata's Raft log lives. Default: "raft" in Data.
	RaftDir string
	// API, Ops, RPC, Raft and Gossip are host:port of the listeners: the public API, operations, and three for other brokers. Port 0 takes a
	// free one. Defaults 127.0.0.1:4040 to 4044, in this order.
	API    string
	Ops    string
	RPC    string
	Raft   string
	Gossip string
	// Advertise is the host under which other brokers and clients reach the listeners. Default: the listeners' own; required if one of them
	// listens on every interface.
	Advertise string
	// Bootstrap lets an empty directory found a cluster of this one broker: at once, or, with Join, after all of those have said that they belong to none.
	Bootstrap bool
	// BootstrapExpect and Founders order a founding together: Founders are the RPC addresses of BootstrapExpect brokers, this one among them,
	// and all of them are started with the same list.
	BootstrapExpect int
	Founders        []string
	// Join are RPC addresses of some brokers of the cluster that an empty directory joins. Who founds as well names all others.
	Join []string
	// Attributes are what placement may spread over: "zone" -> "a".
	Attributes map[string]string
	// TLS are PEM files. With a certificate the API and operations ports talk TLS; with authorities too, the ports between brokers talk mutual
	// TLS. GossipKeys is a file of keys that encrypt the gossip.
	TLS        transport.Files
	GossipKeys string
	// Insecure allows to listen beyond loopback without them.
	Insecure bool
	// Vnodes is the number of metadata shards of a new cluster. Default 16.
	Vnodes int
	// ElectionTimeout of the Raft groups. Default 1 s.
	ElectionTimeout time.Duration
	// ReplaceAfter is how long a broker must be away before its votes in metadata groups are given to others; at least 1 s. Default 10 min.
	ReplaceAfter time.Duration
	// SegmentMaxBytes and SegmentMaxAge go into the policy "default" when this start founds the cluster; afterwards the recorded policy counts.
	// Defaults 256 MiB and 1 h.
	SegmentMaxBytes int64
	SegmentMaxAge   time.Duration
	// JournalFileBytes and JournalMaxBytes size the journal. Defaults 64 MiB and 1 GiB.
	JournalFileBytes int64
	JournalMaxBytes  int64
	// DiskReserve is the free space in bytes below which appends are refused. Default: the smaller of 5 % and 2 GiB.
	DiskReserve uint64
	// SplitAfter is how long a range must get more than its policy's rates before it is split by itself. Default 1 min.
	SplitAfter time.Duration
	// EagerHeads opens the first segments of a topic when it is created, not when it is first written to.
	EagerHeads bool
	// Bucket is the URL of the bucket that sealed segments go to, unless a topic's policy names another. Empty: they stay on the brokers' disks.
	Bucket string
	// AllowedBuckets are URLs of the buckets and folders that callers of the API may name, for policies and restores, beside Bucket. Default: any.
	AllowedBuckets []string
	// AllowedOrigins are web origins, like https://app.example.net, whose pages may use the API beside those that this machine serves.
	AllowedOrigins []string
	// AllowedHosts are names that requests may be for, beside Advertise and those of loopback, where API or Ops listen on loopback, such as that of a proxy. Elsewhere
	// any name is good.
	AllowedHosts []string
	// Profiling serves profiles on the operations port to callers of other machines, too.
	Profiling bool
	// BrokerNames are names or addresses of which a caller's certificate must have one to count as a broker, like *.brokers.example.net. Default: any.
	BrokerNames []string
	// ProducerExpiry is how long the newest sealed segment of a range keeps its local copies, whatever the policy says. Default 1 h.
	ProducerExpiry time.Duration
	// DeleteGrace is how long objects stay in the bucket after their segment or topic was deleted. Default 24 h.
	DeleteGrace time.Duration
	// DrainGrace is how long a stop waits for calls under way. Default 10 s.
	DrainGrace time.Duration
	// Version is what the broker calls itself.
	Version string
}

// WithDefaults is the configuration that a broker of c runs with.
func (c Config) WithDefaults() Config {
	def := func(p *string, v string) {
		if *p == "" {
			*p = v
		}
	}
	def(&c.API, "127.0.0.1:4040")
	def(&c.Ops, "127.0.0.1:4041")
	def(&c.RPC, "127.0.0.1:4042")
	def(&c.Raft, "127.0.0.1:4043")
	def(&c.Gossip, "127.0.0.1:4044")
	def(&c.Version, "devel")
	c.Advertise = strings.ToLower(strings.TrimSpace(c.Advertise))
	if ip, err := netip.ParseAddr(strings.Trim(c.Advertise, "[]")); err == nil {
		c.Advertise = ip.String()
	}
	if c.Advertise == "" && c.TLS.CA != "" {
		c.Advertise = c.commonListenHost()
	}
	c.Founders, c.Join = normalizeAddresses(c.Founders), removeDuplicates(normalizeAddresses(c.Join))
	if c.ElectionTimeout == 0 {
		c.ElectionTimeout = time.Second
	}
	if c.ReplaceAfter == 0 {
		c.ReplaceAfter = 10 * time.Minute
	}
	if c.SplitAfter == 0 {
		c.SplitAfter = time.Minute
	}
	if c.DrainGrace == 0 {
		c.DrainGrace = 10 * time.Second
	}
	return c
}

// commonListenHost is the name, if it is one, of the host that all ports are on. Certificates are for names: others must hear that one, and not the address that it has.
func (c Config) commonListenHost() (name string) {
	for _, addr := range []string{c.API, c.Ops, c.RPC, c.Raft, c.Gossip} {
		host, _, err := net.SplitHostPort(addr)
		if _, ip := netip.ParseAddr(host); err != nil || ip == nil || name != "" && host != name {
			return ""
		}
		name = host
	}
	return strings.ToLower(name)
}

// allowedBuckets are those that callers may name.
func (c Config) allowedBuckets() admin.Buckets {
	if len(c.AllowedBuckets) == 0 || c.Bucket == "" {
		return c.AllowedBuckets
	}
	return append(slices.Clone(c.AllowedBuckets), c.Bucket)
}

// allowedHosts are the names that requests to a listener may be for.
func (c Config) allowedHosts(listen string) rpc.Hosts {
	return rpc.HostsOf(listen, c.Advertise, c.AllowedHosts)
}

// Validate reports every fault at once, each wrapping storage.ErrInvalid.
func (c Config) Validate() error {
	c = c.WithDefaults()
	var faults []error
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	if c.Data == "" {
		fault("data: name a folder")
	}
	faults = append(faults, c.validateNetwork()...)
	if c.Vnodes < 0 || c.Vnodes > root.MaxVnodes {
		fault("vnodes %d: want 1 to %d", c.Vnodes, root.MaxVnodes)
	}
	if c.ElectionTimeout < 100*time.Millisecond || c.ElectionTimeout > time.Minute {
		fault("election_timeout %v: want 100ms to 1m", c.ElectionTimeout)
	}
	if c.ReplaceAfter < time.Second {
		fault("replace_after %v: want at least 1s", c.ReplaceAfter)
	}
	if c.SplitAfter < 100*time.Millisecond {
		fault("split_after %v: want at least 100ms", c.SplitAfter)
	}
	if c.Bucket != "" {
		switch t, err := bucketurl.Parse(c.Bucket); {
		case err != nil:
			fault("bucket: %v", err)
		case t.Dir != nil && !filepath.IsAbs(t.Dir.Path):
			fault("bucket %q: name the whole path: the URL is recorded, and read by every broker", c.Bucket)
		}
	}
	if err := admin.Buckets(c.AllowedBuckets).Check(); err != nil {
		fault("allowed_buckets: %v", err)
	}
	if err := rpc.Origins(c.AllowedOrigins).Check(); err != nil {
		fault("allowed_origins: %v", err)
	}
	if len(c.BrokerNames) > 0 && c.TLS.CA == "" {
		fault("broker_names: they are looked for in certificates, which need tls_ca")
	}
	if c.ProducerExpiry < 0 || c.DeleteGrace < 0 {
		fault("producer_expiry %v, delete_grace %v: want no negative times", c.ProducerExpiry, c.DeleteGrace)
	}
	if c.DrainGrace < 0 {
		fault("drain_grace %v is negative", c.DrainGrace)
	}
	for _, text := range root.SegmentFaults(cmp.Or(uint64(c.SegmentMaxBytes), root.DefaultSegmentMaxBytes), cmp.Or(c.SegmentMaxAge, root.DefaultSegmentMaxAge)) {
		fault("%s", text) // the policy "default" would be refused at the founding
	}
	file, all := c.journalFileBytes(), cmp.Or(c.JournalMaxBytes, 1<<30)
	if file < 16<<20 || file > 1<<30 || file%4096 != 0 {
		fault("journal_file_bytes %d: want 16 MiB, so that the largest batch fits, to 1 GiB, in whole blocks of 4 KiB", file)
	}
	if all/4 < file {
		fault("journal_max_bytes %d: want at least four files of %d (journal_file_bytes)", all, file)
	}
	return errors.Join(faults...)
}

// Host is what others call this broker by, so that its certificate must be for it: advertise, else where it listens for other brokers if they verify
// it. Empty: not known.
func (c Config) Host() string {
	c = c.WithDefaults()
	if transport.IsLoopback(c.Advertise) && c.Advertise == c.commonListenHost() { // a broker alone is called by nobody
		return ""
	}
	if c.Advertise != "" || c.TLS.CA == "" {
		return c.Advertise
	}
	host, _, err := net.SplitHostPort(c.RPC)
	if err != nil || transport.IsLoopback(host) { // a broker alone is called by nobody
		return ""
	}
	return host
}

// validateNetwork looks at addresses and at what secures them.
func (c Config) validateNetwork() (faults []error) {
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	secure, mutual := c.TLS.Cert != "", c.TLS.Cert != "" && c.TLS.CA != ""
	if (c.TLS.Cert == "") != (c.TLS.Key == "") || c.TLS.CA != "" && c.TLS.Cert == "" {
		fault("tls_cert, tls_key and tls_ca: a certificate needs its key, and authorities are of use only beside them")
	}
	if host, _ := suggestAddress(c.Advertise, ""); c.Advertise != "" && !isHost(c.Advertise) {
		fault("advertise %q: want a host alone, without scheme and port, such as %s", c.Advertise, host)
	} else if ip := net.ParseIP(c.Advertise); ip != nil && ip.IsUnspecified() {
		fault("advertise %q is no address that others can call: name the host, or its own address", c.Advertise)
	}
	ports := map[string]string{}
	for i, a := range []struct {
		name, addr string
		secure     bool
	}{{"api", c.API, secure}, {"ops", c.Ops, secure}, {"rpc", c.RPC, mutual}, {"raft", c.Raft, mutual}, {"gossip", c.Gossip, c.GossipKeys != ""}} {
		host, port, err := net.SplitHostPort(a.addr)
		if err != nil {
			_, address := suggestAddress(a.addr, strconv.Itoa(4040+i)) // the default
			fault("%s %q: want host:port, such as %s", a.name, a.addr, address)
			continue
		}
		if host == "" {
			fault("%s %q: name the host: an empty one would listen on every interface", a.name, a.addr)
			continue
		}
		if ip := net.ParseIP(host); ip != nil && ip.IsUnspecified() && c.Advertise == "" {
			fault("%s %q listens on every interface: say in advertise under which host others reach it", a.name, a.addr)
		}
		if err := transport.RequireSecure(a.addr, a.secure, c.Insecure); err != nil {
			faults = append(faults, fmt.Errorf("%s: %w", a.name, err))
		}
		if n, err := strconv.ParseUint(port, 10, 16); err != nil {
			fault("%s %q: want a port from 0 to 65535", a.name, a.addr)
		} else if other := ports[port]; n > 0 && other != "" {
			fault("%s %q: %s has this port already", a.name, a.addr, other)
		}
		ports[port] = a.name
	}
	return append(faults, c.validateBootstrap()...)
}

// validateBootstrap looks at what brings an empty directory into a cluster.
func (c Config) validateBootstrap() (faults []error) {
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	_, rpcPort, err := net.SplitHostPort(c.RPC)
	if err != nil || rpcPort == "0" {
		rpcPort = "4042"
	}
	for _, l := range []struct {
		name string
		of   []string
	}{{"founders", c.Founders}, {"join", c.Join}} {
		for _, a := range l.of {
			if host, address := suggestAddress(a, rpcPort); !isAddress(a) && isHost(host) {
				fault("%s %q: want the rpc address of a broker, host:port, such as %s", l.name, a, address)
			} else if !isAddress(a) {
				fault("%s %q: want the rpc address of a broker, host:port", l.name, a)
			}
		}
	}
	for i, a := range c.Founders {
		if slices.Contains(c.Founders[:i], a) {
			fault("founders names %s twice: name each broker once", a)
		}
	}
	switch named := len(c.Founders); {
	case c.Bootstrap && c.BootstrapExpect+named > 0:
		fault("bootstrap founds a cluster of this one broker, bootstrap_expect and founders one of several: leave out bootstrap, or the other two")
	case c.BootstrapExpect > 0 && named == 0:
		fault("bootstrap_expect %d: name the rpc addresses of these brokers in founders, this one's among them", c.BootstrapExpect)
	case c.BootstrapExpect != named:
		fault("bootstrap_expect %d: founders names %d brokers: set bootstrap_expect: %d, or correct the list", c.BootstrapExpect, named, named)
	}
	return faults
}
