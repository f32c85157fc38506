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

// devLock is held by a running `malachi dev --nodes`. Nodes that were started again by hand wait for it: when it is free, that command has ended, in
// whatever way, and they drain too. While they run they hold it together.
type devLock struct{ file *os.File }

func devLockPath(folder string) string { return filepath.Join(files.Absolute(folder), "DEV") }

// errHeld: another process holds the lock.
var errHeld = errors.New("held by another process")

func openDevLock(path string) (*devLock, error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o640)
	if err != nil {
		return nil, err
	}
	return &devLock{f}, nil
}

// flock locks the file with syscall.LOCK_EX or LOCK_SH; with LOCK_NB too it is errHeld instead of a wait.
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

// lockDev makes this process the one that runs the nodes of a folder.
func lockDev(folder string) (*devLock, error) {
	l, err := openDevLock(devLockPath(folder))
	if err != nil {
		return nil, fmt.Errorf("lock the nodes' folder: %w", err)
	}
	if err := l.flock(syscall.LOCK_EX | syscall.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("%w: nodes run on %s, of another malachi dev or started by hand", storage.ErrDataDirRefused, files.Absolute(folder)), l.file.Close())
	}
	return l, nil
}

// nodeExitTimeout is how long dev waits for the nodes that were started by hand: longer than a drain takes.
const nodeExitTimeout = 15 * time.Second

// unlock tells the nodes that were started by hand to end.
func (l *devLock) unlock() error { return l.flock(syscall.LOCK_UN) }

// awaitOthers returns when no node that was started by hand runs any more.
func (l *devLock) awaitOthers(std terminal.Streams) {
	ended := make(chan error, 1)
	go func() { ended <- l.flock(syscall.LOCK_EX) }() // it ends with the process
	select {
	case err := <-ended:
		if err != nil {
			terminal.Say(std.Err, "malachi dev: whether nodes that were started by hand have ended is not known: %v", err)
		}
	case <-time.After(nodeExitTimeout):
		terminal.Say(std.Err, "malachi dev: a node that was started by hand still runs")
	}
}

// cancelOnUnlock returns a context that also ends when whoever holds the lock does.
func cancelOnUnlock(ctx context.Context, path string, std terminal.Streams) (context.Context, error) {
	l, err := openDevLock(path)
	if err != nil {
		return nil, fmt.Errorf("--end-with: %w", err)
	}
	if l.flock(syscall.LOCK_SH|syscall.LOCK_NB) == nil {
		terminal.Say(std.Err, "malachi dev does not run any more: this node runs until Ctrl-C")
		return ctx, nil
	}
	ctx, cancel := context.WithCancel(ctx)
	go func() { // it ends with the process: nothing else ends a wait for a lock
		if err := l.flock(syscall.LOCK_SH); err == nil {
			terminal.Say(std.Err, "malachi dev has ended, and this node with it")
		}
		cancel()
	}()
	return ctx, nil
}
