package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/raft/logstore"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// DamageError means that a Raft directory has lost durable state. Its replicas must never run
// again, because they could vote twice, or help to undo committed entries (INV-N1). The error
// matches storage.ErrDataDirRefused.
type DamageError struct {
	Dir    string
	Reason error
}

func (e *DamageError) Error() string {
	return fmt.Sprintf("the Raft directory %s is damaged: %v", e.Dir, e.Reason)
}

// Unwrap returns storage.ErrDataDirRefused and the reason.
func (e *DamageError) Unwrap() []error { return []error{storage.ErrDataDirRefused, e.Reason} }

// ErrNoMetadata means that the Raft directory of a cluster's member is missing or unused.
var ErrNoMetadata = errors.New("holds no metadata")

// NewNoMetadataError returns an error that matches ErrNoMetadata and storage.ErrDataDirRefused.
func NewNoMetadataError(dir string, broker storage.BrokerID) error {
	return fmt.Errorf("%w: %s %w of broker %s, which has been part of a cluster before. If raft_dir or a mount is "+
		"wrong, correct it. Otherwise the Raft directory is lost", storage.ErrDataDirRefused, dir, ErrNoMetadata, broker)
}

// IsLost reports whether err wraps a *DamageError or ErrNoMetadata.
func IsLost(err error) bool {
	_, isDamage := errors.AsType[*DamageError](err)
	return isDamage || errors.Is(err, ErrNoMetadata)
}

// Verify checks the Raft directory of a stopped member of a cluster, as Open and Host.Start would.
// It writes nothing. Errors: *DamageError, ErrNoMetadata, and those of InspectDir.
func Verify(disks machine.Disks, dir string, id Identity, understood storage.Level) error {
	stored, err := verifyMember(disks, dir, id, understood)
	if err != nil {
		return err
	}
	numbers, err := openNumbers(disks, dir, Identity{Broker: id.Broker}) // it only reads
	if err != nil {
		return err
	}
	shards := []uint64{RootShard}
	for _, r := range stored {
		shards = append(shards, r.Shard)
	}
	for _, shard := range shards {
		if err := numbers.checkAgainst(stored, shard); err != nil {
			return err
		}
		_, joining := numbers.JoinState(shard)
		isCurrent := func(r logstore.Replica) bool { return r.Shard == shard && r.ID == numbers.Replica(shard).ID() }
		if !joining && !slices.ContainsFunc(stored, isCurrent) {
			return newLostReplicaError(dir, shard)
		}
	}
	return nil
}

func newLostReplicaError(dir string, shard uint64) error {
	return &DamageError{dir, fmt.Errorf("it has lost this broker's replica of group %s", GroupName(shard))}
}

// verifyMember is verifyFiles for a directory that must exist, and whose owner is not checked yet.
func verifyMember(disks machine.Disks, dir string, id Identity, understood storage.Level) ([]logstore.Replica, error) {
	fresh, err := InspectDir(disks, dir, id, understood)
	if err != nil {
		return nil, err
	}
	if fresh {
		return nil, NewNoMetadataError(dir, id.Broker)
	}
	return verifyFiles(disks, dir, id)
}

// verifyFiles checks a directory that belongs to id, and returns the replicas in its log store.
func verifyFiles(disks machine.Disks, dir string, id Identity) ([]logstore.Replica, error) {
	files, err := disks.OpenRoot(dir)
	if err != nil {
		return nil, fmt.Errorf("open the Raft directory: %w", err)
	}
	defer func() { _ = files.Close() }() // it is only read
	hosts, err := listHostDirs(disks, dir, id)
	if err != nil {
		return nil, err
	}
	v := verifier{disks: disks, dir: dir, id: id, files: files, libraryDir: id.deploymentDir()}
	if len(hosts) > 0 {
		v.libraryDir = path.Join(hosts[0], id.deploymentDir())
	}
	stored, err := v.run()
	switch {
	case err == nil:
		return stored, nil
	case errors.Is(err, fs.ErrPermission), errors.Is(err, vfs.ErrExhausted): // the files may be intact
		return nil, fmt.Errorf("read the Raft directory %s: %w: %w", dir, storage.ErrDataDirRefused, err)
	}
	return nil, &DamageError{dir, err} // including an I/O error, which is how a bad sector shows
}

// verifier is one run of verifyFiles.
type verifier struct {
	disks      machine.Disks
	dir        string
	id         Identity
	files      vfs.FS // of dir
	libraryDir string // relative to dir
}

func (v verifier) run() ([]logstore.Replica, error) {
	floors, err := v.readFloors()
	if err != nil {
		return nil, err
	}
	stored, err := logstore.Check(v.files, v.libraryDir, floors...)
	if err != nil {
		return nil, err
	}
	if _, err := readRecoveries(v.disks, v.dir); err != nil {
		return nil, err
	}
	numbers, err := openNumbers(v.disks, v.dir, Identity{Broker: v.id.Broker}) // it only reads
	if err != nil {
		return nil, err
	}
	for _, r := range stored {
		if r.ID != numbers.Replica(r.Shard).ID() {
			continue // it never starts again
		}
		if err := logstore.CheckSnapshot(v.files, v.libraryDir, r); err != nil {
			return nil, err
		}
	}
	return stored, nil
}

// readFloors returns the floors that the log store must reach.
func (v verifier) readFloors() ([]logstore.Floor, error) {
	own, err := logstore.ReadFloor(v.files)
	if err != nil || v.id.Floor == "" {
		return []logstore.Floor{own}, err
	}
	saved, err := logstore.ParseFloor(v.id.Floor)
	if err != nil {
		return nil, fmt.Errorf("the floor in the data directory's marker: %w", err)
	}
	if own.Store > saved.Store { // a recovery or a rejoin has replaced the store
		return []logstore.Floor{own}, nil
	}
	if own.Store != 0 && own.Store < saved.Store {
		return nil, errors.New("it is outdated, because the broker has since used a newer Raft directory")
	}
	return []logstore.Floor{own, saved}, nil
}

// checkAgainst compares the replica number of a group with the log store. The files that hold the
// numbers have no checksum. A wrong number could start a replica that the group has replaced, or
// start a non-voter as a voter.
func (n *replicaNumbers) checkAgainst(stored []logstore.Replica, shard uint64) error {
	joined, joining := n.JoinState(shard)
	number := n.Number(shard)
	for _, r := range stored {
		replica, own := voters.Of(n.broker, r.ID)
		if r.Shard != shard || !own {
			continue
		}
		// A number is recorded before its replica is created, and numbers only rise.
		isUnrecorded := replica.Number > number
		hasOtherRole := replica.Number == number && r.Joined != joined && !joining
		if isUnrecorded || hasOtherRole {
			return &DamageError{n.dir, fmt.Errorf("%s and %s do not match replica %d of group %s in the log",
				JoinedFile, numbersFile, replica.Number, GroupName(shard))}
		}
	}
	return nil
}
