package records

import (
	"errors"
	"fmt"
	"io"
	"regexp"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/values"
)

// cursorText is what every cursor looks like, and no time that can be read.
var cursorText = regexp.MustCompile(`^[A-Za-z0-9_~.,-]{20,}$`)

// parseStart reads --from.
func parseStart(s string, now time.Time) (client.Start, error) { return parsePosition("--from", s, now) }

// parsePosition reads a flag that names a place in a topic.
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

// parseTime reads a moment as people type it, in local time where no zone is given.
func parseTime(s string, now time.Time) (time.Time, error) { return values.Time(s, now) }

// reportParsedTime says which moment a flag's value s was taken for. A value that names no time (a cursor, earliest) needs no word.
func reportParsedTime(w io.Writer, flag, s string, now time.Time) {
	t, err := parseTime(s, now)
	if err != nil {
		return
	}
	zone := ""
	if t.Location() == now.Location() {
		zone = " (local time)"
	}
	terminal.Say(w, "malachi: %s %s: taken as %s%s; it counts when records arrived", flag, s, t.Format(time.RFC3339), zone)
}
