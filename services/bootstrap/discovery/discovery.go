// Package discovery brings a broker of no cluster into one: it founds a cluster if it was told to and may, and else joins one.
//
// A cluster is founded once. Decide is the rule, and is PURE; Settle asks the others and carries it out; the same service answers others,
// before and after. What a broker is lives in the marker of its data directory: after a crash at any point it asks anew. Settle owns its
// goroutines; a Service is safe for concurrent use. Its mutex is never held during I/O.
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
	"golang.org/x/sync/errgroup"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/storage"
)

const (
	defaultEvery = 500 * time.Millisecond
	// helloTimeout bounds a round: an answer that comes later does not count.
	helloTimeout = 2 * time.Second
	joinTimeout  = 10 * time.Second
	// bucketInterval is how often the bucket is read anew while those whom it names are waited for: they may have moved.
	bucketInterval = 30 * time.Second
	// maxConfirmRounds is how often a round asks again: once to confirm, and once for those that the bucket names.
	maxConfirmRounds = 4
	// Bounds of what comes from outside.
	maxList       = 64
	maxAddress    = 256
	maxAttributes = 32
	maxKnown      = 1024
)

// Config is who a broker is and what it was told.
type Config struct {
	Self  storage.BrokerID
	Level storage.Level
	// RPC, Raft, API and Gossip are host:port under which others call this broker. RPC is required.
	RPC, Raft, API, Gossip string
	Attributes             map[string]string
	// Expect and List order a founding: the list has Expect addresses (host:port as in RPC), this broker's among them, and all brokers on it
	// are started with the same one, in any order. 0 and none: no order.
	Expect int
	List   []string
	// Alone orders this broker to found one by itself, after the seeds and whom the bucket names have said that they have none.
	Alone bool
	// Member: the disk names a cluster. There will be no founding, so what is said of one may be old.
	Member bool
	// Seeds are the RPC addresses of some brokers of the cluster, or of the one to be.
	Seeds []string
	// Every is the pause between two rounds of questions. Default 500 ms.
	Every time.Duration
	// Start is drawn for this start of the process.
	Start [16]byte
}

// Validate reports every fault at once, each wrapping storage.ErrInvalid.
func (c Config) Validate() error {
	var faults []error
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrInvalid))
	}
	for _, a := range slices.Concat([]string{c.RPC}, c.List, c.Seeds) {
		if host, port, err := net.SplitHostPort(a); err != nil || host == "" || port == "" || port == "0" || len(a) > maxAddress {
			fault("rpc address %.80q: want host:port", a)
		}
	}
	if c.Self == 0 {
		fault("founding needs a broker id")
	}
	if c.Alone && len(c.List) > 0 {
		fault("a broker founds alone or by a list")
	}
	if c.Expect != len(c.List) {
		fault("bootstrap-expect is %d and its list has %d addresses", c.Expect, len(c.List))
	}
	if len(c.List) > maxList || len(c.Seeds) > maxList {
		fault("more than %d addresses in the founding list or the seeds", maxList)
	}
	if len(c.List) > 0 && !slices.Contains(c.List, c.RPC) && !c.Member {
		fault("founders: they lack this broker's own address %s: add it, or set advertise to the host that they name", c.RPC)
	}
	if sorted := slices.Sorted(slices.Values(c.List)); len(slices.Compact(sorted)) != len(c.List) {
		fault("the founding list names an address twice")
	}
	if c.Every < 0 {
		fault("pause %v is negative", c.Every)
	}
	return errors.Join(faults...)
}

// Marker is what the broker's disk says of its cluster. Implementations are safe for concurrent use.
type Marker interface {
	// Cluster is what is durable; zero for none.
	Cluster() storage.ClusterID
	// Found draws an id and makes it, and that its founding is due, durable before it returns.
	Bootstrap() (storage.ClusterID, error)
	// Join makes the cluster durable before it returns.
	Join(storage.ClusterID) error
}

