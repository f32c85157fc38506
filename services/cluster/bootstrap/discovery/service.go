package discovery

import (
	"context"
	"errors"
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
)

// ErrUnknownMember refuses a broker that a cluster recovery has forgotten.
var ErrUnknownMember = errors.New("unknown_member")

// SetAdmitter enables Join. Until then, and without a cluster, Join returns a retriable error.
func (s *Service) SetAdmitter(a Admitter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.admitter = a
}

func (s *Service) getAdmitter() Admitter {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.admitter
}

// Hello returns this broker's identity and cluster membership.
func (s *Service) Hello(ctx context.Context, req *intrav1.HelloRequest) (*intrav1.HelloResponse, error) {
	a := ResponseOf("", s.localState())
	s.log.DebugContext(ctx, "received hello", "broker", storage.BrokerID(req.GetBroker()).String(),
		"rpc", req.GetRpcAddress()[:min(len(req.GetRpcAddress()), maxAddress)])
	res := &intrav1.HelloResponse{
		Broker:        uint64(a.Broker),
		RpcAddress:    s.cfg.RPC,
		GossipAddress: s.cfg.Gossip,
		WantsFounding: a.Wants,
		FoundingList:  a.List,
		Joining:       a.Joining,
		HasAdminKeys:  a.HasAdminKeys,
		Level:         uint32(s.cfg.Level),
	}
	if !a.Cluster.IsZero() {
		res.ClusterId = a.Cluster[:]
	}
	if s.getAdmitter() != nil { // the cluster has accepted this start
		res.Start = s.cfg.Start[:]
	}
	if s.deps.State != nil {
		res.State, res.DiskFreeBytes, res.DiskTotalBytes = s.deps.State()
	}
	return res, nil
}

// Join admits a new broker. Errors: storage.ErrUnavailable, storage.ErrInvalid, those of the
// Admitter that are temporary.
func (s *Service) Join(ctx context.Context, req *intrav1.JoinRequest) (*intrav1.JoinResponse, error) {
	cluster, admitter := s.deps.Marker.Cluster(), s.getAdmitter()
	if cluster.IsZero() || admitter == nil {
		return nil, fmt.Errorf("broker %s is not ready to admit brokers: %w", s.cfg.Self, storage.ErrUnavailable)
	}
	if req.GetBroker() == 0 || len(req.GetAttributes()) > maxAttributes {
		return nil, fmt.Errorf("the join request has no broker id or more than %d attributes: %w",
			maxAttributes, storage.ErrInvalid)
	}
	for _, a := range []string{
		req.GetRpcAddress(), req.GetRaftAddress(), req.GetApiAddress(), req.GetGossipAddress(), req.GetOpsAddress(),
		req.GetKafkaAddress(),
	} {
		if len(a) > maxAddress {
			return nil, fmt.Errorf("an address is longer than %d bytes: %w", maxAddress, storage.ErrTooLarge)
		}
	}
	n := Applicant{
		Broker:        storage.BrokerID(req.GetBroker()),
		Level:         storage.Level(req.GetLevel()),
		RPC:           req.GetRpcAddress(),
		Raft:          req.GetRaftAddress(),
		API:           req.GetApiAddress(),
		Gossip:        req.GetGossipAddress(),
		Attributes:    req.GetAttributes(),
		Again:         req.GetBoot() == 0 && len(req.GetStart()) > 0,
		MinGeneration: req.GetMinGeneration(),
	}
	if req.GetBoot() > 0 {
		n.Start = Start{
			Boot: storage.Boot(req.GetBoot()), JournalGroup: req.GetJournalGroup(), Ops: req.GetOpsAddress(),
			Kafka: req.GetKafkaAddress(),
		}
		if copy(n.Start.Nonce[:], req.GetStart()) < len(n.Start.Nonce) {
			return nil, fmt.Errorf("the start nonce must have 16 bytes: %w", storage.ErrInvalid)
		}
	}
	admitted, err := admitter.Admit(ctx, n)
	switch {
	case errors.Is(err, storage.ErrDataDirRefused), errors.Is(err, storage.ErrNewerFormat),
		errors.Is(err, storage.ErrInvalid):
		s.log.WarnContext(ctx, "broker rejected", "broker", n.Broker.String(), "rpc", n.RPC, "error", err)
		return &intrav1.JoinResponse{Refused: err.Error(), UnknownMember: new(errors.Is(err, ErrUnknownMember))}, nil
	case err != nil:
		return nil, err
	}
	s.log.InfoContext(ctx, "broker admitted", "broker", n.Broker.String(), "rpc", n.RPC)
	res := &intrav1.JoinResponse{ClusterId: cluster[:], Generation: admitted.Generation, Registered: req.GetBoot() > 0}
	for _, k := range admitted.Known[:min(len(admitted.Known), maxKnown)] {
		res.Known = append(res.Known, &intrav1.KnownBroker{
			Broker: uint64(k.Broker), RpcAddress: k.RPC, RaftAddress: k.Raft, GossipAddress: k.Gossip,
		})
	}
	return res, nil
}

// Init bootstraps a single-broker cluster, overriding the configuration. Errors:
// storage.ErrConflict (the broker has a cluster, or a peer prevents it), storage.ErrUnavailable
// (Discover is not running).
func (s *Service) Init(ctx context.Context, req *intrav1.InitRequest) (*intrav1.InitResponse, error) {
	if c := s.deps.Marker.Cluster(); !c.IsZero() {
		return nil, fmt.Errorf("this broker belongs to cluster %s: %w", c, storage.ErrConflict)
	}
	s.mu.Lock()
	settling := s.discovering
	s.mu.Unlock()
	if !settling {
		return nil, fmt.Errorf("this broker is not looking for a cluster now: %w", storage.ErrUnavailable)
	}
	o := initRequest{ignoreUnreachable: req.GetIgnoreUnreachable(), done: make(chan initResponse, 1)}
	select {
	case s.ask <- o:
	case <-ctx.Done():
		return nil, fmt.Errorf("the init request was not started: %w: %w", storage.ErrUnavailable, ctx.Err())
	}
	select {
	case end := <-o.done:
		if end.err != nil {
			return nil, end.err
		}
		return &intrav1.InitResponse{ClusterId: end.cluster[:]}, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("the init request was started, but its outcome is unknown: %w: %w",
			storage.ErrUnavailable, ctx.Err())
	}
}

// GossipAddresses asks the seeds for the gossip addresses of brokers of this cluster.
func (s *Service) GossipAddresses(ctx context.Context) []string {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	cluster := s.deps.Marker.Cluster()
	addresses := slices.DeleteFunc(slices.Concat(s.list, s.cfg.Seeds), func(a string) bool { return a == s.cfg.RPC })
	found := make([]string, len(addresses))
	var group each.ErrGroup
	for i, a := range addresses {
		group.Go(func() error {
			res, err := intrav1connect.NewClusterServiceClient(s.deps.Dial(a)).Hello(ctx, &intrav1.HelloRequest{
				Broker: uint64(s.cfg.Self), RpcAddress: s.cfg.RPC,
			})
			if err != nil {
				return nil // the caller retries
			}
			if c, ok := clusterOf(res.GetClusterId()); ok && c == cluster && len(res.GetGossipAddress()) <= maxAddress {
				found[i] = res.GetGossipAddress()
			}
			return nil
		})
	}
	_ = group.Wait() // none of them fails
	found = slices.DeleteFunc(found, func(a string) bool { return a == "" })
	slices.Sort(found)
	return slices.Compact(found)
}
