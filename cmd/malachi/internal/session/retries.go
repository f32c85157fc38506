package session

import (
	"context"
	"log/slog"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// retryReporter prints why the brokers keep refusing a read, such as an unreachable bucket, and
// their warnings about a write. It discards the client's other warnings, which commands report in
// their own words.
type retryReporter struct {
	slog.Handler
	session *Session
}

// Enabled implements slog.Handler.
func (r retryReporter) Enabled(context.Context, slog.Level) bool { return r.session.Tell != nil }

// Handle implements slog.Handler.
func (r retryReporter) Handle(_ context.Context, record slog.Record) error {
	for attr := range record.Attrs {
		if attr.Key == "warning" {
			terminal.Say(r.session.Tell, "malachi: warning: %s", attr.Value.String())
		}
		if e, ok := attr.Value.Any().(*client.Error); ok && e.Op != "produce" && e.Temporary() && isBrokerError(e) {
			terminal.Say(r.session.Tell, "malachi: retrying: %s", exit.Message(e))
		}
	}
	return nil
}
