package records

import (
	"errors"
	"fmt"
	"regexp"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/values"
)

// cursorText matches every cursor.
var cursorText = regexp.MustCompile(`^[A-Za-z0-9_~.,-]{20,}$`)

// parseStart reads --from.
func parseStart(s string, now time.Time) (client.Start, error) {
	return parsePosition("--from", s, now)
}

// parseSpan reads --from and --until. With an offset as the end, earliest is the start of its
// partition.
func parseSpan(from, until string, now time.Time) (start, end client.Start, err error) {
	if start, err = parseStart(from, now); err != nil {
		return start, end, err
	}
	if c, ok := partition.ParseCursor(until); ok {
		if start == client.Earliest() {
			start = client.AtOffset(c.Number, 0)
		}
		return start, client.AtOffset(c.Number, c.Offset), nil
	}
	t, err := flags.OptionalTime("--until", until, now)
	if err == nil && until != "" {
		end = client.At(t)
	}
	return start, end, err
}

// parsePosition parses earliest, latest, a time, PARTITION@OFFSET or a cursor.
func parsePosition(flag, s string, now time.Time) (client.Start, error) {
	if c, ok := partition.ParseCursor(s); ok {
		return client.AtOffset(c.Number, c.Offset), nil
	}
	switch s {
	case "earliest":
		return client.Earliest(), nil
	case "latest":
		return client.Latest(), nil
	}
	t, err := values.Time(s, now)
	switch {
	case err == nil:
		return client.At(t), nil
	case cursorText.MatchString(s):
		return client.Cursor(s), nil
	}
	if word, ok := flags.Nearest(s, []string{"earliest", "latest"}); ok {
		return client.Start{}, exit.Usage("%s %q: did you mean %s?", flag, s, word)
	}
	if errors.Is(err, values.ErrTime) {
		err = fmt.Errorf("%w; or earliest, latest, PARTITION@OFFSET or a cursor", err)
	}
	return client.Start{}, exit.Usage("%s %q: %w", flag, s, err)
}

// isOffset reports whether s is PARTITION@OFFSET.
func isOffset(s string) bool {
	_, ok := partition.ParseCursor(s)
	return ok
}
