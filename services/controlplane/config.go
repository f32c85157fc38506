package controlplane

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"time"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// DefaultVnodes is the default of Config.Vnodes.
const DefaultVnodes = 16

// Config is the control plane's settings.
type Config struct {
	// Dir holds the Raft log, snapshots and identity. It may be on a different volume than the
	// data. Required.
	Dir string
	// RaftAddress is host:port of the Raft listener. Port 0 picks a free one; an empty host is
	// 127.0.0.1. Default ":0".
	RaftAddress string
	// RaftAdvertise is host:port under which the others reach this broker. Default: the address
	// that it listens on.
	RaftAdvertise string
	// InitialBrokers is the number of founders. The initial replication factor is this or 3,
	// whichever is lower. It applies only at bootstrap. Default 1.
	InitialBrokers int
	// InitialLevel is the feature level of a new cluster, until Register raises it to the floor.
	// Default Deps.Level.
	InitialLevel storage.Level
	// Enforce makes a new cluster enforce access control. It applies only at bootstrap.
	Enforce bool
	// ReplaceAfter limits how long two voters wait for a third; at least 1 s. Default 10 min.
	ReplaceAfter time.Duration
	// BalanceAfter is how long a group must be stable before its leadership moves to the preferred
	// voter; at least 1 s. Default 30 s.
	BalanceAfter time.Duration
	// Vnodes is the number of metadata shards, 1 to 1024. It applies only at bootstrap; splits add
	// more. Default 16.
	Vnodes int
	// ElectionTimeout is how long a follower waits for its leader; 100 ms to 60 s. Default 1 s.
	ElectionTimeout time.Duration
	// SnapshotEntries is the number of applied commands between snapshots; at least 10. Default
	// 10,000.
	SnapshotEntries int
	// CommandTimeout bounds one proposal or linearizable read if the caller's ctx has no nearer
	// deadline. Default 5 s.
	CommandTimeout time.Duration
}

func (c Config) withDefaults() Config {
	if c.RaftAddress == "" {
		c.RaftAddress = ":0"
	}
	if c.Vnodes == 0 {
		c.Vnodes = DefaultVnodes
	}
	if c.InitialBrokers == 0 {
		c.InitialBrokers = 1
	}
	if c.ReplaceAfter == 0 {
		c.ReplaceAfter = 10 * time.Minute
	}
	if c.BalanceAfter == 0 {
		c.BalanceAfter = 30 * time.Second
	}
	if c.ElectionTimeout == 0 {
		c.ElectionTimeout = time.Second
	}
	if c.SnapshotEntries == 0 {
		c.SnapshotEntries = sizes.Get("metadata.snapshot-entries", 10_000)
	}
	if c.CommandTimeout == 0 {
		c.CommandTimeout = 5 * time.Second
	}
	return c
}

func (c Config) raftConfig() raft.Config {
	return raft.Config{
		Dir:             c.Dir,
		Address:         c.RaftAddress,
		Advertise:       c.RaftAdvertise,
		ElectionTimeout: c.ElectionTimeout,
		SnapshotEntries: c.SnapshotEntries,
		CommandTimeout:  c.CommandTimeout,
	}
}

// Validate reports all errors together, each wrapping storage.ErrInvalid. Zero values stand for the
// defaults.
func (c Config) Validate() error {
	c = c.withDefaults()
	var faults []error
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrInvalid))
	}
	if c.Dir == "" {
		fault("controlplane dir is empty")
	}
	if _, _, err := net.SplitHostPort(c.RaftAddress); err != nil {
		fault("raft address %q: want host:port", c.RaftAddress)
	}
	if c.RaftAdvertise != "" {
		if host, port, err := net.SplitHostPort(c.RaftAdvertise); err != nil || host == "" || port == "" ||
			port == "0" {
			fault("advertised raft address %q: want host:port", c.RaftAdvertise)
		}
	}
	if c.InitialBrokers < 1 || c.InitialBrokers > root.MaxBrokers {
		fault("initial brokers %d: want 1 to %d", c.InitialBrokers, root.MaxBrokers)
	}
	if c.ReplaceAfter < time.Second {
		fault("replace after %v: want at least 1s", c.ReplaceAfter)
	}
	if c.BalanceAfter < time.Second {
		fault("balance after %v: want at least 1s", c.BalanceAfter)
	}
	if c.Vnodes < 1 || c.Vnodes > root.MaxVnodes {
		fault("vnodes %d: want 1 to %d", c.Vnodes, root.MaxVnodes)
	}
	if c.ElectionTimeout < 100*time.Millisecond || c.ElectionTimeout > time.Minute {
		fault("election timeout %v: want 100ms to 1m", c.ElectionTimeout)
	}
	if c.SnapshotEntries < 10 {
		fault("snapshot entries %d: want at least 10", c.SnapshotEntries)
	}
	if c.CommandTimeout < 0 {
		fault("command timeout %v is negative", c.CommandTimeout)
	}
	return errors.Join(faults...)
}

