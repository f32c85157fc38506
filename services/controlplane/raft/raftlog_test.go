package raft

import (
	"bytes"
	"fmt"
	"io/fs"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestUnreachablePeersAreNotLoggedDuringStartup(t *testing.T) {
	before := raftLog.Load()
	defer raftLog.Store(before)
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		routeRaftLog(slog.New(slog.NewTextHandler(&out, nil)))
		raftLogger("transport").Warningf("no connection to %s for this test", "b")
		if out.Len() > 0 {
			t.Errorf("reported immediately: %s", out.String())
		}
		<-time.After(startupGrace)
		raftLogger("transport").Warningf("no connection to %s for this test", "b")
		if !strings.Contains(out.String(), "no connection to b") {
			t.Error("never reported")
		}
	})
}

func TestRepeatedLogLinesAreRateLimited(t *testing.T) {
	before := raftLog.Load()
	defer raftLog.Store(before)
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		routeRaftLog(slog.New(slog.NewTextHandler(&out, nil)))
		reported := func(text string) int {
			defer out.Reset()
			return strings.Count(out.String(), text)
		}
		say := map[string]func(raftLogger, string, ...any){"warning": raftLogger.Warningf, "error": raftLogger.Errorf}
		<-time.After(startupGrace)
		for _, pkg := range []raftLogger{"dragonboat", "rsm", "logdb", "transport"} {
			for level, f := range say {
				form := string(pkg) + " " + level + ": ignored a message to %d"
				for i := range 100 {
					f(pkg, form, i)
					<-time.After(repeatAfter / 100)
				}
				if n := reported("ignored a message to 0"); n != 1 {
					t.Errorf("%s, %s: the first is reported %d times", pkg, level, n)
				}
				f(pkg, form, 100)
				f(pkg, form, 101)
				if n := reported("ignored a message"); n != 1 {
					t.Errorf("%s, %s: %d lines after %v", pkg, level, n, repeatAfter)
				}
			}
			for _, err := range []error{
				&fs.PathError{Op: "write", Path: "f", Err: syscall.EBADF}, fmt.Errorf("sync: %w", syscall.EIO),
			} {
				pkg.Errorf("not saved: %v", err)
				pkg.Errorf("not saved: %v", err)
				if n := reported("level=ERROR"); n != 2 {
					t.Errorf("%s: %v is reported %d times of 2", pkg, err, n)
				}
			}
			gone := &fs.PathError{Op: "open", Path: "snapshot", Err: syscall.ENOENT}
			pkg.Errorf(string(pkg)+" not sent: %v", gone)
			pkg.Errorf(string(pkg)+" not sent: %v", gone)
			if n := reported("not sent"); n != 1 {
				t.Errorf("%s: a file that is gone is reported %d times", pkg, n)
			}
			for range 2 {
				func() {
					defer func() { _ = recover() }()
					pkg.Panicf("the log has a hole at %d", 7)
				}()
			}
			if n := reported("a hole at 7"); n != 2 {
				t.Errorf("%s: %d panics of 2 are reported", pkg, n)
			}
		}
	})
}
