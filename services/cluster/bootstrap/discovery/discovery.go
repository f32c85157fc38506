// Package discovery lets an uninitialized broker join an existing cluster, or bootstrap one if it
// is configured to and that is safe.
//
// A cluster is bootstrapped only once. Decide is the pure rule, Discover queries the peers and
// applies it, and the same Service responds to those queries. The only durable state is the marker
// of the data directory, so discovery starts over after a crash. Discover owns its goroutines. A
// Service is safe for concurrent use and holds no lock during I/O.
package discovery

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
)

const (
	defaultEvery = 500 * time.Millisecond
	// helloTimeout bounds one round. Later responses are ignored.
	helloTimeout = 2 * time.Second
	joinTimeout  = 10 * time.Second
	// bucketInterval is how often the bucket is reread while waiting for the brokers that it lists,
	// which may have moved.
	bucketInterval = 30 * time.Second
	// maxConfirmRounds limits the repeated queries of a round. Normally one confirms, and one
	// covers the brokers from the bucket.
	maxConfirmRounds = 4
	// Limits on untrusted input.
	maxList       = 64
	maxAddress    = 256
	maxAttributes = 32
	maxKnown      = 1024
)

// Config holds a broker's identity and bootstrap settings.
type Config struct {
	Self  storage.BrokerID
	Level storage.Level
	// RPC, Raft, API and Gossip are host:port under which others call this broker. RPC is required.
	RPC, Raft, API, Gossip string
	Attributes             map[string]string
	// Expect and List request a joint bootstrap. List has Expect RPC addresses, including this
	// broker's, and must be the same on all of them, in any order.
	Expect int
	List   []string
	// Alone requests a single-broker bootstrap, once the seeds and the brokers listed in the bucket
	// have reported no cluster.
	Alone bool
	// HasAdminKeys is set if a cluster that this broker bootstraps enforces access control.
	HasAdminKeys bool
	// Member is set if the data directory already belongs to a cluster. The bootstrap settings may
	// then be outdated.
	Member bool
	// Seeds are the RPC addresses of some brokers of the existing or future cluster.
	Seeds []string
	// Every is the delay between rounds. Default 500 ms.
	Every time.Duration
	// Start is a random nonce for this start of the process.
	Start [16]byte
}

// Validate reports all errors, each wrapping storage.ErrInvalid.
func (c Config) Validate() error {
	var errs []error
	invalid := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrInvalid))
	}
	for _, a := range slices.Concat([]string{c.RPC}, c.List, c.Seeds) {
		host, port, err := net.SplitHostPort(a)
		hasHostAndPort := err == nil && host != "" && port != "" && port != "0"
		if !hasHostAndPort || len(a) > maxAddress {
			invalid("rpc address %.80q: want host:port", a)
		}
	}
	if c.Self == 0 {
		invalid("bootstrap needs a broker id")
	}
	if c.Alone && len(c.List) > 0 {
		invalid("set either bootstrap or founders, not both")
	}
	if c.Expect != len(c.List) {
		invalid("bootstrap-expect is %d and its list has %d addresses", c.Expect, len(c.List))
	}
	if len(c.List) > maxList || len(c.Seeds) > maxList {
		invalid("more than %d addresses in founders or join", maxList)
	}
	if len(c.List) > 0 && !slices.Contains(c.List, c.RPC) && !c.Member {
		invalid("founders does not include this broker's own address %s: add it, or set advertise to the listed host",
			c.RPC)
	}
	if sorted := slices.Sorted(slices.Values(c.List)); len(slices.Compact(sorted)) != len(c.List) {
		invalid("founders lists an address twice")
	}
	if c.Every < 0 {
		invalid("pause %v is negative", c.Every)
	}
	return errors.Join(errs...)
}

// Marker stores the broker's cluster id on disk. Implementations must be safe for concurrent use.
type Marker interface {
	// Cluster returns the durable cluster id, or zero.
	Cluster() storage.ClusterID
	// Bootstrap generates a cluster id and durably records it as a pending bootstrap.
	Bootstrap() (storage.ClusterID, error)
	// Join makes the cluster durable before it returns.
	Join(storage.ClusterID) error
}

