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

// Confirm prompts before an irreversible action, unless yes is set.
func Confirm(ctx context.Context, std terminal.Streams, yes bool, question string) error {
	if yes {
		return nil
	}
	if err := MustConfirm(std, yes); err != nil {
		return err
	}
	isConfirmed, err := Ask(ctx, std, question)
	if err == nil && !isConfirmed {
		return fmt.Errorf("not confirmed: nothing was done")
	}
	return err
}

// Ask prompts for yes or no. The default is no.
func Ask(ctx context.Context, std terminal.Streams, question string) (bool, error) {
	word, err := Prompt(ctx, std, question+" [y/N]")
	return strings.EqualFold(word, "y") || strings.EqualFold(word, "yes"), err
}

// maxAnswerBytes is enough for a path.
const maxAnswerBytes = 4096

// Prompt reads a line from a terminal. If ctx is cancelled, the goroutine that reads stdin remains
// until the process exits.
func Prompt(ctx context.Context, std terminal.Streams, question string) (string, error) {
	fmt.Fprintf(std.Err, "%s ", terminal.Escape(question))
	answer := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(io.LimitReader(std.In, maxAnswerBytes)).ReadString('\n') // a read error means no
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
		return "", fmt.Errorf("not confirmed: nothing was done: %w", exit.ErrInterrupted)
	}
	return strings.TrimSpace(line), nil
}

// MustConfirm fails early if Confirm would need a terminal and there is none.
func MustConfirm(std terminal.Streams, yes bool) error {
	if yes || terminal.Is(std.In) {
		return nil
	}
	return exit.Usage("confirmation needs a terminal: pass --yes to proceed")
}
