package raft

import (
	"log/slog"
	"time"

	"github.com/malachilog/malachi/services/controlplane/rafttransport"
	"github.com/malachilog/malachi/storage"
)

// Config is a Host's settings. None has a default.
type Config struct {
	// Dir is the folder of the Raft log, snapshots and identity.
	Dir string
	// Address is host:port of the listener. Port 0 picks a free one; an empty host is 127.0.0.1.
	Address string
	// Advertise is host:port under which the others reach this broker. Empty: the address that it listens on.
	Advertise string
	// ElectionTimeout is how long a follower waits for its leader.
	ElectionTimeout time.Duration
	// SnapshotEntries is after how many applied commands a group writes a snapshot.
	SnapshotEntries int
	// CommandTimeout bounds one proposal or linearizable read if the caller's ctx has no nearer deadline.
	CommandTimeout time.Duration
}

// Identity is whose folder it is.
type Identity struct {
	Cluster storage.ClusterID
	Broker  storage.BrokerID
	// Joining allows replicas that the others' logs make.
	Joining bool
	// Generation is the least number of this broker's replicas.
	Generation uint32
}

// Addresses finds the Raft addresses of other brokers.
type Addresses interface {
	// RaftAddress returns host:port of a broker, if known. It must not block.
	RaftAddress(storage.BrokerID) (string, bool)
	// Returns is how often a broker was gone and came back. Connections from before its return are not used any more. It must not block.
	Returns(storage.BrokerID) uint64
}

// Deps are a Host's collaborators.
type Deps struct {
	Logger    *slog.Logger
	Addresses Addresses
	// TLS secures the connections. Nil: plaintext.
	TLS rafttransport.Security
	// Level is the highest that this process understands.
	Level storage.Level
}
