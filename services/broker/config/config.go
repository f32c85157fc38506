// Package config holds a broker's settings, and checks them before a start.
package config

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
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/api/oidc"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/broker/memory"
	"github.com/malachilog/malachi/services/cluster/decommission/scalein"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/services/schemas/outsideregistry"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/page"
)

// Config is a broker's settings. Zero values stand for the defaults.
type Config struct {
	// Data is the data directory, which is created if missing. Required.
	Data string
	// RaftDir is where metadata's Raft log lives. Default: "raft" in Data.
	RaftDir string
	// API, Ops, RPC, Raft and Gossip are host:port of the listeners: the public API, operations,
	// and three for other brokers. Port 0 takes a free one. Defaults 127.0.0.1:4040 to 4044, in
	// this order.
	API    string
	Ops    string
	RPC    string
	Raft   string
	Gossip string
	// Advertise is the host under which other brokers and clients reach the listeners. Default: the
	// listeners' own; required if one of them listens on every interface.
	Advertise string
	// Kafka is the host:port of the Kafka listener. Default: none.
	Kafka string
	// KafkaAdvertise is the host:port at which Kafka clients reach this broker, and no other.
	// Default: Advertise with the listener's port.
	KafkaAdvertise string
	// KafkaListeners are further Kafka listeners, in the form of listeners.Parse.
	KafkaListeners []string
	// KafkaAutoCreate lets Kafka clients create a topic by asking for its metadata.
	KafkaAutoCreate bool
	// KafkaDefaultPartitions is the partition count of a topic that a Kafka client creates without
	// one. 0 means 1.
	KafkaDefaultPartitions int
	// KafkaIgnoreGuarantees accepts Kafka topic settings that ask for more than the policy gives.
	KafkaIgnoreGuarantees bool
	// KafkaSessionTimeout is that of Kafka consumers with group.protocol=consumer. Default 45 s.
	KafkaSessionTimeout time.Duration
	// Bootstrap lets an uninitialized broker bootstrap a single-broker cluster. With Join, it first
	// waits until all those brokers report that they have no cluster.
	Bootstrap bool
	// BootstrapExpect and Founders request a joint bootstrap. Founders holds the RPC addresses of
	// BootstrapExpect brokers, including this one, and must be the same on all of them.
	BootstrapExpect int
	Founders        []string
	// Join holds RPC addresses of the cluster to join. With Bootstrap, it must list all other
	// brokers.
	Join []string
	// Attributes define failure domains for placement, such as "zone" -> "a".
	Attributes map[string]string
	// Slot names this broker's place in its deployment, such as a pod name. A broker with a new
	// data directory replaces the offline broker that had its slot. Default: none.
	Slot string
	// StatefulSet names the Kubernetes StatefulSet whose scale this broker follows. Slot must be
	// the name of its pod. Default: none.
	StatefulSet string
	// TLS names PEM files. A certificate enables TLS on the API and operations ports, and a CA also
	// enables mTLS between brokers. GossipKeys is a file of gossip encryption keys.
	TLS        transport.Files
	GossipKeys string
	// AdminKeys are the hashes of API keys that are admins on this broker. A cluster that is
	// bootstrapped with any enforces access control.
	AdminKeys []access.KeyHash
	OIDC      oidc.Config
	// SchemaRegistry, if it has a URL, replaces the built-in registry for decoding and validation.
	SchemaRegistry outsideregistry.Config
	// Insecure allows non-loopback listeners without TLS or gossip keys.
	Insecure bool
	// Vnodes is the number of metadata shards of a new cluster. Default 16.
	Vnodes int
	// ElectionTimeout of the Raft groups. Default 1 s.
	ElectionTimeout time.Duration
	// ReplaceAfter is how long a broker must be offline before it loses its Raft votes and sealed
	// replicas to other brokers; at least 1 s. Default 10 min. See also redundancy.SettleDelay.
	ReplaceAfter time.Duration
	// SegmentMaxBytes and SegmentMaxAge initialize the policy "default" at bootstrap, and are
	// ignored later. Defaults 256 MiB and 1 h.
	SegmentMaxBytes int64
	SegmentMaxAge   time.Duration
	// JournalFileBytes and JournalMaxBytes size the journal. Defaults 64 MiB and 1 GiB.
	JournalFileBytes int64
	JournalMaxBytes  int64
	// DiskReserve is the free space in bytes below which appends are refused. Default: the smaller
	// of 5 % and 2 GiB.
	DiskReserve uint64
	// Memory is the bytes that size the budgets and caches; at least memory.Minimum. With
	// 0 they have fixed sizes: only the commands look at the host, and limit the heap.
	Memory uint64
	// RepairRate is the bytes per second that repairs share with appends; at least 16 MiB. Default
	// 1 GiB.
	RepairRate uint64
	// SplitAfter is how long a range must exceed its policy's rates before it is split
	// automatically. Default 1 min.
	SplitAfter time.Duration
	// EagerHeads opens the first segments of a topic when it is created, not when it is first
	// written to.
	EagerHeads bool
	// Bucket is the URL of the bucket that sealed segments go to, unless a topic's policy names
	// another. Empty: they stay on the brokers' disks.
	Bucket string
	// DevBucket is the URL of a development broker's own bucket, a directory that is renamed or
	// copied together with Data. The broker records such a move when it starts.
	DevBucket string
	// AllowedBuckets lists the bucket and directory URLs, besides Bucket, that API callers may use
	// in policies and restores. Default: any.
	AllowedBuckets []string
	// AllowedOrigins lists the CORS origins, such as https://app.example.net, that may use the API
	// in addition to local ones.
	AllowedOrigins []string
	// AllowedHosts lists extra Host header values, such as a proxy's, for listeners on loopback.
	// Advertise and loopback names are always allowed. Other listeners accept any host.
	AllowedHosts []string
	// ClusterName is shown in the console and in the cluster status. It may be empty.
	ClusterName string
	// DisableConsole turns off the web console on the API port.
	DisableConsole bool
	// Profiling serves profiles on the operations port to callers of other machines, too.
	Profiling bool
	// ProfileContention makes the server command record the mutex and block profiles.
	ProfileContention bool
	// BrokerNames lists names or addresses, such as *.brokers.example.net. A peer's certificate
	// must match one to authenticate as a broker. Default: any.
	BrokerNames []string
	// ProducerExpiry is how long the newest sealed segment of a range keeps its local copies,
	// whatever the policy says. Default 1 h.
	ProducerExpiry time.Duration
	// TransactionMaxTimeout limits the transaction.timeout.ms of Kafka producers. Default 1 h.
	TransactionMaxTimeout time.Duration
	// TransactionMaxBytes limits the staged bytes of one Kafka transaction. Default 2 GiB.
	TransactionMaxBytes uint64
	// DeleteGrace is how long objects stay in the bucket after their segment or topic was deleted.
	// Default 24 h.
	DeleteGrace time.Duration
	// BackupInterval is the age at which segments of tiered topics are sealed for their upload. The
	// default is 5 min to 1 h, by the number of ranges. A negative value turns it off.
	BackupInterval time.Duration
	// CountDowntime makes a single broker count its downtime toward the age of records.
	CountDowntime bool
	// FoldSegments is how many entries of evicted segments are folded into a page together, and how
	// many of a range's newest small segments keep their local copies by default. Default 64.
	FoldSegments int
	// FoldAfter is the minimum time from a segment's seal to its fold. Default 1 h.
	FoldAfter time.Duration
	// DrainGrace is how long a shutdown waits for in-flight requests. Default 10 s.
	DrainGrace time.Duration
	// StopWait is how long a shutdown is delayed while it would block writes. Default 0: no delay.
	StopWait time.Duration
	// ResponseBytes overrides the memory budget of responses and publications. It is not a
	// setting: tests lower it.
	ResponseBytes int64
	// Version is the version that the broker reports.
	Version string
}