// Applicant is a broker that asks to be admitted.
type Applicant struct {
	Broker storage.BrokerID
	// Level is the highest that it understands.
	Level                  storage.Level
	RPC, Raft, API, Gossip string
	Attributes             map[string]string
	// Start is what is to be registered; its Boot is 0 for a broker that only asks to be admitted.
	Start Start
}

// Start is one start of a broker that has a disk.
type Start struct {
	Boot         storage.Boot
	JournalGroup uint64   // how far the journal was before this start
	Nonce        [16]byte // drawn for this start: what tells a folder from its copy
	Ops          string   // address of the operations port
}

// Admission is what a broker is told that was admitted, now or before.
type Admission struct {
	Known []Known
	// Generation counts how often its metadata replicas were given to others because it was away for too long.
	Generation uint32
	// Boot and JournalGroup are what is registered of the broker; 0 if it never was.
	Boot         storage.Boot
	JournalGroup uint64
}

// Known is a broker of the cluster, for who has not heard of it yet.
type Known struct {
	Broker            storage.BrokerID
	RPC, Raft, Gossip string
}

// Admitter records brokers in the cluster. Admitting one again changes nothing. An error that wraps storage.ErrFolderRefused,
// storage.ErrNewerFormat or storage.ErrInvalid is final; any other is temporary.
type Admitter interface {
	Admit(ctx context.Context, n Applicant) (Admission, error)
}

// BucketCluster is what a bucket tells of a cluster that has something in it.
type BucketCluster struct {
	Cluster storage.ClusterID
	// Brokers are the RPC addresses under which its brokers are found, if it has recorded them.
	Brokers []string
}

// Deps are the collaborators of a Service.
type Deps struct {
	Logger *slog.Logger
	Marker Marker
	// Dial returns the way to whoever listens at an RPC address. It must not block.
	Dial func(address string) *connect.Client
	// Lookup returns the IP addresses of a host. Nil: the system's.
	Lookup func(ctx context.Context, host string) ([]net.IPAddr, error)
	// ListBucketClusters reads what the bucket tells of clusters; it gives up in time. Nil: there is no bucket.
	ListBucketClusters func(context.Context) ([]BucketCluster, error)
	// Command is what a person types to have the broker at an RPC address found a cluster.
	Command func(address string, ignoreUnreachable bool) string
	// State is what the broker tells others of its storage, with free and total bytes of its disk. Nil: nothing.
	State func() (state string, free, total uint64)
}

// Service answers ClusterService, and settles this broker.
type Service struct {
	cfg  Config
	deps Deps
	log  *slog.Logger
	list []string // sorted
	ask  chan initRequest

	// Of the goroutine that settles.
	bucketClusters []BucketCluster
	bucketReadAt   time.Time
	bucketFault    string

	mu          sync.Mutex
	init        *initRequest // under way
	joining     bool
	discovering bool
	waits       string // what Settle waits for
	admitter    Admitter
}

// initRequest is an order to found alone, and where its end is told.
type initRequest struct {
	ignoreUnreachable bool
	done              chan initResponse // has room for one
}

type initResponse struct {
	cluster storage.ClusterID
	err     error
}

var _ intrav1connect.ClusterServiceHandler = (*Service)(nil)

// New returns a service that answers at once. Errors: storage.ErrInvalid.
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
	cfg.Seeds = slices.DeleteFunc(slices.Clone(cfg.Seeds), func(a string) bool { return a == cfg.RPC }) // it has nothing to tell itself
	return &Service{cfg: cfg, deps: deps, log: deps.Logger, list: slices.Sorted(slices.Values(cfg.List)), ask: make(chan initRequest)}, nil
}

// localState is how this broker stands now.
func (s *Service) localState() LocalState {
	s.mu.Lock()
	joining, order := s.joining, Intent{List: s.list, Alone: s.cfg.Alone}
	if s.init != nil {
		order.Alone, order.IgnoreUnreachable = true, s.init.ignoreUnreachable
		order.Manual = true
	}
	s.mu.Unlock()
	// The marker last: a join that was under way is either seen in joining, or has written it.
	return LocalState{Broker: s.cfg.Self, Address: s.cfg.RPC, Cluster: s.deps.Marker.Cluster(), Intent: order, Joining: joining}
}

