package offline

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage/rangelog/layout"
)

// NewSegmentVerify returns the segment verify command.
func NewSegmentVerify(std terminal.Streams, deps broker.Deps) *cobra.Command {
	disks := deps.WithDefaults().Disks
	var data, raftDir string
	cmd := &cobra.Command{
		Use:   "verify",
		Short: "Verify the checksums in a data directory",
		Long: `Verify the files of a stopped broker: every batch in its segment files, the part
of the journal that recovery would replay, and its Raft log and snapshots.
Nothing is written. An unfinished write that a power loss has left is no damage.

Exit code 8 means that files are damaged, 7 that the Raft files were not found,
and 3 that there is nothing to verify.`,
		Example: "  malachi segment verify --data malachi-data",
		Args:    flags.NoArgs,
	}
	dataFlag(cmd, &data)
	cmd.Flags().Var(flags.Path(&raftDir, ""), "raft-dir",
		"the broker's Raft directory `DIR` (default: the directory that the broker used last)")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(*cobra.Command, []string) (err error) {
		f, err := openDataDirOn(disks, data)
		if err != nil {
			return err
		}
		defer func() { err = f.release(err) }()
		report, recordsErr := verifyRecords(std, f)
		raftErr := verifyRaft(disks, f, raftDir)
		switch {
		case errors.Is(raftErr, exit.ErrPartly) && recordsErr != nil: // damage decides the exit code
			return recordsErr
		case errors.Is(raftErr, exit.ErrPartly):
			return errors.Join(showReport(std, out.Value, report), raftErr)
		case recordsErr != nil || raftErr != nil:
			return errors.Join(recordsErr, raftErr)
		}
		return showReport(std, out.Value, report)
	}
	return cmd
}

// verifyRecords checks the journal and the segment files.
func verifyRecords(std terminal.Streams, f *lockedDataDir) (layout.Report, error) {
	each, done := showFileProgress(std)
	r, err := layout.Verify(f, each)
	done()
	printList(std.Err, r.Unfinished, "file", "without records, as a crash leaves them when a segment opens",
		func(name string) string { return filepath.Join(f.path, name) })
	switch {
	case len(r.Damage) > 1:
		return r, reportDamage(std, f.path, r.Damage)
	case err != nil:
		return r, verifyError(f.path, err)
	case r.Nothing && f.marker.JournalFloor == 0:
		return r, emptyError(f.path)
	}
	return r, f.marker.CheckJournal(r.LastGroup)
}

// verifyRaft checks the Raft directory. If dir is empty, it looks where the broker last had it.
func verifyRaft(disks machine.Disks, f *lockedDataDir, dir string) error {
	isCertain := dir != ""
	if !isCertain {
		dir, isCertain = broker.FindRaftDir(f.path, f.marker)
	}
	err := broker.VerifyRaftDir(disks, f, dir)
	if _, isDamage := errors.AsType[*raft.DamageError](err); err != nil && !isDamage && !isCertain {
		// The data disk may be mounted elsewhere, without the Raft disk.
		return fmt.Errorf("the Raft files were not verified, because they cannot be read at %s: "+
			"pass the broker's raft_dir in --raft-dir: %w", dir, exit.ErrPartly)
	}
	if raft.IsLost(err) {
		return fmt.Errorf("%w: %w", exit.ErrCheck, err)
	}
	return err
}
