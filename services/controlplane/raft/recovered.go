package raft

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// Recovery says where a cluster recovery cut the log of a group. The recovering broker stores it,
// and so does every broker that joins the group later. They tell the survivors that rejoin.
type Recovery struct {
	Shard uint64
	// Term and Entry identify the last entry that was kept.
	Term, Entry uint64
	// Replica is the ID of the replica that the recovery created.
	Replica uint64
}

const recoveryLine = "group %d term %d entry %d replica %d\n"

// ReadRecoveries returns the recoveries that this broker knows of.
func (h *Host) ReadRecoveries() ([]Recovery, error) { return readRecoveries(h.disks, h.cfg.Dir) }

func readRecoveries(disks machine.Disks, dir string) (all []Recovery, err error) {
	text, err := disks.ReadFile(filepath.Join(dir, recoveriesFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read the recoveries: %w", err)
	}
	for line := range strings.Lines(string(text)) {
		var r Recovery
		if _, err := fmt.Sscanf(line, recoveryLine, &r.Shard, &r.Term, &r.Entry, &r.Replica); err != nil {
			return nil, fmt.Errorf("%s holds %.60q: %w", recoveriesFile, line, storage.ErrCorrupt)
		}
		all = append(all, r)
	}
	return all, nil
}

// AddRecoveries durably stores the recoveries that are new. The host may be closed. Calls must not
// overlap.
func (h *Host) AddRecoveries(added []Recovery) error {
	all, err := h.ReadRecoveries()
	if err != nil {
		return err
	}
	known := len(all)
	for _, r := range added {
		if !slices.Contains(all, r) {
			all = append(all, r)
		}
	}
	if len(all) == known {
		return nil
	}
	var text []byte
	for _, r := range all {
		text = fmt.Appendf(text, recoveryLine, r.Shard, r.Term, r.Entry, r.Replica)
	}
	return replaceFile(h.disks, filepath.Join(h.cfg.Dir, recoveriesFile), text)
}

// Omits reports whether a log has committed entries that the recovery did not keep. A log that
// knows the recovered replica continues the recovered history, so it has none.
func (r Recovery) Omits(log Committed) bool {
	return !log.InSnapshot[r.Replica] && cmp.Or(cmp.Compare(log.Term, r.Term), cmp.Compare(log.Entry, r.Entry)) > 0
}

// MayBeRecovered reports whether a group can have been recovered, if the local replica has caught
// up. A recovered group starts from a snapshot that lists removed replicas, as do all later ones.
func (h *Host) MayBeRecovered(shard uint64) bool {
	log, err := h.nh.GetLogReader(shard)
	if err != nil {
		return true
	}
	_, inSnapshot := log.NodeState()
	return len(inSnapshot.Removed) > 0
}

// Undo is what reverses a recovery. It is stored in the recovered directory until a broker opens
// it.
type Undo struct {
	// Backup is the path of the original directory.
	Backup string
	// GivenUp is the value that the data directory's marker had before.
	GivenUp string
}

// SaveUndo durably stores u in a recovered directory.
func SaveUndo(disks machine.Disks, dir string, u Undo) error {
	return replaceFile(disks, filepath.Join(dir, undoFile), []byte(filepath.Base(u.Backup)+"\n"+u.GivenUp))
}

// ForgetUndo makes a recovery final. Call it before the directory's replicas start.
func ForgetUndo(disks machine.Disks, dir string) error {
	err := disks.Remove(filepath.Join(dir, undoFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return errors.Join(err, syncDir(disks, dir))
}

// UndoRecovery calls prepare, and then atomically replaces a recovered directory with its backup.
// After a crash it can be repeated. It returns storage.ErrConflict if there is nothing to undo.
func UndoRecovery(disks machine.Disks, dir string, prepare func(Undo) error) (err error) {
	lock, err := LockDir(disks, dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	text, err := disks.ReadFile(filepath.Join(dir, undoFile))
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("there is no recovery to undo: this broker was not recovered by this version, "+
			"or was started afterwards: %w", storage.ErrConflict)
	} else if err != nil {
		return err
	}
	name, givenUp, _ := strings.Cut(string(text), "\n")
	u := Undo{filepath.Join(filepath.Dir(filepath.Clean(dir)), filepath.Base(name)), givenUp}
	if _, err := disks.Stat(filepath.Join(u.Backup, lockFile)); err != nil {
		return fmt.Errorf("the backup of the Raft directory is not at %s: put it back there: %w",
			u.Backup, storage.ErrConflict)
	}
	if err := prepare(u); err != nil {
		return err
	}
	if err := disks.Exchange(u.Backup, dir); err != nil {
		return fmt.Errorf("replace %s with its backup: %w", dir, err)
	}
	if err := syncDir(disks, filepath.Dir(u.Backup)); err != nil {
		return err
	}
	return disks.RemoveAll(u.Backup) // the recovered state, which no broker has used
}
