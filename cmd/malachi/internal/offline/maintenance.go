package offline

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// leftoverName matches the directories that the recovery procedures leave for an operator to
// delete.
var leftoverName = regexp.MustCompile(`^salvage$|\.lost$|\.before-(recover|rejoin)-\w+$`)

// NewMaintenance returns the maintenance command.
func NewMaintenance(std terminal.Streams) *cobra.Command {
	wait := &cobra.Command{
		Use: "wait", Short: "Keep a container running without a broker", Args: flags.NoArgs,
		Example: "  malachi maintenance wait",
		RunE: func(cmd *cobra.Command, _ []string) error {
			terminal.Say(std.Err, "maintenance mode: no broker runs in this container")
			<-cmd.Context().Done()
			return nil
		},
	}
	list := &cobra.Command{
		Use: "list DIR", Short: "List a directory", Args: flags.OneArg("directory"),
		Example: "  malachi maintenance list /data/broker",
		RunE:    func(_ *cobra.Command, args []string) error { return listDir(std.Out, args[0]) },
	}
	archive := &cobra.Command{
		Use: "archive DIR", Short: "Write a directory to stdout as a tar archive", Args: flags.OneArg("directory"),
		Long: `Write the content of a directory to stdout as a tar archive. The archive is
consistent only if no broker writes to that directory.`,
		Example: "  malachi maintenance archive /data/broker/salvage > salvage.tar",
		RunE:    func(_ *cobra.Command, args []string) error { return archiveDir(std.Out, args[0]) },
	}
	move := &cobra.Command{
		Use: "move DIR NEW", Short: "Rename a directory of a stopped broker", Args: flags.ArgsBetween(2, 2),
		Long: `Rename a directory within its volume. The command refuses if a broker is using
the directory, or if the new name exists.`,
		Example: "  malachi maintenance move /data/broker /data/broker.lost",
		RunE:    func(_ *cobra.Command, args []string) error { return moveDir(args[0], args[1]) },
	}
	return flags.Group("maintenance", "Maintain a broker in a container without a shell",
		wait, list, archive, move, newDeleteLeftover(std), newStop())
}

// newStop exists because a kubelet does not shorten the grace period of a terminating pod.
func newStop() *cobra.Command {
	cmd := &cobra.Command{
		Use: "stop", Short: "Send SIGTERM to the broker of this container", Args: flags.NoArgs,
		Long: `Send SIGTERM to the broker of this container. A broker that is already waiting
to stop then shuts down, even if that blocks writes. The command needs Linux.`,
		Example: "  malachi maintenance stop",
	}
	var pid int
	cmd.Flags().Var(flags.Count(&pid, 1), "pid", "the broker's process `ID`")
	cmd.RunE = func(*cobra.Command, []string) error {
		line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		if err != nil {
			return fmt.Errorf("find process %d: %w", pid, err)
		}
		args := strings.Split(string(line), "\x00")
		if len(args) < 2 || !strings.HasPrefix(filepath.Base(args[0]), "malachi") || args[1] != "server" {
			return exit.Usage("process %d is not a broker: run this in the broker's container, or pass --pid", pid)
		}
		return syscall.Kill(pid, syscall.SIGTERM)
	}
	return cmd
}

func newDeleteLeftover(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "delete DIR", Short: "Delete a directory that a recovery left", Args: flags.OneArg("directory"),
		Long: `Permanently delete a directory named salvage, *.lost, *.before-recover-TIME or
*.before-rejoin-TIME. It may hold the only copy of some records, so first check
that the cluster has them. The command deletes no other directory.`,
		Example: "  malachi maintenance delete /data/broker/salvage --yes",
	}
	yes := cmd.Flags().Bool("yes", false, "skip the confirmation")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		dir, err := resolveDir(args[0])
		if err != nil {
			return err
		}
		if !leftoverName.MatchString(filepath.Base(dir)) {
			return exit.Usage("%s may be in use: name a directory that a recovery left, as --help lists them", dir)
		}
		if err := flags.MustConfirm(std, *yes); err != nil {
			return err
		}
		// The enclosing data directory stays unlocked: its broker does not need these directories.
		var locks dirLocks
		defer locks.release()
		if err := locks.lockTree(dir); err != nil {
			return err
		}
		if err := flags.Confirm(cmd.Context(), std, *yes, "Permanently delete "+dir+"?"); err != nil {
			return err
		}
		if err := os.RemoveAll(dir); err != nil {
			return err
		}
		return syncParent(dir)
	}
	return cmd
}

