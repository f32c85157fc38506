package kafka

import (
	"context"
	"log/slog"

	"github.com/malachilog/malachi/internal/pause"
)

// maxWarnedTopics limits the topics for which one message is logged in a minute.
const maxWarnedTopics = 20

// warn logs a constant message as a warning once a minute, and otherwise at the debug level. If the
// first attribute is "topic", each topic counts separately.
func (s *Server) warn(ctx context.Context, message string, args ...any) {
	level, topic := slog.LevelDebug, ""
	if len(args) > 1 && args[0] == "topic" {
		topic, _ = args[1].(string)
	}
	if s.warnings.AllowFor(message, topic, pause.WarnInterval) {
		level = slog.LevelWarn
	}
	s.deps.Logger.Log(ctx, level, message, args...)
}