// WithDefaults returns the effective configuration.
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
	def(&c.Version, version.Number())
	c.Advertise = strings.ToLower(strings.TrimSpace(c.Advertise))
	if ip, err := netip.ParseAddr(strings.Trim(c.Advertise, "[]")); err == nil {
		c.Advertise = ip.String()
	}
	if c.Advertise == "" && c.TLS.CA != "" {
		c.Advertise = c.commonListenHost()
	}
	c.Founders, c.Join = normalizeAddresses(c.Founders), removeDuplicates(normalizeAddresses(c.Join))
	// All pods share one configuration, so those that a scale-out adds must ignore the founders.
	if n, ok := scalein.Ordinal(c.StatefulSet, c.Slot); c.StatefulSet != "" && ok && n >= len(c.Founders) {
		c.Join = removeDuplicates(slices.Concat(c.Join, c.Founders))
		c.Founders, c.BootstrapExpect = nil, 0
	}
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

// commonListenHost returns the host name that all listeners share, or "". Certificates are issued
// for names, so the broker must advertise that name and not its IP address.
func (c Config) commonListenHost() (name string) {
	for _, addr := range []string{c.API, c.Ops, c.RPC, c.Raft, c.Gossip} {
		host, _, err := net.SplitHostPort(addr)
		if _, ip := netip.ParseAddr(host); err != nil || ip == nil || (name != "" && host != name) {
			return ""
		}
		name = host
	}
	return strings.ToLower(name)
}

