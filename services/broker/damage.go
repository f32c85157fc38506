package broker

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/cluster/bootstrap"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

// peersFile is the file in the data directory in which gossip keeps the known brokers.
const peersFile = "PEERS"

// parseIdentity returns the identity of a broker that has finished joining a cluster.
func parseIdentity(m datadir.Marker) (id raft.Identity, isMember bool) {
	broker, brokerErr := storage.ParseBrokerID(m.Broker)
	cluster, clusterErr := bootstrap.ParseClusterID(m.Cluster)
	isMember = brokerErr == nil && clusterErr == nil && !m.Founding && !m.Joining
	return raft.Identity{Cluster: cluster, Broker: broker, Floor: m.RaftFloor, Level: m.Level}, isMember
}

// locateRaftDir returns the value of datadir.Marker.RaftDir, which is empty if it is unknown.
func locateRaftDir(cfg Config) string {
	if inside, err := filepath.Rel(cfg.Data, cfg.RaftPath()); err == nil && filepath.IsLocal(inside) {
		return inside
	}
	absolute, _ := filepath.Abs(cfg.RaftPath())
	return absolute
}

// FindRaftDir returns the likely Raft directory of a data directory. The result is certain if the
// broker last had it inside the data directory.
func FindRaftDir(data string, m datadir.Marker) (dir string, isCertain bool) {
	switch {
	case m.RaftDir == "":
		return Config{Data: data}.RaftPath(), false
	case filepath.IsAbs(m.RaftDir):
		return m.RaftDir, false
	}
	return filepath.Join(data, m.RaftDir), true
}

// VerifyRaftDir checks the Raft directory of the stopped broker whose data directory is open as
// data. It writes nothing. Errors: those of raft.Verify, with advice.
func VerifyRaftDir(disks machine.Disks, data vfs.FS, dir string) error {
	m, err := datadir.ReadMarker(data)
	if err != nil {
		return err
	}
	id, isMember := parseIdentity(m)
	if !isMember {
		return nil // its next start creates what is missing
	}
	return explainRaftDamage(data, id.Broker, raft.Verify(disks, dir, id, storage.CurrentLevel))
}

// explainRaftDamage adds the remedy to an error about a damaged or missing Raft directory.
func explainRaftDamage(data vfs.FS, self storage.BrokerID, err error) error {
	if !raft.IsLost(err) {
		return err
	}
	if isOnlyBroker(data, self) {
		return fmt.Errorf("%w. This is the cluster's only broker: keep its directories, and run `malachi cluster "+
			"recover` with its --config or --data, which rebuilds the metadata and keeps the segments", err)
	}
	return fmt.Errorf("%w. This broker cannot take part in its cluster again: move its data directory and raft_dir "+
		"away, keep them, and start it with empty directories. Unless it has a slot, then run "+
		"`malachi broker decommission %s`. If the other brokers cannot form a quorum, first run "+
		"`malachi cluster recover --lost %[2]s` on one of them. Finally, run `malachi cluster salvage` with the "+
		"old data directory, which restores the records that only this broker has", err, self)
}

// explainStoreDamage adds the remedy to an error about a damaged journal.
func explainStoreDamage(err error) error {
	if !errors.Is(err, storage.ErrCorrupt) {
		return err
	}
	return fmt.Errorf("%w. Move the data directory and raft_dir away, keep them, and replace this broker as after a "+
		"lost disk. If it was the only broker and had a bucket, then run `malachi restore`. Finally, run `malachi "+
		"cluster salvage` with the old data directory, which restores the records that only this broker has", err)
}

// isOnlyBroker reports whether a data directory shows that its cluster has no other broker.
func isOnlyBroker(data vfs.FS, self storage.BrokerID) bool {
	// The copy alone is no proof, because a version that does not maintain it may have admitted
	// brokers since.
	saved, copyErr := recovery.LoadCopy(data)
	known, peersErr := membership.ReadKnownBrokers(data, peersFile)
	others := slices.DeleteFunc(known, func(id storage.BrokerID) bool {
		return id == self || (copyErr == nil && saved.Root.WasRemoved(id))
	})
	return len(others) == 0 && (copyErr == nil || peersErr == nil)
}

// Replacement describes the recovery of a cluster's only broker from a lost Raft directory.
type Replacement struct {
	// Cause says what is wrong with the directory.
	Cause error
	// Saved is when the broker last copied its metadata. If NoCopy is set, it says why there is no
	// usable copy, and the recovery starts from the metadata of a new cluster.
	Saved  time.Time
	NoCopy error
}

// loadFallback implements recovery.Request.Fallback.
func (r *recoverer) loadFallback(cause error) (recovery.Metadata, error) {
	b := r.b
	id, _ := parseIdentity(b.dir.Marker())
	if !isOnlyBroker(b.fs, id.Broker) {
		// Other brokers have newer replicas, and could continue a second history.
		return recovery.Metadata{}, explainRaftDamage(b.fs, id.Broker, cause)
	}
	saved, err := recovery.LoadCopy(b.fs)
	if err == nil && saved.Root.Cluster != id.Cluster {
		err = errors.New("it belongs to another cluster")
	}
	r.replacement = &Replacement{Cause: cause, Saved: saved.Time, NoCopy: err}
	if err == nil {
		st := *saved.Root
		st.Level = max(st.Level, id.Level) // the segments can already have the newer formats
		return recovery.Metadata{Root: &st, Vnodes: saved.Vnodes}, nil
	}
	first := &root.Found{
		Cluster: id.Cluster, Broker: id.Broker, Level: id.Level,
		Vnodes: cmp.Or(b.cfg.Vnodes, controlplane.DefaultVnodes),
	}
	_, _ = rand.Read(first.Nonce[:]) // never fails
	if len(b.cfg.AdminKeys) > 0 {    // as at a bootstrap
		_, _ = rand.Read(first.AccessSecret[:])
	}
	return recovery.NewMetadata(first)
}

// saveFloors records in the marker how far the journal and the closed Raft log reach. The Raft
// directory has its own record, but an older copy of that directory would have an older record.
func (b *Broker) saveFloors() {
	lastGroup := b.store.Stats().LastGroup
	_, err := b.dir.Update(func(m *datadir.Marker) { m.RaftFloor, m.JournalFloor = b.cp.RaftFloor(), lastGroup })
	if err != nil {
		b.log.Warn("failed to save the positions of the journal and the Raft log", "error", err)
	}
}
