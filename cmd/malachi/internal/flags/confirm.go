package flags

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// Confirm prompts before an irreversible action, unless yes is set. If ctx is cancelled, the
// goroutine that reads stdin remains until the process exits.
func Confirm(ctx context.Context, std terminal.Streams, yes bool, question string) error {
	if yes {
		return nil
	}
	if err := MustConfirm(std, yes); err != nil {
		return err
	}
	fmt.Fprintf(std.Err, "%s [y/N] ", terminal.Escape(question))
	answer := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(io.LimitReader(std.In, 64)).ReadString('\n') // a read error means no
		answer <- line
	}()
	line := ""
	select {
	case line = <-answer:
	case <-ctx.Done():
	}
	if line == "" {
		fmt.Fprintln(std.Err) // end the prompt's line
	}
	if ctx.Err() != nil {
		return fmt.Errorf("not confirmed: nothing was done: %w", exit.ErrInterrupted)
	}
	if word := strings.ToLower(strings.TrimSpace(line)); word != "y" && word != "yes" {
		return fmt.Errorf("not confirmed: nothing was done")
	}
	return nil
}

// MustConfirm fails early if Confirm would need a terminal and there is none.
func MustConfirm(std terminal.Streams, yes bool) error {
	if yes || terminal.Is(std.In) {
		return nil
	}
	return exit.Usage("confirmation needs a terminal: pass --yes to proceed")
}