// BucketAllowlist returns the bucket allowlist, including the default bucket.
func (c Config) BucketAllowlist() admin.Buckets {
	if len(c.AllowedBuckets) == 0 || c.Bucket == "" {
		return c.AllowedBuckets
	}
	return append(slices.Clone(c.AllowedBuckets), c.Bucket)
}

// Validate reports all errors together, each wrapping storage.ErrInvalid.
func (c Config) Validate() error {
	c = c.WithDefaults()
	var faults []error
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	if c.Data == "" {
		fault("data: a directory is required")
	}
	faults = append(faults, c.validateNetwork()...)
	faults = append(faults, c.OIDC.Validate(), root.ValidateSlot(c.Slot, c.Attributes))
	if len(c.ClusterName) > 64 || !utf8.ValidString(c.ClusterName) {
		fault("cluster_name: want at most 64 bytes of UTF-8")
	}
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
			fault("bucket %q: use an absolute path, because every broker reads this URL from the metadata", c.Bucket)
		}
	}
	if err := admin.Buckets(c.AllowedBuckets).Check(); err != nil {
		fault("allowed_buckets: %v", err)
	}
	if err := rpc.Origins(c.AllowedOrigins).Check(); err != nil {
		fault("allowed_origins: %v", err)
	}
	if c.TLS.ClientCA != "" && c.TLS.Cert == "" {
		fault("tls_client_ca requires tls_cert and tls_key, because clients present certificates only over TLS")
	}
	if (c.TLS.PublicCert == "") != (c.TLS.PublicKey == "") {
		fault("set both tls_public_cert and tls_public_key, or neither")
	}
	if c.TLS.PublicCert != "" && c.TLS.Cert == "" {
		fault("tls_public_cert requires tls_cert and tls_key: a broker with one certificate needs only those")
	}
	if len(c.BrokerNames) > 0 && c.TLS.CA == "" {
		fault("broker_names requires tls_ca, because the names are matched against certificates")
	}
	if err := c.SchemaRegistry.Check(); err != nil {
		fault("%v", err)
	}
	if d := c.KafkaSessionTimeout; d != 0 && (d < time.Second || d > 30*time.Minute) {
		fault("kafka_session_timeout %v: must be from 1s to 30m", d)
	}
	if c.TransactionMaxTimeout < 0 {
		fault("transaction_max_timeout %v: must not be negative", c.TransactionMaxTimeout)
	}
	if c.ProducerExpiry < 0 || c.DeleteGrace < 0 {
		fault("producer_expiry %v, delete_grace %v: must not be negative", c.ProducerExpiry, c.DeleteGrace)
	}
	if c.FoldSegments < 0 || c.FoldSegments == 1 || c.FoldSegments > page.MaxEntries {
		fault("fold_segments %d: want 2 to %d", c.FoldSegments, page.MaxEntries)
	}
	if c.FoldAfter < 0 {
		fault("fold_after %v is negative", c.FoldAfter)
	}
	if c.StopWait < 0 {
		fault("stop_wait %v is negative", c.StopWait)
	}
	if _, ok := scalein.Ordinal(c.StatefulSet, c.Slot); c.StatefulSet != "" && !ok {
		fault("statefulset %.80q: slot must be the name of one of its pods, but is %.80q", c.StatefulSet, c.Slot)
	}
	if c.StatefulSet != "" && c.StopWait == 0 {
		fault("statefulset needs stop_wait, which is the time that a broker has for its decommission")
	}
	if c.DrainGrace < 0 {
		fault("drain_grace %v is negative", c.DrainGrace)
	}
	for _, text := range root.ValidateSegmentLimits(cmp.Or(uint64(c.SegmentMaxBytes), root.DefaultSegmentMaxBytes),
		cmp.Or(c.SegmentMaxAge, root.DefaultSegmentMaxAge)) {
		fault("%s", text) // the bootstrap would reject the policy "default"
	}
	file, all := c.journalFileBytes(), cmp.Or(c.JournalMaxBytes, 1<<30)
	if file < 16<<20 || file > 1<<30 || file%4096 != 0 {
		fault("journal_file_bytes %d: want a multiple of 4 KiB from 16 MiB (to fit the largest batch) to 1 GiB", file)
	}
	if all/4 < file {
		fault("journal_max_bytes %d: want at least four files of %d (journal_file_bytes)", all, file)
	}
	if c.Memory != 0 && c.Memory < memory.Minimum {
		fault("memory of %d bytes: want at least %dMiB, with a unit as in 4GiB", c.Memory, memory.Minimum>>20)
	}
	if c.EffectiveRepairRate() < 16<<20 { // repairs could time out
		fault("repair_rate %d: want at least 16MiB (per second)", c.RepairRate)
	}
	return errors.Join(faults...)
}

