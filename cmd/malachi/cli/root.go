// Package cli builds the root command and the commands that work on a cluster, so that a simulation
// can run them in its own process. It is not a public interface.
package cli

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/admin"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/export"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/mirror"
	"github.com/malachilog/malachi/cmd/malachi/internal/records"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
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
	root.SetArgs(args)
	cmd, err := root.ExecuteContextC(ctx)
	if err != nil {
		err = session.ExplainIgnoredKey(cmd, err)
		terminal.Say(root.ErrOrStderr(), "malachi: %s", terminal.Lines(exit.Message(err)))
	}
	if err == nil && cmd.Flags().Changed("ranges") && slices.ContainsFunc(args, isPartitionsFlag) {
		terminal.Say(root.ErrOrStderr(), "malachi: --partitions is an alias of --ranges, and Kafka consumers "+
			"cannot read such a topic: for them, run `malachi topic update TOPIC --kafka-partitions N`")
	}
	return exit.Code(err)
}

func isPartitionsFlag(arg string) bool {
	return arg == "--partitions" || strings.HasPrefix(arg, "--partitions=")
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
			"Data goes to stdout, and messages to stderr.\n\n" + formatExitCodes(),
	}
	Prepare(root, deps)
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

// Prepare gives the root command of a program the connection flags, the help and the error messages
// of the CLI.
func Prepare(root *cobra.Command, deps Deps) {
	root.SilenceErrors, root.SilenceUsage = true, true
	root.Args, root.RunE = flags.Subcommand, func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	root.SetIn(deps.Streams.In)
	root.SetOut(deps.Streams.Out)
	root.SetErr(deps.Streams.Err)
	root.SetFlagErrorFunc(explainFlagError)
	useWrappedFlagHelp(root)
	session.AddServerFlag(root, deps.Transport)
	root.PersistentFlags().String("profile", "",
		"`NAME` of a connection profile (default: $MALACHI_PROFILE, or the current profile)")
	root.PersistentFlags().String("tls-ca", "",
		"PEM `FILE` with the CAs to trust (default: $MALACHI_TLS_CA, or the system's CAs)")
	root.PersistentFlags().Var(flags.Path(new(string), ""), "key-file",
		"`FILE` with an API key or token (default: $MALACHI_KEY_FILE, $MALACHI_KEY, or the profile's)")
	root.PersistentFlags().Bool("allow-plaintext", false,
		"send the key without TLS beyond loopback (default: $MALACHI_ALLOW_PLAINTEXT)")
	root.PersistentFlags().String("zone", "",
		"`NAME` of this client's availability zone, to keep its traffic there (default: $MALACHI_ZONE)")
	root.PersistentFlags().String("cluster-id", "",
		"use only the cluster with this `ID`, and no restored one (default: $MALACHI_CLUSTER_ID)")
	root.PersistentFlags().Bool("no-discovery", false,
		"use only the brokers of --server, not the addresses that they advertise")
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
	"partitions":       "ranges",
	"every":            "interval",
	"plan":             "dry-run",
	"looks":            "count",
}

// resolveFlagAlias returns the canonical name of a flag.
func resolveFlagAlias(_ *pflag.FlagSet, name string) pflag.NormalizedName {
	return pflag.NormalizedName(cmp.Or(flagAliases[name], name))
}

// kafkaFlagAdvice names the equivalent of a Kafka flag that cmd lacks, or returns "".
func kafkaFlagAdvice(cmd *cobra.Command, name string) string {
	switch {
	case name == "max-messages":
		return "use malachi consume -n"
	case name == "to-earliest", name == "to-latest":
		return "use malachi group reset --to " + strings.TrimPrefix(name, "to-")
	case name == "acks":
		return "set it with malachi policy update NAME --acks"
	case name == "config" && cmd.Flags().Lookup("override") != nil:
		return "use --override, or a policy: see malachi policy --help"
	case name == "config" && strings.Contains(cmd.CommandPath(), "topic"):
		return "topic settings are in policies: see malachi policy --help"
	case cmd.Name() == "consume" && (name == "partition" || name == "offset"):
		return "use --from PARTITION@OFFSET, such as 2@0"
	case cmd.Name() == "consume" && name == "to":
		return "use --until"
	case name == "to-offset", name == "shift-by":
		return "use malachi group reset --to PARTITION@OFFSET, or --skip PARTITION"
	case name == "partitions", name == "partition":
		return "topics have ranges instead: see malachi range --help, or malachi topic update TOPIC --ranges N"
	case name == "from-beginning":
		return "use malachi consume --from earliest, which is the default"
	case name == "replication-factor":
		return "set it with malachi policy create NAME --replication-factor N, then use that policy for the topic"
	case name == "topic" && strings.Contains(cmd.Use, "TOPIC"):
		return "pass the topic as an argument: " + cmd.UseLine()
	}
	return ""
}

// explainFlagError turns a flag parsing error into a usage error with a suggestion.
func explainFlagError(cmd *cobra.Command, err error) error {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return exit.AsUsage(err)
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { names = append(names, "--"+f.Name) })
	name := unknown.GetSpecifiedName()
	if advice := kafkaFlagAdvice(cmd, name); advice != "" {
		return exit.Usage("%s has no flag --%s; %s", cmd.CommandPath(), name, advice)
	}
	if len(name) == 1 && strings.HasSuffix(cmd.Use, " GROUP") {
		return exit.Usage(
			"%s has no flag -%s; if that is a group's name, put -- before the topic",
			cmd.CommandPath(),
			name,
		)
	}
	if len(name) == 1 { // edit distance is meaningless for one letter
		return exit.Usage("%s has no flag -%s; see %s --help", cmd.CommandPath(), name, cmd.CommandPath())
	}
	return exit.Usage("%s has no flag --%s%s",
		cmd.CommandPath(), name, flags.DidYouMean("--"+name, names, "see "+cmd.CommandPath()+" --help"))
}
