// Package cli builds the root command and the commands that work on a cluster, so that a simulation
// can run them in its own process. It is not a public interface.
package cli

import (
	"cmp"
	"context"
	"net/http"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/admin"
	"github.com/malachilog/malachi/cmd/malachi/internal/export"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/mirror"
	"github.com/malachilog/malachi/cmd/malachi/internal/program"
	"github.com/malachilog/malachi/cmd/malachi/internal/records"
	"github.com/malachilog/malachi/cmd/malachi/internal/subjects"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
)

// Streams are stdin, stdout and stderr.
type Streams = terminal.Streams

// Deps are the commands' ways to brokers and buckets. Profiles, and files that the command line
// names, are always those of the operating system.
type Deps struct {
	Streams Streams
	// Transport carries the requests to the API. Default: that of the SDK.
	Transport http.RoundTripper
	// Machine serves cluster init, cluster recover, segment verify, export and mirror. Its Logger
	// is not used.
	Machine broker.Deps
}

// Run executes a command line on a new root command, and returns its exit code.
func Run(ctx context.Context, root *cobra.Command, args []string) int {
	return program.Run(ctx, root, args)
}

// NewRoot returns the root command, with more subcommands.
func NewRoot(deps Deps, more ...*cobra.Command) *cobra.Command {
	std := deps.Streams
	root := &cobra.Command{
		Use:   "malachi",
		Short: "A replicated log service with tiered storage",
		Long: "Malachi is a replicated log service with tiered storage.\n\n" +
			"To try it, run \"malachi dev\". Then, in another terminal:\n" +
			"  malachi topic create orders\n" +
			"  echo hello | malachi produce orders\n" +
			"  malachi consume orders --from earliest\n\n" +
			"Data goes to stdout, and messages to stderr.\n\n" + program.FormatExitCodes(),
	}
	program.Prepare(root, std, deps.Transport)
	root.AddCommand(records.Commands(std)...)
	root.AddCommand(export.New(std, deps.Machine.Buckets), subjects.New(std))
	root.AddCommand(mirror.New(std, deps.Machine.WithDefaults().Network))
	root.AddCommand(admin.Commands(std, deps.Machine.WithDefaults())...)
	root.AddCommand(more...)
	root.InitDefaultCompletionCmd()
	root.InitDefaultHelpCmd()
	root.SetGlobalNormalizationFunc(resolveFlagAlias)
	groupByTask(root)
	for _, c := range root.Commands() {
		switch c.Name() {
		case "completion":
			c.Args, c.RunE = flags.Subcommand, flags.NeedsSubcommand
		case "help":
			c.Args = checkHelpTopic
		}
	}
	return root
}

// checkHelpTopic rejects arguments of the help command that do not name a command.
func checkHelpTopic(cmd *cobra.Command, args []string) error {
	found, rest, err := cmd.Root().Find(args)
	if err == nil && len(rest) == 0 {
		return nil
	}
	if len(rest) == 0 {
		rest = args
	}
	return flags.Subcommand(found, rest)
}

// flagAliases maps the flags of Kafka's tools, and earlier names of Malachi's, to current flags.
var flagAliases = map[string]string{
	"bootstrap-server": "server",
	"broker-list":      "server",
	"brokers":          "server",
	"every":            "interval",
	"plan":             "dry-run",
	"looks":            "count",
}

// resolveFlagAlias returns the canonical name of a flag.
func resolveFlagAlias(_ *pflag.FlagSet, name string) pflag.NormalizedName {
	return pflag.NormalizedName(cmp.Or(flagAliases[name], name))
}
