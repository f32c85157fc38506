// Package testhost shares one machine among the test processes that go test runs in parallel. They
// build the broker once, and take turns at running clusters. They coordinate through file locks,
// which the kernel releases when a process dies.
//
// The package imports no product code, so that the tests of any package can use it.
package testhost

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

// ElectionTimeout is the Raft election timeout of test clusters. With a shorter one, a busy machine
// delays heartbeats enough to depose healthy leaders.
const ElectionTimeout = time.Second

// SoloElectionTimeout is for a broker that stays alone. It cannot be deposed, and waits for one
// election whenever it starts.
const SoloElectionTimeout = 300 * time.Millisecond

// The Makefile tunes the garbage collector of test processes, whose runtime has read the variables
// by now. Brokers must not inherit them, because tests check the memory use of the defaults.
func init() {
	if testing.Testing() {
		_ = os.Unsetenv("GOGC") // never fails on Unix
		_ = os.Unsetenv("GOMEMLIMIT")
	}
}

// sharedDir creates and returns a directory that is the same for all test processes of this user.
func sharedDir(t testing.TB, name string) string {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = os.TempDir()
	}
	dir := filepath.Join(cache, "malachi-test", name)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	return dir
}

// lock locks a file until the result is closed. If the file is locked already, lock waits, or
// returns nil if flags has LOCK_NB.
func lock(t testing.TB, path string, flags int) *os.File {
	t.Helper()
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDONLY, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|flags); err != nil {
		_ = f.Close()
		if !errors.Is(err, syscall.EWOULDBLOCK) {
			t.Fatalf("lock %s: %v", path, err)
		}
		return nil
	}
	return f
}