// EffectiveRepairRate returns RepairRate or its default.
func (c Config) EffectiveRepairRate() uint64 { return cmp.Or(c.RepairRate, 1<<30) }

// Host returns the name that this broker's certificate must cover: Advertise, or with mTLS the host
// of the RPC listener. It returns "" if that is unknown.
func (c Config) Host() string {
	c = c.WithDefaults()
	if transport.IsLoopback(c.Advertise) && c.Advertise == c.commonListenHost() { // a standalone broker has no peers
		return ""
	}
	if c.Advertise != "" || c.TLS.CA == "" {
		return c.Advertise
	}
	host, _, err := net.SplitHostPort(c.RPC)
	if err != nil || transport.IsLoopback(host) { // a standalone broker has no peers
		return ""
	}
	return host
}

// validateNetwork checks the addresses and their transport security.
func (c Config) validateNetwork() (faults []error) {
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	if (c.TLS.Cert == "") != (c.TLS.Key == "") || (c.TLS.CA != "" && c.TLS.Cert == "") {
		fault("tls_cert, tls_key and tls_ca: set tls_cert and tls_key together; tls_ca requires both")
	}
	if host, _ := suggestAddress(c.Advertise, ""); c.Advertise != "" && !isHost(c.Advertise) {
		fault("advertise %q: want a host without scheme or port, such as %s", c.Advertise, host)
	} else if ip := net.ParseIP(c.Advertise); ip != nil && ip.IsUnspecified() {
		fault("advertise %q is a wildcard address: use this machine's host name or IP address", c.Advertise)
	}
	faults = append(faults, c.validateKafka()...)
	ports := map[string]string{}
	for _, a := range c.listEndpoints() {
		host, port, err := net.SplitHostPort(a.addr)
		if err != nil {
			_, address := suggestAddress(a.addr, strconv.Itoa(a.usualPort))
			fault("%s %q: want host:port, such as %s", a.name, a.addr, address)
			continue
		}
		if host == "" {
			fault("%s %q: specify a host, because an empty one would listen on every interface", a.name, a.addr)
			continue
		}
		if ip := net.ParseIP(host); ip != nil && ip.IsUnspecified() && a.advertised == "" {
			fault("%s %q listens on every interface: set advertise to the host that others should connect to",
				a.name, a.addr)
		}
		if err := transport.RequireSecure(a.addr, a.secure, c.Insecure); err != nil {
			faults = append(faults, fmt.Errorf("%s: %w", a.name, err))
		}
		if n, err := strconv.ParseUint(port, 10, 16); err != nil {
			fault("%s %q: want a port from 0 to 65535", a.name, a.addr)
		} else if other := ports[port]; n > 0 && other != "" {
			fault("%s %q: %s already uses this port", a.name, a.addr, other)
		}
		ports[port] = a.name
	}
	return append(faults, c.validateBootstrap()...)
}

// validateBootstrap checks the bootstrap and join settings.
func (c Config) validateBootstrap() (faults []error) {
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	_, rpcPort, err := net.SplitHostPort(c.RPC)
	if err != nil || rpcPort == "0" {
		rpcPort = "4042"
	}
	for _, l := range []struct {
		name      string
		addresses []string
	}{{"founders", c.Founders}, {"join", c.Join}} {
		for _, a := range l.addresses {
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
		fault("bootstrap (one broker) conflicts with bootstrap_expect and founders (several brokers): " +
			"remove one or the other")
	case c.BootstrapExpect > 0 && named == 0:
		fault("bootstrap_expect %d: list the rpc addresses of those brokers, including this one, in founders",
			c.BootstrapExpect)
	case c.BootstrapExpect != named:
		fault("bootstrap_expect %d: founders names %d brokers: set bootstrap_expect: %d, or correct the list",
			c.BootstrapExpect, named, named)
	}
	return faults
}

// RaftPath returns the directory of the Raft log.
func (c Config) RaftPath() string {
	if c.RaftDir != "" {
		return c.RaftDir
	}
	return filepath.Join(c.Data, "raft")
}