// Outcome is how a broker came to its cluster.
type Outcome struct {
	Cluster storage.ClusterID
	// Bootstrapped: this broker founds it, now or by an earlier start of this Service.
	Bootstrapped bool
	// Known are brokers of the cluster, if it was joined now.
	Known []Known
	// At is the address of the broker that admitted this one, if it was joined now.
	At string
	// OtherClusters are the clusters that have something in the bucket, if one was founded now.
	OtherClusters []BucketCluster
}

// Discover returns the cluster of this broker: at once if its disk names one, else as soon as one is founded or joined. It asks and waits until
// ctx ends. One call at a time. Errors: storage.ErrFolderRefused (the cluster will never admit this broker), those of ctx and of the marker.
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

// explainWait is why a round led nowhere, and what a person can do about it who knows more.
func (s *Service) explainWait(v Decision) string {
	switch {
	case v.Unreachable:
		return v.Why + "; only if none of them, nor any other broker of their cluster, will ever come: `" + s.deps.Command(v.InitAt, true) + "`"
	case v.InitAt != "":
		return v.Why + "; if there is none to join, have this broker found one with `" + s.deps.Command(s.cfg.RPC, false) + "`"
	}
	return v.Why
}

// Waits is what Settle waits for, and what can be done; empty before its first round has ended.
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