// Applicant is a broker that asks to be admitted.
type Applicant struct {
	Broker storage.BrokerID
	// Level is the highest feature level that it supports.
	Level                  storage.Level
	RPC, Raft, API, Gossip string
	Attributes             map[string]string
	// Start is the start to register. Its Boot is 0 if the broker only requests admission.
	Start Start
	// Again means that a cluster recovery has left it out. Its request has a start nonce but no
	// boot.
	Again bool
	// MinGeneration is above the numbers of its former Raft replicas, if Again is set.
	MinGeneration uint32
}

// Start is one start of a broker that has a disk.
type Start struct {
	Boot         storage.Boot
	JournalGroup uint64   // the journal's last commit group before this start
	Nonce        [16]byte // random; distinguishes a data directory from its clone
	Ops          string   // address of the operations port
	Kafka        string   // address of the Kafka listener, or ""
}

// Admission is the response to an admitted broker.
type Admission struct {
	Known []Known
	// Generation counts how often its metadata replicas were replaced because it was offline for
	// too long.
	Generation uint32
}

// Known holds the addresses of a cluster member.
type Known struct {
	Broker            storage.BrokerID
	RPC, Raft, Gossip string
}

// Admitter records brokers in the cluster. Admitting one again changes nothing. An error that wraps
// storage.ErrDataDirRefused, storage.ErrNewerFormat or storage.ErrInvalid is final; any other is
// temporary.
type Admitter interface {
	Admit(ctx context.Context, n Applicant) (Admission, error)
}

// BucketCluster is a cluster that has objects in the bucket.
type BucketCluster struct {
	Cluster storage.ClusterID
	// Brokers holds the RPC addresses of its brokers, if the bucket lists them.
	Brokers []string
}

// Deps are the collaborators of a Service.
type Deps struct {
	Logger *slog.Logger
	Marker Marker
	// Dial returns a client for an RPC address. It must not block.
	Dial func(address string) *connect.Client
	// Lookup returns the IP addresses of a host. Nil: the system's.
	Lookup func(ctx context.Context, host string) ([]net.IPAddr, error)
	// ListBucketClusters reads the clusters from the bucket, with a timeout. It is nil without a
	// bucket.
	ListBucketClusters func(context.Context) ([]BucketCluster, error)
	// Command returns the command line that bootstraps a cluster on the broker at an RPC address.
	Command func(address string, ignoreUnreachable bool) string
	// State, if set, returns the broker's storage state and its disk space in bytes.
	State func() (state string, free, total uint64)
}

// Service finds this broker's cluster and implements intrav1connect.ClusterServiceHandler.
type Service struct {
	cfg  Config
	deps Deps
	log  *slog.Logger
	list []string // sorted
	ask  chan initRequest

	// Owned by Discover.
	bucketClusters []BucketCluster
	bucketReadAt   time.Time
	bucketFault    string

	mu          sync.Mutex
	init        *initRequest // in progress
	joining     bool
	discovering bool
	waits       string // what Discover is waiting for
	admitter    Admitter
}

// initRequest is a pending `cluster init`.
type initRequest struct {
	ignoreUnreachable bool
	done              chan initResponse // capacity 1
}

type initResponse struct {
	cluster storage.ClusterID
	err     error
}

var _ intrav1connect.ClusterServiceHandler = (*Service)(nil)

// New returns a service that is ready to handle requests. Errors: storage.ErrInvalid.
func New(cfg Config, deps Deps) (*Service, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Every == 0 {
		cfg.Every = defaultEvery
	}
	if deps.Logger == nil {
		deps.Logger = slog.New(slog.DiscardHandler)
	}
	if deps.Command == nil {
		deps.Command = func(string, bool) string { return "malachi cluster init" }
	}
	if deps.Lookup == nil {
		deps.Lookup = net.DefaultResolver.LookupIPAddr
	}
	// No need to query itself.
	cfg.Seeds = slices.DeleteFunc(slices.Clone(cfg.Seeds), func(a string) bool { return a == cfg.RPC })
	return &Service{
		cfg:  cfg,
		deps: deps,
		log:  deps.Logger,
		list: slices.Sorted(slices.Values(cfg.List)),
		ask:  make(chan initRequest),
	}, nil
}

