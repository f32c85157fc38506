package records

import (
	"errors"
	"fmt"
	"regexp"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/internal/values"
)

// cursorText matches every cursor.
var cursorText = regexp.MustCompile(`^[A-Za-z0-9_~.,-]{20,}$`)

// parseStart reads --from.
func parseStart(s string, now time.Time) (client.Start, error) {
	return parsePosition("--from", s, now)
}

// parsePosition parses earliest, latest, a time or a cursor.
func parsePosition(flag, s string, now time.Time) (client.Start, error) {
	switch s {
	case "earliest":
		return client.Earliest(), nil
	case "latest":
		return client.Latest(), nil
	}
	t, err := parseTime(s, now)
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
		err = fmt.Errorf("%w; or earliest, latest or a cursor", err)
	}
	return client.Start{}, exit.Usage("%s %q: %w", flag, s, err)
}

// parseTime parses a time, in the local zone by default.
func parseTime(s string, now time.Time) (time.Time, error) { return values.Time(s, now) }
