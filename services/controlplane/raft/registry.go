package raft

import (
	"fmt"
	"strconv"
	"strings"
	"sync"

	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/raftio"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

const nodeHostPrefix = "6d616c61-6368-8000-"

// nodeHostID formats a broker ID as the UUID that dragonboat requires. Memberships store it instead
// of an address.
func nodeHostID(b storage.BrokerID) string {
	return fmt.Sprintf(nodeHostPrefix+"%04x-%012x", uint64(b)>>48, uint64(b)&(1<<48-1))
}

// brokerOf parses the output of nodeHostID. It runs for every message, so it does not allocate.
func brokerOf(nhid string) (storage.BrokerID, bool) {
	id, ok := strings.CutPrefix(nhid, nodeHostPrefix)
	if !ok || len(id) != 4+1+12 || id[4] != '-' || id != strings.ToLower(id) {
		return 0, false
	}
	high, highErr := strconv.ParseUint(id[:4], 16, 64)
	low, lowErr := strconv.ParseUint(id[5:], 16, 64)
	return storage.BrokerID(high<<48 | low), highErr == nil && lowErr == nil
}

type registryFactory struct {
	self    storage.BrokerID
	address string
	others  Addresses
	// owner returns the broker that owns a replica ID, according to the root group.
	owner func(replica uint64) (storage.BrokerID, bool)
	// recorded is the address that a broker registered.
	recorded func(storage.BrokerID) (string, bool)
}

// Create makes the registry of one host.
func (f *registryFactory) Create(string, uint64, config.TargetValidator) (raftio.INodeRegistry, error) {
	return &registry{
		registryFactory: *f, brokers: map[raftio.NodeInfo]storage.BrokerID{}, sourceAddrs: map[uint64]string{},
	}, nil
}

// registry resolves replicas to addresses. It does not cache, so addresses may change at any time.
type registry struct {
	registryFactory

	mu          sync.RWMutex
	brokers     map[raftio.NodeInfo]storage.BrokerID // as the groups record their members
	sourceAddrs map[uint64]string                    // replica ID -> last source address
}

var _ raftio.INodeRegistry = (*registry)(nil)

// maxSourceAddrs limits the remembered source addresses to one per possible broker.
const maxSourceAddrs = 2 * root.MaxBrokers

// Close does nothing.
func (r *registry) Close() error { return nil }

// Add records a replica's broker or, when called by the transport, its source address.
func (r *registry) Add(shard, replica uint64, target string) {
	b, named := brokerOf(target)
	r.mu.RLock()
	known := !named && r.sourceAddrs[replica] == target
	r.mu.RUnlock()
	if known {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case named:
		r.brokers[raftio.GetNodeInfo(shard, replica)] = b
	case len(r.sourceAddrs) < maxSourceAddrs || r.sourceAddrs[replica] != "":
		r.sourceAddrs[replica] = target
	}
}

// Remove forgets a replica.
func (r *registry) Remove(shard, replica uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.brokers, raftio.GetNodeInfo(shard, replica))
}

// RemoveShard forgets all replicas of a group.
func (r *registry) RemoveShard(shard uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for k := range r.brokers {
		if k.ShardID == shard {
			delete(r.brokers, k)
		}
	}
}

// Resolve returns a replica's address and connection key. A replica that is not in any known
// membership yet is resolved by its ID.
func (r *registry) Resolve(shard, replica uint64) (string, string, error) {
	r.mu.RLock()
	b, ok := r.brokers[raftio.GetNodeInfo(shard, replica)]
	sourceAddr := r.sourceAddrs[replica]
	r.mu.RUnlock()
	if _, own := voters.Of(r.self, replica); own || (ok && b == r.self) {
		return r.address, r.address, nil
	}
	if !ok && r.owner != nil {
		b, ok = r.owner(replica)
	}
	if !ok { // a joining broker knows no replica numbers yet
		b = storage.BrokerID(replica)
		_, ok = r.addressOf(b)
	}
	if ok {
		if address, found := r.addressOf(b); found {
			return address, r.connectionKey(b, address), nil
		}
	}
	if sourceAddr != "" {
		return sourceAddr, sourceAddr, nil
	}
	if ok && r.recorded != nil {
		if address, found := r.recorded(b); found {
			return address, address, nil
		}
	}
	return "", "", fmt.Errorf("no address of replica %016x of raft group %d is known: %w",
		replica, shard, storage.ErrUnavailable)
}

// connectionKey returns a connection key that changes whenever the broker comes back online. After
// a partition, the old connection would stall in TCP retransmission backoff.
func (r *registry) connectionKey(b storage.BrokerID, address string) string {
	if n := r.others.Returns(b); n > 0 {
		return address + "#" + strconv.FormatUint(n, 10)
	}
	return address
}

func (r *registry) addressOf(b storage.BrokerID) (string, bool) {
	if r.others == nil {
		return "", false
	}
	return r.others.RaftAddress(b)
}
