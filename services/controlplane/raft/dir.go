package raft

import (
	"bytes"
	"crypto/md5"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// Files in the Raft directory. All others belong to dragonboat.
const (
	// IdentityFile has the line "cluster X broker Y". It is written first, and never changed.
	IdentityFile = "IDENTITY"
	// LevelFile has the line "level N", with the feature level that opening the directory requires.
	LevelFile = "LEVEL"
	// JoinedFile exists if the replicas joined existing groups. Its line is "generation N joining"
	// at first, and then "generation N".
	JoinedFile = "JOINED"
	// numbersFile has a line "group G number N" for each replica that is newer than the generation,
	// or whose group was added by a split.
	numbersFile = "REPLICAS"

	recoveriesFile = "RECOVERIES"    // see Recovery
	undoFile       = "UNDO"          // see Undo
	lockFile       = "LOCK.malachi"  // held while the directory is open
	statusFile     = "dragonboat.ds" // dragonboat's record of its settings
	hostIDFile     = "NODEHOST.ID"   // dragonboat's copy of the broker ID
)

// sumBytes is the length of the checksum at the start of statusFile and hostIDFile.
const sumBytes = 8

// InspectDir reports whether the directory is unused, without writing to it. It returns
// storage.ErrNewerFormat for an unsupported feature level, storage.ErrDataDirRefused if another
// broker or cluster owns it, and a *DamageError if the files that say so are corrupt.
func InspectDir(disks machine.Disks, dir string, id Identity, understood storage.Level) (fresh bool, err error) {
	level, err := readLevel(disks, dir)
	if errors.Is(err, storage.ErrCorrupt) {
		return false, &DamageError{dir, err}
	}
	if err != nil {
		return false, err
	}
	// A newer version records its level in the data directory first, where it has a checksum.
	if level > understood && id.Level != 0 && id.Level <= understood && isOwnDir(disks, dir, id) {
		return false, &DamageError{dir, fmt.Errorf("%s has feature level %d, but the data directory has %d",
			LevelFile, level, id.Level)}
	}
	if level > understood {
		return false, fmt.Errorf("%s was written at feature level %d, but this version supports %d: %w",
			dir, level, understood,
			storage.ErrNewerFormat)
	}
	b, err := disks.ReadFile(filepath.Join(dir, IdentityFile))
	if string(b) != id.line() && !errors.Is(err, fs.ErrPermission) && isOwnDir(disks, dir, id) {
		return false, &DamageError{dir, fmt.Errorf("%s is missing or corrupt", IdentityFile)}
	}
	if errors.Is(err, fs.ErrNotExist) {
		return true, nil
	}
	if err != nil {
		return false, fmt.Errorf("inspect the Raft directory: %w", err)
	}
	if got := string(b); got != id.line() {
		return false, fmt.Errorf("%s belongs to %.80q, this is %q: %w",
			dir, strings.TrimSpace(got), strings.TrimSpace(id.line()),
			storage.ErrDataDirRefused)
	}
	return false, nil
}

func (id Identity) line() string {
	return fmt.Sprintf("cluster %s broker %s\n", id.Cluster, id.Broker)
}

// LockDir creates the directory if needed and locks it. Dragonboat's own lock is taken too late and
// does not exclude the same process. It returns storage.ErrDataDirRefused if the directory is in
// use.
func LockDir(disks machine.Disks, dir string) (io.Closer, error) {
	if err := disks.MkdirAll(dir, 0o750); err != nil {
		return nil, fmt.Errorf("create the Raft directory: %w", err)
	}
	lock, err := disks.Lock(filepath.Join(dir, lockFile))
	if errors.Is(err, vfs.ErrLocked) {
		return nil, fmt.Errorf("%s is in use by another process: %w", dir, storage.ErrDataDirRefused)
	}
	if err != nil {
		return nil, fmt.Errorf("lock the Raft directory: %w", err)
	}
	return lock, nil
}

// claimDir durably records the directory's owner and syncs its parent.
func claimDir(disks machine.Disks, dir string, id Identity) error {
	if err := syncDir(disks, filepath.Dir(filepath.Clean(dir))); err != nil {
		return fmt.Errorf("claim the Raft directory: %w", err)
	}
	return replaceFile(disks, filepath.Join(dir, IdentityFile), []byte(id.line()))
}

// readLevel returns the recorded feature level, or 0.
func readLevel(disks machine.Disks, dir string) (storage.Level, error) {
	b, err := disks.ReadFile(filepath.Join(dir, LevelFile))
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("read the level of the Raft directory: %w", err)
	}
	text, ok := strings.CutPrefix(strings.TrimSuffix(string(b), "\n"), "level ")
	n, err := strconv.ParseUint(text, 10, 32)
	if !ok || err != nil {
		return 0, fmt.Errorf("%s holds %.40q, want \"level N\": %w",
			filepath.Join(dir, LevelFile), b, storage.ErrCorrupt)
	}
	return storage.Level(n), nil
}

