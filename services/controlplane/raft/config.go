package raft

import (
	"log/slog"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// Config configures a Host. There are no defaults.
type Config struct {
	// Dir holds the Raft log, snapshots and identity.
	Dir string
	// Address is host:port of the listener. Port 0 picks a free one; an empty host is 127.0.0.1.
	Address string
	// Advertise is the host:port that peers dial. It defaults to the listen address.
	Advertise string
	// ElectionTimeout is how long a follower waits for its leader.
	ElectionTimeout time.Duration
	// SnapshotEntries is the number of applied commands between snapshots.
	SnapshotEntries int
	// CommandTimeout bounds one proposal or linearizable read if the caller's ctx has no nearer
	// deadline.
	CommandTimeout time.Duration
}

// Identity identifies the owner of a Raft directory.
type Identity struct {
	Cluster storage.ClusterID
	Broker  storage.BrokerID
	// Joining allows creating replicas that join existing groups.
	Joining bool
	// Generation is the lowest replica number of this broker.
	Generation uint32
	// Floor is the result of Host.Floor in an earlier run, or empty.
	Floor string
	// Level is the feature level that the data directory has recorded, or 0 if that is unknown.
	Level storage.Level
}

// Addresses finds the Raft addresses of other brokers.
type Addresses interface {
	// RaftAddress returns host:port of a broker, if known. It must not block.
	RaftAddress(storage.BrokerID) (string, bool)
	// Returns counts how often a broker has come back online. Older connections are discarded. It
	// must not block.
	Returns(storage.BrokerID) uint64
}

// Deps are a Host's collaborators.
type Deps struct {
	Logger    *slog.Logger
	Addresses Addresses
	Network   machine.Network
	Disks     machine.Disks
	// TLS secures the connections. Nil: plaintext.
	TLS rafttransport.Security
	// Dial opens plaintext connections. Nil: Network.Dial.
	Dial rafttransport.DialFunc
	// Level is the highest supported feature level.
	Level storage.Level
}
