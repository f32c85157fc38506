package root

import (
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/access"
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
	Cluster    storage.ClusterID // zero before bootstrap
	FoundNonce metadata.Nonce
	Level      storage.Level // of the cluster
	Ring       Ring
	Brokers    []Broker           // by id, removed ones not included
	Removed    []storage.BrokerID // sorted; these IDs are never reused
	GivenUp    []storage.BrokerID // sorted; the subset of Removed that was declared lost
	Policy     Policy             // the effective default policy
	Policies   []NamedPolicy      // by name, "default" among them
	// PolicyVersion is incremented when any policy changes.
	PolicyVersion uint64
	mostReplicas  int // the highest replication factor of the Policies
	// TieringPaused stops uploads, eviction and expiry. TieringVersion counts pauses, resumes and
	// bucket moves.
	TieringPaused  bool
	TieringVersion uint64
	// Buckets are those that this cluster has written to, by URL.
	Buckets []Bucket
	// Access holds the users, the access mode and the token secret. It is never written to a
	// bucket.
	Access access.State

	policyNonces []metadata.Nonce // of the newest changes, oldest first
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
	return s.Place(b.SameAs).URL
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

// Command is an input of the state machine. Encode serializes it as a log entry.
type Command interface{ isCommand() }

// Found bootstraps the cluster with an ID, a feature level, and Vnodes equal arcs on Broker. A
// retry with the same nonce is a no-op; any other returns OutcomeAlreadyBootstrapped.
type Found struct {
	Cluster storage.ClusterID
	Vnodes  int
	Broker  storage.BrokerID
	Level   storage.Level
	Nonce   metadata.Nonce
	// Brokers is the number of initial brokers; 0 means one. It sets the default replication
	// factor, up to 3.
	Brokers int
	// AccessSecret, if set, makes the cluster enforce access control from its first request.
	AccessSecret access.Secret
}

// ConfirmVnode records that the vnode's group has applied its first command.
type ConfirmVnode struct{ Vnode uint32 }

// RegisterBroker records a broker start. It returns OutcomeCloneOrRollback unless the boot number
// has increased and the journal reaches the recorded group. A retry with the same nonce succeeds.
type RegisterBroker struct {
	ID              storage.BrokerID
	Boot            storage.Boot
	JournalGroup    uint64
	Nonce           metadata.Nonce
	Addresses       map[string]string
	Attributes      map[string]string
	AdvertisedLevel storage.Level
	Time            storage.Time
}

// RefreshBroker advances the journal group of a running broker. It returns OutcomeStaleBoot if
// another process has registered with the same identity.
type RefreshBroker struct {
	ID           storage.BrokerID
	Boot         storage.Boot
	JournalGroup uint64
}

// SetLevel raises the cluster's level, if it is Expect and every registered broker has advertised
// To.
type SetLevel struct{ Expect, To storage.Level }

// AdmitBroker adds a broker so that its Raft replicas can join. It is a no-op for a known broker,
// returns OutcomeRemoved for a removed one, and conflicts if the broker does not support the
// cluster's feature level.
type AdmitBroker struct {
	ID              storage.BrokerID
	Nonce           metadata.Nonce
	Addresses       map[string]string
	Attributes      map[string]string
	AdvertisedLevel storage.Level
	Time            storage.Time
}

// SetBrokerState changes a broker's state if its state version is ExpectVersion. A retry with the
// same nonce succeeds until the next change. A broker must become active between draining and
// decommissioning, except as storage.LevelDirectDecommission allows.
type SetBrokerState struct {
	ID            storage.BrokerID
	ExpectVersion uint64
	To            BrokerState
	Nonce         metadata.Nonce
}

// RemoveBroker permanently removes a decommissioning broker, unless it is the last one or a vnode
// split is in progress.
type RemoveBroker struct{ ID storage.BrokerID }

// GiveUpBrokers permanently removes brokers that an operator declared lost, even if they still hold
// replicas. At least one broker must remain. It is idempotent.
type GiveUpBrokers struct{ IDs []storage.BrokerID }

// BrokerReady records that all of a broker's Raft replicas have caught up. It has no effect for a
// stale boot or generation.
type BrokerReady struct {
	ID         storage.BrokerID
	Boot       storage.Boot
	Generation uint32
}

// RetireReplicas starts a new generation of Raft replicas for a broker at ExpectGeneration after a
// long outage. Its old replicas are removed from their groups, and it rejoins when it returns.
type RetireReplicas struct {
	ID               storage.BrokerID
	ExpectGeneration uint32
	// To, if not 0, is the new generation instead of the next one. It needs
	// storage.LevelSkippedGenerations.
	To uint32
}

// UpdatePolicy creates or updates a policy if PolicyVersion is ExpectVersion. A retry with the same
// nonce succeeds. It is rejected if any policy would become invalid or unsatisfiable.
type UpdatePolicy struct {
	Name          string // empty: "default"
	Create        bool   // if set, the policy must not exist; otherwise it must
	Nonce         metadata.Nonce
	ExpectVersion uint64
	Change        Settings
	Unset         []string // settings that revert to their inherited values
	// Time, if not 0, starts the hold of the change. Confirmed instead ends the holds of the
	// settings that the update names.
	Time      storage.Time
	Confirmed bool
}

// PauseTiering pauses or resumes uploads, eviction and retention if TieringVersion is
// ExpectVersion. It is idempotent.
type PauseTiering struct {
	ExpectVersion uint64
	Paused        bool
}

// ClaimBucket replaces a bucket's claim if the current one is Last. With SameAs, it instead makes
// an unclaimed URL an alias that shares another's claim. It is idempotent.
type ClaimBucket struct {
	URL        string
	Last, Next tiering.Claim
	SameAs     string
}

// MoveBucket redirects From to To. Tiering must be paused and TieringVersion must match. KeepClaim
// keeps the claim of To instead of carrying over that of From. It is idempotent.
type MoveBucket struct {
	From, To      string
	ExpectVersion uint64
	KeepClaim     bool
}

// DeletePolicy deletes a policy if PolicyVersion is ExpectVersion. A retry with the same nonce
// succeeds. It does not check whether topics use the policy.
type DeletePolicy struct {
	Name          string
	Nonce         metadata.Nonce
	ExpectVersion uint64
}

func (*Found) isCommand()          {}
func (*ConfirmVnode) isCommand()   {}
func (*RegisterBroker) isCommand() {}
func (*RefreshBroker) isCommand()  {}
func (*SetLevel) isCommand()       {}
func (*AdmitBroker) isCommand()    {}
func (*SetBrokerState) isCommand() {}
func (*RemoveBroker) isCommand()   {}
func (*GiveUpBrokers) isCommand()  {}
func (*BrokerReady) isCommand()    {}
func (*RetireReplicas) isCommand() {}
func (*UpdatePolicy) isCommand()   {}
func (*DeletePolicy) isCommand()   {}
func (*PauseTiering) isCommand()   {}
func (*ClaimBucket) isCommand()    {}
func (*MoveBucket) isCommand()     {}

// Outcome is the status of an applied command.
type Outcome uint8

// Outcomes. The values appear in Raft results and must not change.
const (
	OutcomeOK                  Outcome = 1
	OutcomeNotBootstrapped     Outcome = 2
	OutcomeAlreadyBootstrapped Outcome = 3 // with a different nonce
	OutcomeCloneOrRollback     Outcome = 4
	OutcomeUnknownBroker       Outcome = 5
	OutcomeStaleBoot           Outcome = 6
	OutcomeConflict            Outcome = 7
	OutcomeInvalid             Outcome = 8
	OutcomeLimit               Outcome = 9
	OutcomeRemoved             Outcome = 10 // the broker was permanently removed
	OutcomeUnknownPolicy       Outcome = 11
	OutcomeUnknownVnode        Outcome = 21
	OutcomeSplitInProgress     Outcome = 22
	OutcomeTokenOutOfRange     Outcome = 23
	OutcomeTokenTaken          Outcome = 24
)

// Result is the deterministic response to a command.
type Result struct {
	Outcome Outcome
	Already bool
	Detail  string
}