// localState returns a snapshot of this broker's membership and intent.
func (s *Service) localState() LocalState {
	s.mu.Lock()
	joining, order := s.joining, Intent{List: s.list, Alone: s.cfg.Alone, HasAdminKeys: s.cfg.HasAdminKeys}
	if s.init != nil {
		order.Alone, order.IgnoreUnreachable = true, s.init.ignoreUnreachable
		order.Manual = true
	}
	s.mu.Unlock()
	// Read the marker last: a concurrent join then shows either in joining or in the marker.
	return LocalState{
		Broker: s.cfg.Self, Address: s.cfg.RPC, Cluster: s.deps.Marker.Cluster(), Intent: order, Joining: joining,
	}
}

// Outcome describes how a broker got its cluster.
type Outcome struct {
	Cluster storage.ClusterID
	// Bootstrapped is set if this broker created the cluster.
	Bootstrapped bool
	// Known are brokers of the cluster, if it was joined now.
	Known []Known
	// At is the address of the broker that admitted this one, if it was joined now.
	At string
	// OtherClusters lists the clusters that already used the bucket at the time of a bootstrap.
	OtherClusters []BucketCluster
}

// Discover returns this broker's cluster. Unless the marker has one, it retries until a cluster is
// bootstrapped or joined, or ctx is done. It must not be called concurrently. Errors:
// storage.ErrDataDirRefused (the cluster permanently rejects this broker), and those of ctx and the
// marker.
func (s *Service) Discover(ctx context.Context) (Outcome, error) {
	if c := s.deps.Marker.Cluster(); !c.IsZero() {
		return Outcome{Cluster: c}, nil
	}
	s.setDiscovering(true)
	defer s.setDiscovering(false)
	var why string
	pause := time.NewTimer(0)
	defer pause.Stop()
	for {
		var order *initRequest
		select {
		case <-ctx.Done():
			return Outcome{}, fmt.Errorf("no cluster yet: %s: %w", why, ctx.Err())
		case o := <-s.ask:
			order = &o
		case <-pause.C:
		}
		out, v, err := s.runRound(ctx, order)
		if err != nil || !out.Cluster.IsZero() {
			return out, err
		}
		if now := s.explainWait(v); now != why && order == nil && ctx.Err() == nil {
			why = now
			s.setWaits(why)
			s.log.InfoContext(ctx, "this broker belongs to no cluster yet", "waits", why)
		}
		pause.Reset(s.cfg.Every)
	}
}

// explainWait returns the reason for waiting, with the command that overrides it.
func (s *Service) explainWait(v Decision) string {
	switch {
	case v.Unreachable:
		return v.Why + "; if they and all other brokers of their cluster are permanently lost, run `" +
			s.deps.Command(v.InitAt, true) + "`"
	case v.InitAt != "":
		return v.Why + "; if there is no cluster to join, bootstrap one with `" + s.deps.Command(s.cfg.RPC, false) + "`"
	}
	return v.Why
}

// Waits returns what Discover is waiting for, or "" before its first round has ended.
func (s *Service) Waits() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.waits
}

func (s *Service) setWaits(why string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.waits = why
}

func (s *Service) setDiscovering(on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.discovering = on
}

// runRound queries the peers, repeats that before a bootstrap, and acts on the decision. An init
// request applies to one round.
func (s *Service) runRound(ctx context.Context, order *initRequest) (out Outcome, v Decision, err error) {
	if order != nil {
		s.setInit(order) // publish the intent before querying
		defer func() {
			s.setInit(nil)
			order.done <- initResult(out, v, err)
		}()
	}
	if len(s.bucketClusters) > 0 && time.Since(s.bucketReadAt) > bucketInterval {
		s.readBucket(ctx)
	}
	for before, n := []Response(nil), 0; ; n++ {
		responses := s.queryPeers(ctx)
		if ctx.Err() != nil {
			return out, Decision{Why: "stopping"}, nil
		}
		self := s.localState()
		self.BucketFault = s.bucketFault
		if v = Decide(self, before, responses); v.Do != Confirm {
			break
		}
		if n == maxConfirmRounds {
			v = waitBecause(
				"different brokers keep responding at the same addresses: list each broker separately in join")
			break
		}
		if order == nil || s.bucketFault == "" { // an operator does not wait for another timeout
			s.readBucket(ctx)
		}
		before = responses
	}
	switch v.Do {
	case Bootstrap:
		out.Cluster, err = s.deps.Marker.Bootstrap()
		out.Bootstrapped, out.OtherClusters = true, s.bucketClusters
		if err == nil {
			s.log.InfoContext(ctx, "bootstrapping a cluster", "cluster", out.Cluster.String())
		}
	case Join:
		if order != nil {
			return out, v, nil // reject the init request; the next round joins
		}
		out, v.Why, err = s.joinCluster(ctx, v)
	}
	return out, v, err
}

