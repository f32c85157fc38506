package root

import (
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// State limits.
const (
	MaxVnodes    = 1024
	MaxBrokers   = 4096
	MaxAddresses = 16
	MaxAddress   = 512 // bytes of one address or of its name
	MaxRemoved   = 1 << 16
	// MaxAttributes bounds the attributes of a broker, MaxAttribute the bytes of one name or value.
	MaxAttributes = 16
	MaxAttribute  = 128
	// MaxGeneration limits how often a broker's Raft replicas can be retired.
	MaxGeneration = 63
	// MaxSkippedGeneration limits RetireReplicas.To. It leaves half of the replica numbers.
	MaxSkippedGeneration = 1 << 15
	// MaxBuckets limits the buckets that a cluster ever writes to, and MaxURL their URL length.
	MaxBuckets = 1024
	MaxURL     = 2048
)

// Vnode describes a metadata shard. Every broker runs a replica of it. Its current membership is
// stored in its own Raft group.
type Vnode struct {
	ID      uint32
	Arcs    []metadata.Arc
	Members []storage.BrokerID // initial members
	// Confirmed means that the group has applied its first command and must never be bootstrapped
	// again. For a vnode that a split adds, it means that the split can no longer be canceled.
	Confirmed bool
	Split     *Split // nil for the vnodes of the bootstrap
}

// Ring assigns topic names to vnodes. Configuration cannot override it.
type Ring struct {
	Version uint64
	Vnodes  []Vnode // by id

	lastSplit uint32           // the ID that the last split used, even if it was canceled
	canceled  []metadata.Nonce // of the newest canceled splits, oldest first
}

// BrokerState is the administrative state of a broker.
type BrokerState uint8

// Broker states. A draining broker is about to restart and takes no new work. A decommissioning
// broker hands off its data and is then removed.
const (
	BrokerActive BrokerState = iota
	BrokerDraining
	BrokerDecommissioning
)

// String is the state in lower case.
func (s BrokerState) String() string {
	switch s {
	case BrokerActive:
		return "active"
	case BrokerDraining:
		return "draining"
	case BrokerDecommissioning:
		return "decommissioning"
	}
	return "unknown"
}

// Broker is the registration of a broker. Its maps must not be modified.
type Broker struct {
	ID              storage.BrokerID
	Boot            storage.Boot // 0: admitted, not registered yet
	JournalGroup    uint64       // last durable journal group that it reported
	Nonce           metadata.Nonce
	Addresses       map[string]string // "api", "ops", "rpc", "raft" -> host:port
	Attributes      map[string]string // "zone" -> "a"
	AdvertisedLevel storage.Level

	State        BrokerState
	StateVersion uint64 // incremented when State changes; see SetBrokerState
	AdmitTime    storage.Time
	RegisterTime storage.Time // of this boot
	// Generation counts how often its Raft replicas were retired after a long outage.
	Generation uint32
	// ReadyBoot is the last boot in which all its Raft replicas caught up. It may vote while this
	// equals Boot.
	ReadyBoot storage.Boot

	stateNonce, admitNonce metadata.Nonce
}

// Ready reports whether the broker's Raft replicas have caught up since it started.
func (b Broker) Ready() bool { return b.Boot != 0 && b.ReadyBoot == b.Boot }

// State is the whole state at one index. It is immutable.
type State struct {
	Cluster        storage.ClusterID // zero before bootstrap
	BootstrapNonce metadata.Nonce
	Level          storage.Level // of the cluster
	Ring           Ring
	Brokers        []Broker           // by id, removed ones not included
	Removed        []storage.BrokerID // sorted; these IDs are never reused
	GivenUp        []storage.BrokerID // sorted; the subset of Removed that was declared lost
	Policy         Policy             // the effective default policy
	Policies       []NamedPolicy      // by name, "default" among them
	// PolicyVersion is incremented when any policy changes.
	PolicyVersion uint64
	highestFactor int // the highest replication factor of the Policies
	// TieringPaused stops uploads, eviction and expiry. TieringVersion counts pauses, resumes and
	// bucket moves.
	TieringPaused  bool
	TieringVersion uint64
	// Buckets are those that this cluster has written to, by URL.
	Buckets []Bucket
	// Access holds the users, the access mode and the token secret. A bucket gets it only without
	// that secret, and sealed with the SealingKeys, which are sorted by their admin keys.
	Access      access.State
	SealingKeys []access.SealingKey
	// RestoredAccessVersion is the version of Access that RestoreUsers has produced, or 0.
	RestoredAccessVersion uint64
	// rawBytesTime is 0 if no record is from below storage.LevelConfluentBytes. See RawBytesTime.
	rawBytesTime storage.Time

	policyNonces   []metadata.Nonce // of the newest changes, oldest first
	bootstrapLevel storage.Level    // 0 if it was below storage.LevelDemand
	builtInFactor  int              // 0 if the bootstrap was below storage.LevelGrowingFactor
}

// WasRemoved reports whether a broker was permanently removed from the cluster.
func (s *State) WasRemoved(id storage.BrokerID) bool {
	_, ok := slices.BinarySearch(s.Removed, id)
	return ok
}

// WasDeclaredLost reports whether an operator declared a broker and its data lost.
func (s *State) WasDeclaredLost(id storage.BrokerID) bool {
	_, ok := slices.BinarySearch(s.GivenUp, id)
	return ok
}

// Bucket is the metadata of a bucket.
type Bucket struct {
	URL string
	// Claim is this cluster's latest claim. It is recorded here before it is written to the bucket.
	Claim tiering.Claim
	// MovedTo is the bucket's new URL, if it was moved.
	MovedTo string
	// Moves counts the buckets moved to this URL.
	Moves uint32
	// SameAs is the alias under which the bucket's claim is stored, if any.
	SameAs string
}

// Claim is the newest claim on the bucket of a URL; its Epoch is 0 if there is none.
func (s *State) Claim(url string) tiering.Claim { return s.bucket(s.claimURL(url)).Claim }

// claimURL returns the URL under which a bucket's claim is stored.
func (s *State) claimURL(url string) string {
	b := s.bucket(url)
	if b.SameAs == "" {
		return url
	}
	return s.Location(b.SameAs).URL
}

func (s *State) bucketIndex(url string) (int, bool) {
	return slices.BinarySearchFunc(s.Buckets, url, func(b Bucket, url string) int {
		return strings.Compare(b.URL, url)
	})
}

// Bootstrapped reports whether the cluster exists.
func (s *State) Bootstrapped() bool { return !s.Cluster.IsZero() }

// Broker returns the broker of this id.
func (s *State) Broker(id storage.BrokerID) (Broker, bool) {
	i, ok := s.brokerIndex(id)
	if !ok {
		return Broker{}, false
	}
	return s.Brokers[i], true
}

func (s *State) brokerIndex(id storage.BrokerID) (int, bool) {
	return slices.BinarySearchFunc(s.Brokers, id, func(b Broker, id storage.BrokerID) int {
		switch {
		case b.ID < id:
			return -1
		case b.ID > id:
			return 1
		}
		return 0
	})
}