// runRound asks, once more before a founding, and does what follows. A command to found alone lives for one round.
func (s *Service) runRound(ctx context.Context, order *initRequest) (out Outcome, v Decision, err error) {
	if order != nil {
		s.setInit(order) // known to others before they are asked
		defer func() {
			s.setInit(nil)
			order.done <- initResult(out, v, err)
		}()
	}
	if len(s.bucketClusters) > 0 && time.Since(s.bucketReadAt) > bucketInterval {
		s.readBucket(ctx)
	}
	for before, n := []Response(nil), 0; ; n++ {
		answers := s.queryPeers(ctx)
		if ctx.Err() != nil {
			return out, Decision{Why: "stopping"}, nil
		}
		self := s.localState()
		self.BucketFault = s.bucketFault
		if v = Decide(self, before, answers); v.Do != Confirm {
			break
		}
		if n == maxConfirmRounds {
			v = waitBecause("other brokers answer each time at the same addresses: name each broker by itself in join")
			break
		}
		if order == nil || s.bucketFault == "" { // an operator does not wait for another timeout
			s.readBucket(ctx)
		}
		before = answers
	}
	switch v.Do {
	case Bootstrap:
		out.Cluster, err = s.deps.Marker.Bootstrap()
		out.Bootstrapped, out.OtherClusters = true, s.bucketClusters
		if err == nil {
			s.log.InfoContext(ctx, "founding a cluster", "cluster", out.Cluster.String())
		}
	case Join:
		if order != nil {
			return out, v, nil // it is joined in the next round; the order ends refused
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
		err = fmt.Errorf("it names %d brokers, at most %d are asked: %w", brokers, maxKnown, storage.ErrTooLarge)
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
		err = fmt.Errorf("cluster %s is there already, at %s; this broker joins it: %w", v.Cluster, v.At[0], storage.ErrConflict)
	case v.Unreachable:
		err = fmt.Errorf("no cluster is founded: %s; only if none of them, nor any other broker of their cluster, will ever come: --ignore-unreachable: %w",
			v.Why, storage.ErrConflict)
	default:
		err = fmt.Errorf("no cluster is founded: %s: %w", v.Why, storage.ErrConflict)
	}
	return initResponse{err: err}
}

func (s *Service) setInit(o *initRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.init = o
}

// queryPeers asks the list, the seeds and whom the bucket names at once, and returns when all have answered or their time is over.
func (s *Service) queryPeers(ctx context.Context) []Response {
	answers := []Response{} // not nil: this is a round
	ask := func(address string, of storage.ClusterID) {
		if !slices.ContainsFunc(answers, func(a Response) bool { return a.Asked == address }) {
			answers = append(answers, Response{Asked: address, Of: of})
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
	var group errgroup.Group
	alone := s.localState().Intent.Alone
	for i, a := range answers {
		if a.Asked == s.cfg.RPC && len(s.list) == 1 { // a list of one has nobody to mistake for another
			answers[i] = ResponseOf(a.Asked, s.localState())
			continue
		}
		group.Go(func() error {
			shared := alone && a.Of.IsZero() && !slices.Contains(s.list, a.Asked) && s.resolvesToMany(ctx, a.Asked)
			answers[i] = s.queryPeer(ctx, a.Asked)
			answers[i].Of, answers[i].Shared = a.Of, shared
			return nil
		})
	}
	_ = group.Wait() // none of them fails: no answer is one too
	return answers
}

// resolvesToMany reports whether the host of an address is a name of several, as that of a service may be. A host may have one address of each kind.
func (s *Service) resolvesToMany(ctx context.Context, address string) bool {
	host, _, err := net.SplitHostPort(address)
	if err != nil || net.ParseIP(host) != nil {
		return false
	}
	found, err := s.deps.Lookup(ctx, host)
	if err != nil {
		return false // it is not reached either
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
		s.log.DebugContext(ctx, "no answer", "address", address, "error", err)
		return Response{Asked: address}
	}
	a := Response{
		Asked: address, Reached: true, Broker: storage.BrokerID(res.GetBroker()), Address: res.GetRpcAddress(), Wants: res.GetWantsFounding(), List: res.GetFoundingList(),
		Joining: res.GetJoining(),
	}
	var ok bool
	if a.Cluster, ok = clusterOf(res.GetClusterId()); !ok || a.Broker == 0 || len(a.List) > maxList {
		s.log.WarnContext(ctx, "an answer makes no sense; it is taken as none", "address", address)
		return Response{Asked: address}
	}
	return a
}

// clusterOf reads a cluster id; none is the zero one.
func clusterOf(b []byte) (c storage.ClusterID, ok bool) {
	if len(b) != 0 && len(b) != len(c) {
		return c, false
	}
	copy(c[:], b)
	return c, true
}

// joinCluster asks the brokers of a cluster, one after the other, to be admitted.
func (s *Service) joinCluster(ctx context.Context, v Decision) (out Outcome, why string, err error) {
	s.setJoining(true)
	defer s.setJoining(false) // after the marker is written, or when the call is over and its answer lost
	for _, address := range v.At {
		res, err := s.callJoin(ctx, address)
		if err != nil {
			why = fmt.Sprintf("%s does not admit this broker to cluster %s: %.200s", address, v.Cluster, storage.Text(err))
			continue
		}
		if res.GetRefused() != "" {
			return out, "", fmt.Errorf("cluster %s refuses this broker: %.300s: %w", v.Cluster, res.GetRefused(), storage.ErrDataDirRefused)
		}
		if c, ok := clusterOf(res.GetClusterId()); !ok || c != v.Cluster {
			why = fmt.Sprintf("%s was of cluster %s and is of another now", address, v.Cluster)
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
		Broker: uint64(s.cfg.Self), RpcAddress: s.cfg.RPC, RaftAddress: s.cfg.Raft, ApiAddress: s.cfg.API, GossipAddress: s.cfg.Gossip,
		Level: uint32(s.cfg.Level), Attributes: s.cfg.Attributes,
	})
}

func knownOf(in []*intrav1.KnownBroker) (out []Known) {
	for _, k := range in[:min(len(in), maxKnown)] {
		out = append(out, Known{Broker: storage.BrokerID(k.GetBroker()), RPC: k.GetRpcAddress(), Raft: k.GetRaftAddress(), Gossip: k.GetGossipAddress()})
	}
	return out
}
