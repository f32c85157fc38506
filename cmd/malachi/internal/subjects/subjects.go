// Package subjects implements `malachi schema`, which manages the built-in schema registry through
// its REST API. It starts no goroutines.
package subjects

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/storage"
)

// New returns the schema command.
func New(std terminal.Streams) *cobra.Command {
	cmd := flags.Group("schema", "Manage Avro, Protobuf and JSON schemas",
		newList(std), newGet(std), newRegister(std), newCheck(std), newConfig(std), newDelete(std), newImport(std))
	cmd.SuggestFor = []string{"schemas", "registry", "subject"}
	return cmd
}

// withRegistry makes a cobra RunE of a function that calls the cluster's registry.
func withRegistry(
	run func(ctx context.Context, registry *schemaclient.Client, args []string) error,
) func(*cobra.Command, []string) error {
	return session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		return explainRefusal(run(ctx, s.Registry(), args))
	})
}

// refusal gives an error the exit code of a sentinel, without its text.
type refusal struct {
	error
	class error
}

// Unwrap returns the sentinel.
func (r refusal) Unwrap() error { return r.class }

// explainRefusal chooses the exit code for an error of a registry, and returns others unchanged.
func explainRefusal(err error) error {
	e, ok := errors.AsType[*schemaclient.Error](err)
	switch {
	case !ok:
		return err
	case e.Status == http.StatusUnauthorized:
		return refusal{fmt.Errorf("%w: pass a valid key with --key-file, or run malachi login", err), exit.ErrDenied}
	case e.Code == 0 && (e.Status == http.StatusNotFound || e.Status == http.StatusNotImplemented):
		return fmt.Errorf("the server has no schema registry (%w): check --server", err)
	}
	return refusal{err, classify(e)}
}

// classify returns the sentinel with the exit code of a refusal, or nil.
func classify(e *schemaclient.Error) error {
	switch {
	case e.Status == http.StatusConflict, schemaclient.HasCode(e, schemaclient.NotPermitted, schemaclient.Referenced,
		schemaclient.SubjectNotDeleted, schemaclient.VersionNotDeleted):
		return storage.ErrConflict
	case e.Status == http.StatusNotFound:
		return exit.ErrNothingHere
	case e.Status == http.StatusUnauthorized, e.Status == http.StatusForbidden:
		return exit.ErrDenied
	case e.Status == http.StatusTooManyRequests, e.Status > http.StatusNotImplemented:
		return storage.ErrUnavailable
	case e.Status/100 == 4:
		return storage.ErrInvalid
	}
	return nil
}

// parseVersion parses SUBJECT[@VERSION], and returns fallback if the text names no version.
func parseVersion(text string, fallback int32) (subject string, number int32, err error) {
	subject, number, err = codec.ParseSubject(text)
	if subject == text {
		number = fallback
	} else if number == 0 {
		number = schemaclient.Latest
	}
	return subject, number, err
}

// show writes a result as a table, or as JSON or YAML.
func show(std terminal.Streams, format string, result any, table func(row func(...any))) error {
	if format == "table" {
		return terminal.ShowTable(std.Out, table)
	}
	text, err := json.Marshal(result)
	if err != nil {
		return err
	}
	return terminal.ShowJSON(std.Out, format, text)
}
