package logstore

import (
	"encoding/binary"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble"
	"github.com/cockroachdb/pebble/sstable"
	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/storage/vfs"
)

// Replica is a Raft replica that the store holds.
type Replica struct {
	Shard, ID uint64
	// Joined means that the replica was not an initial member of its group.
	Joined bool
	// Snapshot is the index of the snapshot that the replica starts from, or 0.
	Snapshot uint64
}

// The Raft library starts each key with four bytes for its kind, followed by the shard and the
// replica ID. The key of a snapshot ends with its index.
const (
	snapshotKind  = 5
	bootstrapKind = 6
)

// readReplicas opens the store without writing, verifies its tables, and lists its replicas.
func readReplicas(files vfs.FS, store string) (_ []Replica, err error) {
	defer func() {
		// Pebble trusts the parts of its files that have no checksum.
		if r := recover(); r != nil {
			panics.ExitIfCritical(r)
			err = fmt.Errorf("%s: %v", store, r)
		}
	}()
	db, err := pebble.Open(store, &pebble.Options{FS: newReadOnlyFS(files), ReadOnly: true, Logger: panicLogger{}})
	if err != nil {
		return nil, inFile(store, oneLineError{err})
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	levels, err := db.SSTables()
	if err != nil {
		return nil, inFile(store, err)
	}
	for _, table := range slices.Concat(levels...) {
		name := path.Join(store, table.FileNum.String()+".sst")
		if err := checkTable(files, name); err != nil {
			return nil, inFile(name, err)
		}
	}
	replicas, err := listReplicas(db)
	return replicas, inFile(store, err)
}

// checkTable verifies every block, including those that only a later compaction would read.
func checkTable(files vfs.FS, name string) error {
	f, err := openReader(files, name)
	if err != nil {
		return err
	}
	table, err := sstable.NewReader(f, sstable.ReaderOptions{}) // it closes f, also after an error
	if err != nil {
		return err
	}
	return errors.Join(table.ValidateBlockChecksums(), table.Close())
}

func listReplicas(db *pebble.DB) (replicas []Replica, err error) {
	keys := db.NewIter(&pebble.IterOptions{LowerBound: []byte{snapshotKind}, UpperBound: []byte{bootstrapKind + 1}})
	defer func() { err = errors.Join(err, keys.Close()) }()
	snapshots := map[Replica]uint64{}
	// The snapshots sort before the bootstrap records, and a replica's newest snapshot is its last.
	for keys.First(); keys.Valid(); keys.Next() {
		key := keys.Key()
		r := Replica{Shard: binary.BigEndian.Uint64(key[4:]), ID: binary.BigEndian.Uint64(key[12:])}
		if key[0] == snapshotKind {
			snapshots[r] = binary.BigEndian.Uint64(key[20:])
			continue
		}
		var bootstrap raftpb.Bootstrap
		if err := bootstrap.Unmarshal(keys.Value()); err != nil {
			return nil, err
		}
		r.Snapshot = snapshots[r]
		r.Joined = bootstrap.Join
		replicas = append(replicas, r)
	}
	return replicas, nil
}

// panicLogger replaces Pebble's default logger, which ends the process after a fatal error.
type panicLogger struct{}

func (panicLogger) Infof(string, ...any)              {}
func (panicLogger) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

// oneLineError joins the lines of an error, because Pebble gives each missing table a line.
type oneLineError struct{ error }

func (e oneLineError) Error() string { return strings.Join(strings.Fields(e.error.Error()), " ") }
func (e oneLineError) Unwrap() error { return e.error }
