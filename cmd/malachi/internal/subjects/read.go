package subjects

import (
	"bytes"
	"context"
	"encoding/json"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// summary is a version without its schema.
type summary struct {
	Subject string `json:"subject"`
	Version int32  `json:"version"`
	ID      int32  `json:"id"`
	Type    string `json:"schemaType"`
	Deleted bool   `json:"deleted,omitempty"`
}

func summarize(v schemaclient.Version, deleted bool) summary {
	return summary{v.Subject, v.Number, v.ID, v.Type, deleted}
}

func summaryTable(list ...summary) func(row func(...any)) {
	return func(row func(...any)) {
		row("SUBJECT", "VERSION", "ID", "TYPE")
		for _, s := range list {
			if s.Deleted {
				s.Type += " (deleted)"
			}
			row(s.Subject, s.Version, s.ID, s.Type)
		}
	}
}

func newList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list [SUBJECT]", Short: "List the subjects, or the versions of one", Aliases: []string{"ls"},
		Long:    "List the subjects that you may see with their latest versions, or all versions\nof one subject.",
		Example: "  malachi schema list\n  malachi schema list orders-value --deleted",
		Args:    flags.ArgsBetween(0, 1),
	}
	deleted := cmd.Flags().Bool("deleted", false, "include what is soft-deleted")
	out := flags.MessageOutput(cmd)
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, args []string) (err error) {
		list := []summary{}
		if len(args) == 0 {
			list, err = listLatest(ctx, registry, *deleted)
		} else if args[0] == "" {
			err = exit.Usage("the subject is empty")
		} else {
			var versions []stored
			versions, err = readVersions(ctx, registry, args[0], *deleted)
			for _, v := range versions {
				list = append(list, summarize(v.Version, v.isDeleted))
			}
		}
		if err != nil {
			return err
		}
		return show(std, out.Value, map[string]any{"versions": list}, summaryTable(list...))
	})
	return cmd
}

func listLatest(ctx context.Context, registry *schemaclient.Client, withDeleted bool) ([]summary, error) {
	subjects, err := registry.ListSubjects(ctx, withDeleted)
	if err != nil {
		return nil, err
	}
	list := []summary{}
	for _, subject := range slices.Sorted(slices.Values(subjects)) {
		v, err := registry.GetVersion(ctx, subject, schemaclient.Latest, false)
		isDeleted := withDeleted && isAbsent(err)
		if isDeleted {
			v, err = registry.GetVersion(ctx, subject, schemaclient.Latest, true)
		}
		if err == nil {
			list = append(list, summarize(v, isDeleted))
		} else if !isAbsent(err) { // it can be deleted meanwhile
			return nil, err
		}
	}
	return list, nil
}

func isAbsent(err error) bool {
	return schemaclient.HasCode(err, schemaclient.SubjectNotFound, schemaclient.VersionNotFound)
}

// stored is a version that a registry has.
type stored struct {
	schemaclient.Version
	isDeleted bool
}

// readVersions returns the versions of a subject, oldest first.
func readVersions(
	ctx context.Context,
	registry *schemaclient.Client,
	subject string,
	withDeleted bool,
) ([]stored, error) {
	all, err := registry.ListVersions(ctx, subject, withDeleted)
	live := all
	if err == nil && withDeleted { // second, so that a new version is not taken for a deleted one
		if live, err = registry.ListVersions(ctx, subject, false); isAbsent(err) {
			err = nil
		}
	}
	if err != nil {
		return nil, err
	}
	var versions []stored
	for _, number := range slices.Sorted(slices.Values(all)) {
		v, err := registry.GetVersion(ctx, subject, number, withDeleted)
		if err != nil {
			return nil, err
		}
		v.Subject, v.Number = subject, number
		versions = append(versions, stored{v, !slices.Contains(live, number)})
	}
	return versions, nil
}

func newGet(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "get SUBJECT[@VERSION]", Short: "Print a schema", SuggestFor: []string{"describe", "show"},
		Long: "Print the latest or the named version of a subject, or with --id the schema that\n" +
			"a record names. -o json adds its ID, type and references.",
		Example: "  malachi schema get orders-value > order.avsc\n  malachi schema get orders-value@2 -o json\n" +
			"  malachi schema get --id 17",
	}
	var id int32
	cmd.Flags().Var(flags.Count(&id, 0), "id", "print the schema with this `ID`, instead of a subject's")
	deleted := cmd.Flags().Bool("deleted", false, "also find a version that is soft-deleted")
	out := flags.Output(cmd, "output format", "text", "json", "yaml")
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if cmd.Flags().Changed("id") {
			return flags.NoArgs(cmd, args)
		}
		return flags.OneArg("subject")(cmd, args)
	}
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, args []string) (err error) {
		v := schemaclient.Version{ID: id}
		if len(args) == 0 {
			v.Schema, err = registry.GetSchema(ctx, id)
		} else if v.Subject, v.Number, err = parseVersion(args[0], schemaclient.Latest); err == nil {
			v, err = registry.GetVersion(ctx, v.Subject, v.Number, *deleted)
		}
		if err != nil {
			return err
		}
		if out.Value != "text" {
			return show(std, out.Value, v, nil)
		}
		var indented bytes.Buffer
		if json.Indent(&indented, []byte(v.Text), "", "  ") == nil {
			v.Text = indented.String()
		}
		text := []byte(strings.TrimSpace(v.Text) + "\n")
		if terminal.Is(std.Out) {
			text = terminal.Visible(text)
		}
		_, err = std.Out.Write(text)
		return err
	})
	return cmd
}
