package flags

import (
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/values"
)

// Filter adds the flags that select records by key, header and timestamp. The returned function
// parses them, and prints how it interpreted the times.
func Filter(cmd *cobra.Command) func(now time.Time) (client.Filter, error) {
	fl := cmd.Flags()
	key := fl.String("key", "", "only records with this key")
	prefix := fl.String("key-prefix", "", "only records whose key starts with this `TEXT`")
	headers := fl.StringArray("header", nil, "only records with this header, as `NAME[=VALUE]`; can be repeated")
	from := fl.String("time-from", "", "only records whose own timestamp is at or after this `TIME`")
	until := fl.String("time-until", "", "only records whose own timestamp is before this `TIME`")
	return func(now time.Time) (f client.Filter, err error) {
		if fl.Changed("key") {
			f.Key = []byte(*key)
		}
		if fl.Changed("key-prefix") {
			f.KeyPrefix = []byte(*prefix)
		}
		for _, text := range *headers {
			name, value, hasValue := strings.Cut(text, "=")
			if name == "" || strings.Contains(name, ": ") { // the form of curl would silently match nothing
				return f, exit.Usage("--header %q: want NAME=VALUE, or NAME for any value", text)
			}
			h := client.Header{Key: name}
			if hasValue {
				h.Value = []byte(value)
			}
			f.Headers = append(f.Headers, h)
		}
		if f.TimeFrom, err = OptionalTime("--time-from", *from, now); err != nil {
			return f, err
		}
		f.TimeUntil, err = OptionalTime("--time-until", *until, now)
		reportTime(cmd.ErrOrStderr(), "timestamp", "--time-from", *from, now)
		reportTime(cmd.ErrOrStderr(), "timestamp", "--time-until", *until, now)
		return f, err
	}
}

// OptionalTime parses the value of a flag, and returns the zero time if it is empty.
func OptionalTime(flag, text string, now time.Time) (time.Time, error) {
	if text == "" {
		return time.Time{}, nil
	}
	t, err := values.Time(text, now)
	if err != nil {
		return t, exit.Usage("%s %q: %w", flag, text, err)
	}
	return t, nil
}

// ReportAppendTime prints how a flag's value was interpreted, if it is a time.
func ReportAppendTime(w io.Writer, flag, text string, now time.Time) {
	reportTime(w, "append time", flag, text, now)
}

func reportTime(w io.Writer, kind, flag, text string, now time.Time) {
	t, err := values.Time(text, now)
	if err != nil {
		return
	}
	zone := ""
	if t.Location() == now.Location() {
		zone = " (local time)"
	}
	terminal.Say(w, "malachi: %s %s: using %s %s%s", flag, text, kind, t.Format(time.RFC3339), zone)
}
