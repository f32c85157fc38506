// Package terminal formats messages, tables, progress and shell commands. It escapes control
// characters in untrusted text.
//
// Only ShowProgress and OnUnread start goroutines.
package terminal

import (
	"fmt"
	"io"
	"os"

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

// Say prints a line. It ignores write errors, because the exit code also reports the outcome.
func Say(w io.Writer, format string, args ...any) {
	_, _ = fmt.Fprintf(w, format+"\n", args...)
}
