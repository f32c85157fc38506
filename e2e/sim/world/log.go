package world

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/e2e/sim/memnet"
)

// RaftLibrary is the source of the Raft library's lines. It has one log for all brokers, including
// crashed ones that are still shutting down.
const RaftLibrary = "raft"

// LogEntry is one line of a log.
type LogEntry struct {
	Time time.Time
	// Source is the name of a broker, "client" or RaftLibrary.
	Source  string
	Level   slog.Level
	Message string
	// Details holds the attributes, as " key=value" each.
	Details string
}

// String returns the entry on one line.
func (e LogEntry) String() string {
	return fmt.Sprintf("%s %s %s %s%s", e.Time.UTC().Format(time.StampMilli), e.Source, e.Level, e.Message, e.Details)
}

// Logs returns the entries of all brokers from a level up, oldest first. Debug lines are not kept.
func (w *World) Logs(least slog.Level) []LogEntry {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(w.log), func(e LogEntry) bool { return e.Level < least })
}

func (w *World) newLogger(name string, p *memnet.Process) *slog.Logger {
	return slog.New(logHandler{world: w, source: name, process: p})
}

type logHandler struct {
	world   *World
	source  string
	process *memnet.Process
	details string
}

func (logHandler) Enabled(_ context.Context, level slog.Level) bool { return level >= slog.LevelInfo }

func (h logHandler) WithGroup(string) slog.Handler { return h }

func (h logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	for _, a := range attrs {
		h.details += " " + a.String()
	}
	return h
}

func (h logHandler) Handle(_ context.Context, r slog.Record) error {
	e := LogEntry{r.Time, h.source, r.Level, r.Message, h.details}
	for a := range r.Attrs {
		e.Details += " " + a.String()
	}
	if strings.Contains(e.Details, " raft_package=") {
		e.Source = RaftLibrary
		// On a custom file system, the library swallows panics that would end a real broker.
		if r.Level >= slog.LevelError && bytes.Contains(debug.Stack(), []byte(".Panicf(")) {
			h.world.addFailure(fmt.Errorf("the Raft library panicked: %s", r.Message))
		}
	} else if h.process.Ended() {
		return nil
	}
	h.world.mu.Lock()
	defer h.world.mu.Unlock()
	h.world.log = append(h.world.log, e)
	return nil
}
