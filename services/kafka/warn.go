package kafka

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"
)

// maxWarnedTopics limits the topics for which one message is logged in a minute.
const maxWarnedTopics = 20

// warnings remembers what was logged in the current minute.
type warnings struct {
	mu     sync.Mutex
	since  time.Time
	topics map[string][]string // by message
}

func (w *warnings) allow(message, topic string, now time.Time) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if now.Sub(w.since) >= time.Minute {
		w.since, w.topics = now, map[string][]string{}
	}
	seen := w.topics[message]
	if len(seen) == maxWarnedTopics || slices.Contains(seen, topic) {
		return false
	}
	w.topics[message] = append(seen, topic)
	return true
}

// warn logs a constant message as a warning once a minute, and otherwise at the debug level. If the
// first attribute is "topic", each topic counts separately.
func (s *Server) warn(ctx context.Context, message string, args ...any) {
	level, topic := slog.LevelDebug, ""
	if len(args) > 1 && args[0] == "topic" {
		topic, _ = args[1].(string)
	}
	if s.warnings.allow(message, topic, time.Now()) {
		level = slog.LevelWarn
	}
	s.deps.Logger.Log(ctx, level, message, args...)
}