// Identity identifies this broker, according to its marker file.
type Identity struct {
	Cluster storage.ClusterID
	Broker  storage.BrokerID
	// Bootstrapping allows this start to bootstrap the cluster, or to finish an interrupted
	// bootstrap. Clear it in the marker once Register has returned, so that a directory without its
	// root group is refused instead of bootstrapped again.
	Bootstrapping bool
	// Joining allows an admitted broker to start with an empty directory and receive its replicas
	// from the leaders. Clear it like Bootstrapping.
	Joining bool
	// Generation is the value from Admit, or 0 if no peer responded. If it exceeds the directory's
	// generation, the broker's replicas were replaced while it was offline, and it joins with new
	// ones.
	Generation uint32
	// Start is the nonce under which a peer registered this start. It is generated if zero.
	Start metadata.Nonce
	// RaftFloor is the result of Core.RaftFloor in the last run, and Level is the last value that
	// Deps.SaveLevel has stored. Both are optional, and help to detect a damaged Raft directory.
	RaftFloor string
	Level     storage.Level
}

func (id Identity) raftIdentity() raft.Identity {
	return raft.Identity{
		Cluster: id.Cluster, Broker: id.Broker, Joining: id.Joining, Generation: id.Generation,
		Floor: id.RaftFloor, Level: id.Level,
	}
}

// Deps are the collaborators of a ControlPlane.
type Deps struct {
	// Logger also receives the Raft library's warnings and errors. The library has one global log,
	// which goes to the ControlPlane opened last. Default: discard.
	Logger *slog.Logger
	// Addresses resolves the other brokers. The fallback is the address of a broker's last message,
	// and then its registered address.
	Addresses raft.Addresses
	// Alive reports whether a broker seems to run. It must not block. A suspicion only delays a
	// change of a group's members. Default: all do.
	Alive func(storage.BrokerID) bool
	// Impaired reports whether a broker, which may be this one, runs but should
	// not lead a group. It must not block. Default: none is.
	Impaired func(storage.BrokerID) bool
	// Probe calls Reconciler.Replica on another broker before a membership change. Default: rely
	// on Alive.
	Probe func(ctx context.Context, b storage.BrokerID, group uint64, number uint32) (storage.Boot, error)
	// Ask calls Reconciler.Numbers for this broker on all known peers, and waits up to timeout for
	// each. It is optional.
	Ask func(ctx context.Context, timeout time.Duration) (Assignment, error)
	// Commits returns a client for ConsumerGroups.Gather on another broker. Default: only the
	// commits that arrive at a shard's leader are gathered.
	Commits func(storage.BrokerID) (intrav1connect.CommitServiceClient, error)
	// KeepOmitted durably saves the state of a replica before it is replaced by a recovered one
	// that lacks some of it. It is optional.
	KeepOmitted func(Omitted) error
	// Brokers returns the registered brokers with their health, which decides when a vote moves.
	// Only Run calls it, and it must not block. Default: no vote moves for the sake of health or
	// spread.
	Brokers func() []placement.Broker
	// FenceTopic returns nil once no open segment of a deleted topic can commit
	// an append. It is called before the name is reused. Nil: no broker serves.
	FenceTopic func(context.Context, *metadata.Topic) error
	// Attributes of this broker, recorded at Register: "zone" -> "a".
	Attributes map[string]string
	// TLS secures the Raft port. Each new connection uses the current certificates. Nil means
	// plaintext.
	TLS rafttransport.Security
	// Network has the Raft port, and Disks hold the Raft directory. Default: the operating system.
	Network machine.Network
	Disks   machine.Disks
	// Data is the data directory, in which a cluster's only broker keeps a recovery.Copy. It is
	// optional.
	Data vfs.FS
	// Dial opens plaintext Raft connections. Default: Network.Dial.
	Dial rafttransport.DialFunc
	// Now is the clock that creation, deletion and seal times are read from. Default time.Now.
	Now func() time.Time
	// Rand is where uids and nonces come from. Default crypto/rand.
	Rand io.Reader
	// Level is the highest feature level that this process supports. Default storage.CurrentLevel.
	Level storage.Level
	// SaveLevel durably stores the feature level where an older version checks first. It is called
	// at each start, when the level rises, and on encountering a level above Level. It is optional.
	SaveLevel func(storage.Level) error

	manualSplits bool // set by tests that call Splitter.Advance themselves
}

func (d Deps) raftDeps() raft.Deps {
	return raft.Deps{
		Logger: d.Logger, Addresses: d.Addresses, Network: d.Network, Disks: d.Disks,
		TLS: d.TLS, Dial: d.Dial, Level: d.Level,
	}
}
