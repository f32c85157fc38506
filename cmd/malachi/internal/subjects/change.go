package subjects

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

func newRegister(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "register SUBJECT FILE", Short: "Add a schema to a subject", SuggestFor: []string{"create", "add"},
		Long: `Add the schema in a file to a subject, unless it is there already, and print its
version and ID. The subject of a topic's values is TOPIC-value, and that of its
keys is TOPIC-key. Exit code 5 means that the schema is incompatible.

` + fileHelp,
		Example: "  malachi schema register orders-value order.avsc\n" +
			"  malachi schema register orders-value order.proto --reference money.proto=money",
		Args: flags.ArgsBetween(2, 2),
	}
	file, out := addFileFlags(cmd), flags.MessageOutput(cmd)
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, args []string) error {
		if args[0] == "" {
			return exit.Usage("the subject is empty")
		}
		s, err := file.read(ctx, registry, args[1])
		if err != nil {
			return err
		}
		if _, err := registry.Register(ctx, args[0], s); err != nil {
			return fmt.Errorf("cannot register %s: %w", args[1], err)
		}
		v, err := registry.Lookup(ctx, args[0], s)
		if err != nil {
			return fmt.Errorf("the schema is registered, but its version is not known: %w", err)
		}
		reportWarnings(std, v.Warnings)
		return show(std, out.Value, summarize(v, false), summaryTable(summarize(v, false)))
	})
	return cmd
}

func reportWarnings(std terminal.Streams, warnings []string) {
	for _, w := range warnings {
		terminal.Say(std.Err, "malachi: warning: %s", w)
	}
}

func newCheck(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "check SUBJECT[@VERSION] FILE", Short: "Check that a schema is compatible with a subject",
		Long: `Check the schema in a file as register would, or against one version, and change
nothing. Exit code 8 means that it is incompatible, and 2 that it is invalid.

` + fileHelp,
		Example: "  malachi schema check orders-value order.avsc",
		Args:    flags.ArgsBetween(2, 2),
	}
	file, out := addFileFlags(cmd), flags.Output(cmd, "output format", "text", "json", "yaml")
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, args []string) error {
		subject, number, err := parseVersion(args[0], schemaclient.All)
		if err != nil {
			return err
		}
		s, err := file.read(ctx, registry, args[1])
		if err != nil {
			return err
		}
		verdict, err := registry.Check(ctx, subject, number, s)
		if err != nil {
			return fmt.Errorf("cannot check %s: %w", args[1], err)
		}
		reportWarnings(std, verdict.Warnings)
		if out.Value != "text" {
			err = show(std, out.Value, map[string]any{
				"compatible": verdict.Compatible, "messages": append([]string{}, verdict.Messages...),
			}, nil)
		}
		if !verdict.Compatible {
			return refusal{fmt.Errorf("%s is incompatible with %s: %s",
				args[1], args[0], strings.Join(verdict.Messages, "; ")), exit.ErrCheck}
		}
		if _, absent := registry.ListVersions(ctx, subject, false); isAbsent(absent) { // it can be misspelled
			terminal.Say(std.Err, "malachi: subject %s has no versions, so any valid schema is compatible", subject)
		}
		if out.Value == "text" {
			terminal.Say(std.Out, "compatible")
		}
		return err
	})
	return cmd
}

func newConfig(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "config [SUBJECT]", Short: "Show or set the compatibility level and the mode",
		Long: `Show or set the settings of a subject, or without one the defaults of all.

The levels are backward, forward and full, each also with _transitive, and none.
The modes are readwrite, readonly and import. The value inherit removes a
setting.`,
		Example: "  malachi schema config\n  malachi schema config orders-value --compatibility full_transitive",
		Args:    flags.ArgsBetween(0, 1),
	}
	level := cmd.Flags().String("compatibility", "", "set the compatibility `LEVEL`")
	mode := cmd.Flags().String("mode", "", "set the `MODE`")
	out := flags.MessageOutput(cmd)
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, args []string) (err error) {
		subject := strings.Join(args, "")
		if len(args) > 0 && subject == "" {
			return exit.Usage("the subject is empty: omit it to mean the defaults")
		}
		if err := changeSettings(ctx, registry, subject, *level, *mode); err != nil {
			return err
		}
		var now struct {
			Compatibility string `json:"compatibility"`
			Mode          string `json:"mode"`
		}
		if now.Compatibility, err = registry.GetCompatibility(ctx, subject, true); err != nil {
			return err
		}
		if now.Mode, err = registry.GetMode(ctx, subject, true); err != nil {
			return err
		}
		return show(std, out.Value, now, func(row func(...any)) {
			row("COMPATIBILITY", "MODE")
			row(now.Compatibility, now.Mode)
		})
	})
	return cmd
}

// changeSettings takes the values of flags, where "" means no change.
func changeSettings(ctx context.Context, registry *schemaclient.Client, subject, level, mode string) (err error) {
	toAPI := func(value string) string {
		if value = strings.ToUpper(strings.ReplaceAll(value, "-", "_")); value == "INHERIT" {
			return ""
		}
		return value
	}
	locks := toAPI(mode) == schemaclient.ReadOnly // the level cannot be set in that mode
	if mode != "" && !locks {
		err = registry.SetMode(ctx, subject, toAPI(mode), true)
	}
	if level != "" && err == nil {
		err = registry.SetCompatibility(ctx, subject, toAPI(level))
	}
	if locks && err == nil {
		err = registry.SetMode(ctx, subject, schemaclient.ReadOnly, false)
	}
	return err
}

func newDelete(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "delete SUBJECT[@VERSION]", Short: "Delete a subject, or one of its versions",
		Long: `Soft-delete a subject or a version. It is then hidden, and new schemas are not
checked against it, but its records can still be decoded.

--permanent removes what is soft-deleted. Records can then no longer be decoded,
unless another subject has their schema. Both need confirmation or --yes.`,
		Example: "  malachi schema delete orders-value@1\n  malachi schema delete orders-value@1 --permanent",
		Args:    flags.OneArg("subject"),
	}
	permanent := cmd.Flags().Bool("permanent", false, "remove a subject or version that is soft-deleted")
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	out := flags.MessageOutput(cmd)
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, args []string) error {
		subject, number, err := parseVersion(args[0], schemaclient.All)
		if err != nil {
			return err
		}
		question := "Delete " + args[0] + "? A topic that validates will refuse its records."
		if *permanent {
			question = "Delete " + args[0] + " permanently? Its records can then no longer be decoded."
		}
		if err := flags.Confirm(ctx, std, *yes, question); err != nil {
			return err
		}
		numbers, err := registry.Delete(ctx, subject, number, *permanent)
		if err != nil {
			return err
		}
		return show(std, out.Value, map[string]any{"subject": subject, "versions": numbers}, func(row func(...any)) {
			row("SUBJECT", "DELETED VERSION")
			for _, n := range numbers {
				row(subject, n)
			}
		})
	})
	return cmd
}
