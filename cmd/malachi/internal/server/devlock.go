package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage"
)

// devLock ties manually restarted nodes to `malachi dev --nodes`, which holds it exclusively. The
// nodes wait for a shared lock, shut down when they get it, and hold it until they exit.
type devLock struct{ file *os.File }

func devLockPath(dataDir string) string { return filepath.Join(files.Absolute(dataDir), "DEV") }

var errHeld = errors.New("held by another process")

func openDevLock(path string) (*devLock, error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o640)
	if err != nil {
		return nil, err
	}
	return &devLock{f}, nil
}

// flock calls flock(2), retrying on EINTR. With LOCK_NB it returns errHeld instead of blocking.
func (l *devLock) flock(how int) error {
	for {
		err := syscall.Flock(int(l.file.Fd()), how)
		switch {
		case errors.Is(err, syscall.EINTR):
		case errors.Is(err, syscall.EWOULDBLOCK):
			return errHeld
		default:
			return err
		}
	}
}

// lockDev takes the exclusive lock on the directory of a development cluster.
func lockDev(dataDir string) (*devLock, error) {
	l, err := openDevLock(devLockPath(dataDir))
	if err != nil {
		return nil, fmt.Errorf("lock the nodes' directory: %w", err)
	}
	if err := l.flock(syscall.LOCK_EX | syscall.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("%w: nodes are already running in %s",
			storage.ErrDataDirRefused, files.Absolute(dataDir)), l.file.Close())
	}
	return l, nil
}

// nodeExitTimeout is how long dev waits for manually started nodes. It exceeds drain_grace.
const nodeExitTimeout = 15 * time.Second

// unlock releases the lock, which makes manually started nodes shut down.
func (l *devLock) unlock() error { return l.flock(syscall.LOCK_UN) }

// awaitOthers waits until all manually started nodes have exited.
func (l *devLock) awaitOthers(std terminal.Streams) {
	ended := make(chan error, 1)
	go func() { ended <- l.flock(syscall.LOCK_EX) }() // may block until the process exits
	select {
	case err := <-ended:
		if err != nil {
			terminal.Say(std.Err, "malachi dev: cannot check whether manually started nodes have exited: %v", err)
		}
	case <-time.After(nodeExitTimeout):
		terminal.Say(std.Err, "malachi dev: a manually started node is still running")
	}
}

// cancelOnUnlock returns a context that is cancelled when the holder of the lock releases it or
// exits.
func cancelOnUnlock(ctx context.Context, path string, std terminal.Streams) (context.Context, error) {
	l, err := openDevLock(path)
	if err != nil {
		return nil, fmt.Errorf("--end-with: %w", err)
	}
	if l.flock(syscall.LOCK_SH|syscall.LOCK_NB) == nil {
		terminal.Say(std.Err, "malachi dev is no longer running: this node runs until Ctrl-C")
		return ctx, nil
	}
	ctx, cancel := context.WithCancel(ctx)
	go func() { // may block until the process exits: flock cannot be cancelled
		if err := l.flock(syscall.LOCK_SH); err == nil {
			terminal.Say(std.Err, "malachi dev has exited: stopping this node")
		}
		cancel()
	}()
	return ctx, nil
}