// readBucket reads the clusters that use the bucket. After a failure the previous
// result is kept, and only an operator can bootstrap a cluster.
func (s *Service) readBucket(ctx context.Context) {
	if s.deps.ListBucketClusters == nil {
		return
	}
	found, err := s.deps.ListBucketClusters(ctx)
	s.bucketReadAt = time.Now()
	brokers := 0
	for _, r := range found {
		brokers += len(r.Brokers)
	}
	if err == nil && brokers > maxKnown {
		err = fmt.Errorf("the bucket lists %d brokers, the limit is %d: %w", brokers, maxKnown, storage.ErrTooLarge)
	}
	switch {
	case err == nil:
		s.bucketClusters = found
		s.bucketFault = ""
	case ctx.Err() == nil && s.bucketFault == "": // the first error only: later ones differ in request ids
		s.bucketFault = err.Error()
		s.log.WarnContext(ctx, "the bucket cannot be read: automatic bootstrap waits for it", "error", err)
	}
}

func initResult(out Outcome, v Decision, err error) initResponse {
	switch {
	case err != nil:
	case out.Bootstrapped:
		return initResponse{cluster: out.Cluster}
	case v.Do == Join:
		err = fmt.Errorf("cluster %s already exists at %s, and this broker will join it: %w",
			v.Cluster, v.At[0], storage.ErrConflict)
	case v.Unreachable:
		err = fmt.Errorf("cannot bootstrap: %s; if they and all other brokers of their cluster are permanently lost, "+
			"use --ignore-unreachable: %w",
			v.Why, storage.ErrConflict)
	default:
		err = fmt.Errorf("cannot bootstrap: %s: %w", v.Why, storage.ErrConflict)
	}
	return initResponse{err: err}
}

func (s *Service) setInit(o *initRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.init = o
}

