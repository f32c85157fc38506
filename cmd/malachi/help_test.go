package main

import (
	"io"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/program"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

func TestHelpFitsTerminalAndPrintsPlainBooleans(t *testing.T) {
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		if cmd.Name() == "completion" { // cobra's own text
			return
		}
		var out strings.Builder
		args := append(strings.Fields(cmd.CommandPath())[1:], "--help")
		code := run(t.Context(), args, terminal.Streams{Out: &out, Err: io.Discard})
		if code != exit.OK || !strings.Contains(out.String(), "--no-discovery  ") {
			t.Errorf("%q: exit code %d, output:\n%s", args, code, &out)
		}
		for line := range strings.SplitSeq(out.String(), "\n") {
			if utf8.RuneCountInString(line) > program.HelpWidth || strings.Contains(line, "[=true") {
				t.Errorf("%q: got %s, want a line that fits the help's width, without [=true", args, line)
			}
		}
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	check(newRoot(terminal.Streams{Out: io.Discard, Err: io.Discard}))
}

func TestMainHelpListsEveryCommandUnderATask(t *testing.T) {
	for _, c := range newRoot(terminal.Streams{Out: io.Discard, Err: io.Discard}).Commands() {
		if c.GroupID == "" && !c.Hidden {
			t.Errorf("add %s to the tasks of package cli", c.Name())
		}
	}
}