// WriteLevel durably records a feature level. It never lowers it.
func WriteLevel(disks machine.Disks, dir string, level storage.Level) error {
	have, err := readLevel(disks, dir)
	if err != nil || have >= level {
		return err
	}
	return replaceFile(disks, filepath.Join(dir, LevelFile), fmt.Appendf(nil, "level %d\n", level))
}

// openGeneration returns the replica generation, first raising it if id has a higher one. joined
// means that the replicas joined existing groups. joining means that this is incomplete, so missing
// replicas may be created.
func openGeneration(disks machine.Disks, dir string, id Identity) (generation uint32, joined, joining bool, err error) {
	path := filepath.Join(dir, JoinedFile)
	b, err := disks.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, false, false, fmt.Errorf("read the generation of the Raft directory: %w", err)
	}
	if err == nil {
		text, joining := strings.CutSuffix(strings.TrimSuffix(string(b), "\n"), " joining")
		digits, ok := strings.CutPrefix(text, "generation ")
		n, err := strconv.ParseUint(digits, 10, 32)
		if !ok || err != nil || n > root.MaxSkippedGeneration {
			return 0, false, false, fmt.Errorf("%s holds %.40q, want \"generation N\": %w", path, b, storage.ErrCorrupt)
		}
		if uint32(n) >= id.Generation {
			return uint32(n), true, joining, nil
		}
	} else if id.Generation == 0 && !id.Joining {
		return 0, false, false, nil
	}
	if id.Generation > root.MaxSkippedGeneration {
		return 0, false, false, fmt.Errorf("generation %d: %w", id.Generation, storage.ErrInvalid)
	}
	// Persist this first, so that a restart knows that missing replicas never existed.
	if err := replaceFile(disks, path, fmt.Appendf(nil, "generation %d joining\n", id.Generation)); err != nil {
		return 0, false, false, err
	}
	return id.Generation, true, true, nil
}

// completeGeneration records that all replicas exist. It must precede their first vote: recreating
// a replica after that could lose the vote.
func completeGeneration(disks machine.Disks, dir string, generation uint32) error {
	return replaceFile(disks, filepath.Join(dir, JoinedFile), fmt.Appendf(nil, "generation %d\n", generation))
}

// replaceFile writes a file atomically and durably.
func replaceFile(disks machine.Disks, path string, data []byte) error {
	dir, err := disks.OpenRoot(filepath.Dir(path))
	if err == nil {
		err = errors.Join(vfs.ReplaceWith(dir, filepath.Base(path), data), dir.Close())
	}
	if err != nil {
		return fmt.Errorf("replace %s: %w", path, err)
	}
	return nil
}

// syncDir fsyncs a directory.
func syncDir(disks machine.Disks, dir string) error {
	d, err := disks.OpenFile(dir, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	err = d.Sync()
	if cerr := d.Close(); err == nil {
		err = cerr
	}
	return err
}

// adoptHostname migrates a directory that was written under another hostname, as is common in
// containers. It renames dragonboat's per-host subdirectory and removes the hostname from its
// status file. Both steps resume after a crash. The subdirectory is recognized by its deployment
// ID; unrelated ones are left alone, and are an error if they have the required name. The caller
// must hold the directory lock.
func adoptHostname(disks machine.Disks, dir, hostname string, id Identity) error {
	old, err := listHostDirs(disks, dir, id)
	if err != nil {
		return err
	}
	inside, err := disks.ReadDir(filepath.Join(dir, hostname))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("adopt the Raft directory: %w", err)
	}
	switch {
	case len(inside) > 0 && !slices.Contains(old, hostname):
		return fmt.Errorf("%s contains an unrelated directory %q whose name the broker needs: move it, "+
			"or change raft_dir: %w", dir, hostname,
			storage.ErrDataDirRefused)
	case len(old) == 1 && old[0] != hostname:
		if err := disks.Rename(filepath.Join(dir, old[0]), filepath.Join(dir, hostname)); err != nil {
			return fmt.Errorf("adopt the Raft directory: %w", err)
		}
		if err := syncDir(disks, dir); err != nil {
			return fmt.Errorf("adopt the Raft directory: %w", err)
		}
	}
	return dropHostname(disks, filepath.Join(dir, statusFile))
}