// resolveDir returns the absolute path of an existing directory, without symbolic links.
func resolveDir(dir string) (string, error) {
	info, err := os.Stat(dir)
	if err != nil {
		return "", err
	}
	if !info.IsDir() {
		return "", fmt.Errorf("%s is not a directory: %w", dir, exit.ErrNothingHere)
	}
	if !filepath.IsAbs(dir) {
		current, err := os.Getwd()
		if err != nil {
			return "", err
		}
		// Abs and Join would cancel ".." against a link before it, and so name another directory.
		dir = current + string(filepath.Separator) + dir
	}
	return filepath.EvalSymlinks(dir)
}

func listDir(out io.Writer, dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	return terminal.ShowTable(out, func(row func(...any)) {
		row("NAME", "SIZE", "MODIFIED")
		for _, e := range entries {
			name, size, modified := e.Name(), "-", "-"
			if info, err := e.Info(); err == nil { // a running broker may have just deleted it
				size = terminal.Size(uint64(info.Size()))
				modified = info.ModTime().UTC().Format(time.RFC3339)
			}
			if e.IsDir() {
				name += "/"
				size = "-"
			}
			row(name, size, modified)
		}
	})
}

func archiveDir(out io.Writer, dir string) error {
	if terminal.Is(out) {
		return exit.Usage("cannot write an archive to a terminal: redirect stdout, and omit -t from kubectl exec")
	}
	dir, err := resolveDir(dir)
	if err != nil {
		return err
	}
	archive := tar.NewWriter(out)
	if err := archive.AddFS(os.DirFS(dir)); err != nil {
		return fmt.Errorf("archive %s: %w", dir, err)
	}
	return archive.Close()
}

func moveDir(from, to string) error {
	from, err := resolveDir(from)
	if err != nil {
		return err
	}
	if _, err := os.Lstat(to); err == nil {
		return fmt.Errorf("%s exists: choose another name: %w", to, storage.ErrConflict)
	}
	var locks dirLocks
	defer locks.release()
	if err := locks.lockTree(from); err != nil {
		return err
	}
	// The directory may also be a part of a running broker's.
	for dir := from; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if err := locks.lockDir(filepath.Dir(dir)); err != nil {
			return err
		}
	}
	if err := os.Rename(from, to); err != nil {
		return err
	}
	if to, err = resolveDir(to); err != nil {
		return err
	}
	return errors.Join(syncParent(from), syncParent(to))
}

func syncParent(path string) error {
	parent, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(parent.Sync(), parent.Close())
}

// dirLocks holds the locks of data and Raft directories. Unlike openDataDir, it accepts damaged
// directories.
type dirLocks []io.Closer

// lockDir takes the locks that exist in dir. It returns storage.ErrDataDirRefused if one is held.
func (l *dirLocks) lockDir(dir string) error {
	for _, name := range []string{"LOCK", "LOCK.malachi"} {
		path := filepath.Join(dir, name)
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		lock, err := machine.OSDisks{}.Lock(path)
		if errors.Is(err, vfs.ErrLocked) {
			return fmt.Errorf("%s: %w: a broker is using it; stop it first", dir, storage.ErrDataDirRefused)
		}
		if err != nil {
			return err
		}
		*l = append(*l, lock)
	}
	return nil
}

// lockTree locks root and all directories below it.
func (l *dirLocks) lockTree(root string) error {
	return filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.IsDir() {
			return err
		}
		return l.lockDir(path)
	})
}

func (l *dirLocks) release() {
	for _, lock := range *l {
		_ = lock.Close() // nothing was written
	}
}
