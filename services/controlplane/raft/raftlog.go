package raft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/lni/dragonboat/v4/logger"

	"github.com/malachilog/malachi/internal/pause"
)

// Dragonboat's logger is global and can be set only once. It forwards to the logger of the most
// recently opened Host.
var (
	raftLogOnce sync.Once
	raftLog     atomic.Pointer[slog.Logger]
)

func routeRaftLog(l *slog.Logger) {
	raftLog.Store(l)
	raftSince.Store(time.Now().UnixNano())
	raftLogOnce.Do(func() {
		logger.SetLoggerFactory(func(pkg string) logger.ILogger { return raftLogger(pkg) })
	})
}

// raftLines allows each format string once per repeatAfter. A peer with a replaced disk can
// otherwise cause hundreds of lines per second.
var raftLines pause.Limiter

const repeatAfter = 30 * time.Second

// startupGrace is how long after startup unreachable peers are expected, since brokers start at
// different times.
const startupGrace = 10 * time.Second

// raftSince is when a control plane was opened last, in Unix nanoseconds.
var raftSince atomic.Int64

// raftLogger is the logger of one dragonboat package. Repeated warnings and errors are demoted to
// Debug, except for disk errors and panics.
type raftLogger string

func (l raftLogger) write(level slog.Level, format string, args []any) {
	now := time.Now()
	switch {
	case slices.ContainsFunc(args, isDiskError): // always needs an operator
	case l == "transport" && now.Sub(time.Unix(0, raftSince.Load())) < startupGrace,
		level == slog.LevelWarn && l.isRoutine(format), !raftLines.AllowFor(format, "", repeatAfter):
		level = slog.LevelDebug
	case l == "transport": // every failed dial to a restarting peer is logged
		level = slog.LevelWarn
	}
	l.log(level, format, args)
}

func (l raftLogger) log(level slog.Level, format string, args []any) {
	out := raftLog.Load()
	if out == nil || !out.Enabled(context.Background(), level) {
		return
	}
	out.Log(context.Background(), level, fmt.Sprintf(format, args...), "raft_package", string(l))
}

// isDiskError reports whether a log argument is a file system error.
func isDiskError(arg any) bool {
	err, ok := arg.(error)
	if !ok || errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrExist) {
		// A snapshot that is sent may be removed meanwhile.
		return false
	}
	var file *fs.PathError
	var names *os.LinkError
	diskErrors := []error{syscall.EIO, syscall.ENOSPC, syscall.EROFS, syscall.EDQUOT}
	return errors.As(err, &file) || errors.As(err, &names) ||
		slices.ContainsFunc(diskErrors, func(errno error) bool { return errors.Is(err, errno) })
}

// isRoutine reports whether a warning is routine: deliberate configuration, election progress, a
// late tick, or an overlapping snapshot request.
func (l raftLogger) isRoutine(format string) bool {
	return l == "config" || l == "raft" || strings.Contains(format, "LocalTick") ||
		strings.Contains(format, "ignored new snapshot req")
}

// SetLevel does nothing, because the slog level applies.
func (l raftLogger) SetLevel(logger.LogLevel) {}

// Debugf drops the line.
func (l raftLogger) Debugf(string, ...any) {}

// Infof drops the line, because dragonboat is verbose at this level.
func (l raftLogger) Infof(string, ...any) {}

// Warningf logs at Warn.
func (l raftLogger) Warningf(format string, args ...any) { l.write(slog.LevelWarn, format, args) }

// Errorf logs at Error.
func (l raftLogger) Errorf(format string, args ...any) { l.write(slog.LevelError, format, args) }

// Panicf logs at Error and panics, as dragonboat expects.
func (l raftLogger) Panicf(format string, args ...any) {
	l.log(slog.LevelError, format, args) // never rate-limited
	panic(fmt.Sprintf(format, args...))
}
