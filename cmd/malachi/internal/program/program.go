// Package program holds what malachi and malachi-iceberg share: the connection flags, the format of
// the help, the error messages and the stop signals. It links no part of the broker.
package program

import (
	"context"
	"errors"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/shell"
)

// StopSignals returns the signals that stop a command.
func StopSignals() []os.Signal {
	signals := []os.Signal{os.Interrupt, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // respect nohup
		signals = append(signals, syscall.SIGHUP)
	}
	return signals
}

// Run executes a command line on a new root command, and returns its exit code.
func Run(ctx context.Context, root *cobra.Command, args []string) int {
	root.SetArgs(args)
	cmd, err := root.ExecuteContextC(ctx)
	if err != nil {
		err = session.ExplainIgnoredKey(cmd, err)
		terminal.Say(root.ErrOrStderr(), "malachi: %s", terminal.Lines(exit.Message(err)))
	}
	if refusal, words := flags.FindRefusal(err); refusal != nil {
		terminal.Say(root.ErrOrStderr(), "malachi: to proceed, run: %s", addConsent(root.Name(), args, words))
	}
	return exit.Code(err)
}

// addConsent returns a command line that also accepts some risks.
func addConsent(program string, args, words []string) string {
	end := slices.Index(args, "--") // only arguments can follow it
	if end < 0 {
		end = len(args)
	}
	line := slices.Concat([]string{program}, args[:end], []string{"--accept", strings.Join(words, ",")}, args[end:])
	return access.Redact(shell.Quote(line...))
}

// Prepare gives the root command of a program the connection flags, the help and the error messages
// of the CLI. transport carries the requests to the API, and can be nil.
func Prepare(root *cobra.Command, std terminal.Streams, transport http.RoundTripper) {
	root.SilenceErrors, root.SilenceUsage = true, true
	root.Args, root.RunE = flags.Subcommand, func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	root.SetIn(std.In)
	root.SetOut(std.Out)
	root.SetErr(std.Err)
	root.SetFlagErrorFunc(explainFlagError)
	useWrappedFlagHelp(root)
	session.AddServerFlag(root, transport)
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
	case name == "partitions" && cmd.Flags().Lookup("kafka-partitions") != nil:
		return "use --kafka-partitions for a topic that Kafka consumers read, or --ranges for an elastic topic"
	case name == "partitions" && cmd.Flags().Lookup("ranges") != nil:
		return "use --ranges"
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
