// Package terminal formats messages, tables, progress and shell commands. It escapes control
// characters in untrusted text.
//
// Only ShowProgress and OnUnread start goroutines.
package terminal

import (
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/mattn/go-isatty"
)

// Streams are the standard streams of a command: data goes to Out, all else to Err.
type Streams struct {
	In       io.Reader
	Out, Err io.Writer
}

// Is reports whether a stream is a terminal.
func Is(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && isatty.IsTerminal(f.Fd())
}

// Say prints a line. It escapes the control characters of its arguments, so only the format and
// Lines can start another line. It ignores write errors, because the exit code also reports the
// outcome.
func Say(w io.Writer, format string, args ...any) {
	if false {
		_ = fmt.Sprintf(format, args...) // makes vet check the calls
	}
	safe := make([]any, len(args))
	for i, arg := range args {
		safe[i] = argument{arg}
	}
	_, _ = fmt.Fprintf(w, format+"\n", safe...)
}

// Lines is an argument of Say that keeps its line breaks and tabs.
type Lines string

// argument formats a value without control characters.
type argument struct{ value any }

// Format implements fmt.Formatter.
func (a argument) Format(f fmt.State, verb rune) {
	text := fmt.Sprintf(fmt.FormatString(f, verb), a.value)
	if _, ok := a.value.(Lines); ok {
		_, _ = f.Write(Visible([]byte(text)))
	} else {
		_, _ = io.WriteString(f, Escape(text))
	}
}

// Escape is Visible for one line: it also escapes tabs and newlines.
func Escape(text string) string {
	return strings.ReplaceAll(strings.ReplaceAll(string(Visible([]byte(text))), "\n", `\u000a`), "\t", `\u0009`)
}