// queryPeers concurrently queries the founders, the seeds and the brokers from the bucket, for up
// to helloTimeout.
func (s *Service) queryPeers(ctx context.Context) []Response {
	responses := []Response{} // nil would mean that there was no round
	ask := func(address string, of storage.ClusterID) {
		if !slices.ContainsFunc(responses, func(a Response) bool { return a.Asked == address }) {
			responses = append(responses, Response{Asked: address, Of: of})
		}
	}
	for _, a := range slices.Concat(s.list, s.cfg.Seeds) {
		ask(a, storage.ClusterID{})
	}
	for _, r := range s.bucketClusters {
		for _, a := range r.Brokers {
			if a != s.cfg.RPC {
				ask(a, r.Cluster)
			}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	var group each.ErrGroup
	alone := s.localState().Intent.Alone
	for i, a := range responses {
		if a.Asked == s.cfg.RPC && len(s.list) == 1 { // a single founder cannot be confused with another
			responses[i] = ResponseOf(a.Asked, s.localState())
			continue
		}
		group.Go(func() error {
			shared := alone && a.Of.IsZero() && !slices.Contains(s.list, a.Asked) && s.resolvesToMany(ctx, a.Asked)
			responses[i] = s.queryPeer(ctx, a.Asked)
			responses[i].Of, responses[i].Shared = a.Of, shared
			return nil
		})
	}
	_ = group.Wait() // failures are recorded in the responses
	return responses
}

// resolvesToMany reports whether a host name has several IPv4 or several IPv6 addresses, as a
// service name may.
func (s *Service) resolvesToMany(ctx context.Context, address string) bool {
	host, _, err := net.SplitHostPort(address)
	if err != nil || net.ParseIP(host) != nil {
		return false
	}
	found, err := s.deps.Lookup(ctx, host)
	if err != nil {
		return false // the query will fail too
	}
	v4 := 0
	for _, a := range found {
		if a.IP.To4() != nil {
			v4++
		}
	}
	return v4 > 1 || len(found)-v4 > 1
}

func (s *Service) queryPeer(ctx context.Context, address string) Response {
	res, err := intrav1connect.NewClusterServiceClient(s.deps.Dial(address)).Hello(ctx, &intrav1.HelloRequest{
		Broker: uint64(s.cfg.Self), RpcAddress: s.cfg.RPC,
	})
	if err != nil {
		s.log.DebugContext(ctx, "peer did not respond", "address", address, "error", err)
		return Response{Asked: address}
	}
	a := Response{
		Asked:        address,
		Reached:      true,
		Broker:       storage.BrokerID(res.GetBroker()),
		Address:      res.GetRpcAddress(),
		Wants:        res.GetWantsFounding(),
		List:         res.GetFoundingList(),
		Joining:      res.GetJoining(),
		HasAdminKeys: res.GetHasAdminKeys(),
	}
	var ok bool
	if a.Cluster, ok = clusterOf(res.GetClusterId()); !ok || a.Broker == 0 || len(a.List) > maxList {
		s.log.WarnContext(ctx, "ignoring a malformed response", "address", address)
		return Response{Asked: address}
	}
	return a
}

// clusterOf parses a cluster id. Empty input gives the zero id.
func clusterOf(b []byte) (c storage.ClusterID, ok bool) {
	if len(b) != 0 && len(b) != len(c) {
		return c, false
	}
	copy(c[:], b)
	return c, true
}

// joinCluster requests admission from each of the cluster's brokers in turn.
func (s *Service) joinCluster(ctx context.Context, v Decision) (out Outcome, why string, err error) {
	s.setJoining(true)
	defer s.setJoining(false) // only after the marker is written or the call has failed
	for _, address := range v.At {
		res, err := s.callJoin(ctx, address)
		if err != nil {
			why = fmt.Sprintf("%s does not admit this broker to cluster %s: %.200s",
				address, v.Cluster, storage.Text(err))
			continue
		}
		if res.GetRefused() != "" {
			return out, "", fmt.Errorf("cluster %s refuses this broker: %.300s: %w",
				v.Cluster, res.GetRefused(), storage.ErrDataDirRefused)
		}
		if c, ok := clusterOf(res.GetClusterId()); !ok || c != v.Cluster {
			why = fmt.Sprintf("%s no longer belongs to cluster %s", address, v.Cluster)
			continue
		}
		if err := s.deps.Marker.Join(v.Cluster); err != nil {
			return out, "", err
		}
		s.log.InfoContext(ctx, "joined a cluster", "cluster", v.Cluster.String(), "at", address)
		return Outcome{Cluster: v.Cluster, Known: knownOf(res.GetKnown()), At: address}, "", nil
	}
	return out, why, nil
}

func (s *Service) setJoining(on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.joining = on
}

func (s *Service) callJoin(ctx context.Context, address string) (*intrav1.JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	return intrav1connect.NewClusterServiceClient(s.deps.Dial(address)).Join(ctx, &intrav1.JoinRequest{
		Broker:        uint64(s.cfg.Self),
		RpcAddress:    s.cfg.RPC,
		RaftAddress:   s.cfg.Raft,
		ApiAddress:    s.cfg.API,
		GossipAddress: s.cfg.Gossip,
		Level:         uint32(s.cfg.Level),
		Attributes:    s.cfg.Attributes,
	})
}

func knownOf(in []*intrav1.KnownBroker) (out []Known) {
	for _, k := range in[:min(len(in), maxKnown)] {
		out = append(out, Known{
			Broker: storage.BrokerID(k.GetBroker()),
			RPC:    k.GetRpcAddress(),
			Raft:   k.GetRaftAddress(),
			Gossip: k.GetGossipAddress(),
		})
	}
	return out
}
