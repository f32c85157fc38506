package flags

import (
	"cmp"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
)

// Group returns a command that only has subcommands.
func Group(use, short string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: use, Short: short, Args: Subcommand, RunE: NeedsSubcommand}
	cmd.AddCommand(commands...)
	return cmd
}

// NeedsSubcommand returns a usage error that lists the subcommands.
func NeedsSubcommand(cmd *cobra.Command, _ []string) error {
	return exit.Usage("%s needs a command: %s", cmd.CommandPath(), strings.Join(commandNames(cmd), ", "))
}

// Subcommand rejects an unknown subcommand and suggests the closest one.
func Subcommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	if c := cmp.Or(findSuggestedCommand(cmd, args[0]), findRpkEquivalent(cmd, args[0])); c != nil {
		return exit.Usage("%s has no command %q; did you mean %s?", cmd.CommandPath(), args[0], c.CommandPath())
	}
	names := commandNames(cmd)
	return exit.Usage("%s has no command %q%s",
		cmd.CommandPath(), args[0], DidYouMean(args[0], names, "it has "+strings.Join(names, ", ")))
}

// findRpkEquivalent returns the command that users of rpk mean by a word after cmd, or nil.
func findRpkEquivalent(cmd *cobra.Command, word string) *cobra.Command {
	path := map[string][]string{
		"topic consume": {"consume"}, "topic produce": {"produce"},
		"cluster info": {"cluster", "status"}, "cluster health": {"cluster", "status"},
	}[cmd.Name()+" "+word]
	if found, _, err := cmd.Root().Find(path); err == nil && path != nil {
		return found
	}
	return nil
}

func commandNames(cmd *cobra.Command) (names []string) {
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			names = append(names, c.Name())
		}
	}
	return names
}

// NoArgs rejects positional arguments.
func NoArgs(_ *cobra.Command, args []string) error {
	if len(args) > 0 {
		return exit.Usage("%q is not expected here", args[0])
	}
	return nil
}

// ArgsBetween requires minArgs to maxArgs arguments. Cobra's validators give the wrong exit code.
func ArgsBetween(minArgs, maxArgs int) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) < minArgs:
			return exit.Usage("an argument is missing: %s", cmd.UseLine())
		case len(args) > maxArgs:
			return exit.Usage("%q is not expected here: %s", args[maxArgs], cmd.UseLine())
		}
		return nil
	}
}

// SomeArgs requires at least one argument.
func SomeArgs(what string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return exit.Usage("%s: name the %s: %s", cmd.CommandPath(), what, cmd.UseLine())
		}
		return nil
	}
}

// OneArg requires exactly one argument.
func OneArg(what string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) == 0:
			return exit.Usage("%s: name the %s: %s", cmd.CommandPath(), what, cmd.UseLine())
		case len(args) > 1:
			return exit.Usage("%s: %q is not expected after the %s %q", cmd.CommandPath(), args[1], what, args[0])
		}
		return nil
	}
}

// Pairs parses the key=value arguments of a flag.
func Pairs(flag string, words []string) ([][2]string, error) {
	var out [][2]string
	for _, w := range words {
		k, v, ok := strings.Cut(w, "=")
		if !ok || k == "" {
			return nil, exit.Usage("--%s %q: want key=value", flag, w)
		}
		out = append(out, [2]string{k, v})
	}
	return out, nil
}

// TopicAnd requires a topic and n more arguments.
func TopicAnd(what string, n int) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) <= n:
			return exit.Usage("%s: name the topic and the %s: %s", cmd.CommandPath(), what, cmd.UseLine())
		case len(args) > n+1:
			return exit.Usage("%s: %q is not expected here: %s", cmd.CommandPath(), args[n+1], cmd.UseLine())
		}
		return nil
	}
}
