package main

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/admin"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/offline"
	"github.com/malachilog/malachi/cmd/malachi/internal/records"
	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/support"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/cmd/malachi/internal/top"
)

// version is set by the Makefile. Other builds take it from the module's build information.
var version = "devel"

func init() {
	if info, ok := debug.ReadBuildInfo(); ok && version == "devel" {
		version = moduleVersion(info)
	}
}

// run executes a command line and returns its exit code.
func run(ctx context.Context, args []string, std terminal.Streams) int {
	root := newRoot(std)
	root.SetArgs(args)
	err := root.ExecuteContext(ctx)
	if err != nil {
		terminal.Say(std.Err, "malachi: %s", exit.Message(err))
	}
	return exit.Code(err)
}

func newRoot(std terminal.Streams) *cobra.Command {
	root := &cobra.Command{
		Use:   "malachi",
		Short: "A replicated log service with tiered storage",
		Long: "Malachi is a replicated log service with tiered storage.\n\n" +
			"Data goes to stdout, and messages to stderr.\n\n" + exitCodes(),
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       version,
		Args:          flags.Subcommand,
		RunE:          func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	root.SetIn(std.In)
	root.SetOut(std.Out)
	root.SetErr(std.Err)
	root.SetFlagErrorFunc(explainFlagError)
	root.PersistentFlags().String("server", "", "comma-separated broker URLs or host:port addresses (default $MALACHI_SERVER, or "+session.DefaultServer+")")
	root.PersistentFlags().String("profile", "", "`NAME` of a connection profile (default $MALACHI_PROFILE, or the current profile)")
	root.PersistentFlags().String("tls-ca", "", "PEM `FILE` with the CAs to trust (default $MALACHI_TLS_CA, or the system's CAs)")
	root.PersistentFlags().Bool("no-discovery", false, "use only the brokers of --server, not the addresses that they advertise")
	root.AddCommand(server.Commands(std, version)...)
	root.AddCommand(records.Commands(std)...)
	root.AddCommand(admin.Commands(std)...)
	root.AddCommand(offline.NewDoctor(std), support.NewDebug(std, version), top.New(std), session.NewProfile(std), newBench(std), newVersion(std))
	root.InitDefaultCompletionCmd()
	root.InitDefaultHelpCmd()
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

// exitCodes lists what the exit codes mean, in lines for a terminal.
func exitCodes() string {
	var b strings.Builder
	for i, e := range exit.Meanings {
		switch {
		case i == 6:
			b.WriteString(",\n")
		case i > 0:
			b.WriteString(", ")
		}
		fmt.Fprintf(&b, "%d %s", e.Code, e.Text)
	}
	return b.String() + "."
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

// kafkaFlags maps flags of Kafka's tools and rpk to their equivalents.
var kafkaFlags = map[string]string{
	"partitions":       "--ranges of malachi topic create or update",
	"brokers":          "--server",
	"bootstrap-server": "--server",
	"from-beginning":   "--from earliest of malachi consume",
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
	if use := kafkaFlags[name]; use != "" {
		return exit.Usage("%s has no flag --%s; use %s", cmd.CommandPath(), name, use)
	}
	if len(name) == 1 { // edit distance is meaningless for one letter
		return exit.Usage("%s has no flag -%s; see %s --help", cmd.CommandPath(), name, cmd.CommandPath())
	}
	return exit.Usage("%s has no flag --%s%s", cmd.CommandPath(), name, flags.DidYouMean("--"+name, names, "see "+cmd.CommandPath()+" --help"))
}