// listHostDirs returns the name of dragonboat's per-host subdirectory, if there is one. It returns
// storage.ErrDataDirRefused if there are several.
func listHostDirs(disks machine.Disks, dir string, id Identity) (names []string, _ error) {
	entries, err := disks.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("list the Raft directory: %w", err)
	}
	var denied error
	for _, e := range entries {
		if !e.IsDir() {
			continue
		}
		inside, err := disks.ReadDir(filepath.Join(dir, e.Name()))
		if errors.Is(err, fs.ErrPermission) {
			if e.Name() != "lost+found" { // it is owned by root
				denied = err
			}
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("list the Raft directory: %w", err)
		}
		if slices.ContainsFunc(
			inside,
			func(i fs.DirEntry) bool { return i.IsDir() && i.Name() == id.deploymentDir() },
		) {
			names = append(names, e.Name())
		}
	}
	if len(names) > 1 {
		return nil, fmt.Errorf("%s contains multiple host directories %v: %w", dir, names, storage.ErrDataDirRefused)
	}
	// The library creates its status file after its subdirectory, which may be the unreadable one.
	if _, err := disks.Stat(filepath.Join(dir, statusFile)); err == nil && len(names) == 0 && denied != nil {
		return nil, fmt.Errorf("list the Raft directory: %w", denied)
	}
	return names, nil
}

// isOwnDir reports whether the library's files show that a directory belongs to id.
func isOwnDir(disks machine.Disks, dir string, id Identity) bool {
	content, err := disks.ReadFile(filepath.Join(dir, hostIDFile))
	if err != nil || !bytes.HasSuffix(content, binary.BigEndian.AppendUint64(nil, uint64(id.Broker))) {
		return false
	}
	hosts, err := listHostDirs(disks, dir, id)
	return err == nil && len(hosts) > 0
}

// removeCorruptHostID deletes dragonboat's host ID file if it is invalid, as after a crash during
// its creation. Dragonboat would panic, but recreates a missing file. IdentityFile has already
// established who owns the directory.
func removeCorruptHostID(disks machine.Disks, dir string) error {
	path := filepath.Join(dir, hostIDFile)
	content, err := disks.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil || hasValidSum(content) {
		return err
	}
	return disks.Remove(path)
}

// deployment returns the cluster's dragonboat deployment ID.
func (id Identity) deployment() uint64 { return max(1, binary.LittleEndian.Uint64(id.Cluster[:8])) }

// deploymentDir returns the name of dragonboat's directory for the cluster.
func (id Identity) deploymentDir() string { return fmt.Sprintf("%020d", id.deployment()) }

// dropHostname removes the hostname from the status file, which holds eight bytes of an MD5 sum and
// a protobuf message.
func dropHostname(disks machine.Disks, path string) error {
	b, err := disks.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("adopt the Raft directory: %w", err)
	}
	var status raftpb.RaftDataStatus
	if !hasValidSum(b) || status.Unmarshal(b[sumBytes:]) != nil {
		// A crash during the first start can truncate the file. Dragonboat recreates it if it is
		// missing.
		if err := disks.Remove(path); err != nil {
			return fmt.Errorf("adopt the Raft directory: %w", err)
		}
		return syncDir(disks, filepath.Dir(path))
	}
	if status.Hostname == "" {
		return nil
	}
	status.Hostname = ""
	msg, err := status.Marshal()
	if err != nil {
		return fmt.Errorf("adopt the Raft directory: %w", err)
	}
	return replaceFile(disks, path, append(statusSum(msg), msg...))
}

// hasValidSum checks the content of statusFile or hostIDFile.
func hasValidSum(b []byte) bool {
	return len(b) > sumBytes && bytes.Equal(b[:sumBytes], statusSum(b[sumBytes:]))
}

func statusSum(b []byte) []byte {
	s := md5.Sum(b)
	return s[8:]
}
