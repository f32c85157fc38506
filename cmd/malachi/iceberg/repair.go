package main

import (
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

const repairHelp = `Correct the rows that version 0.8.0 has written to a table, as sync reports them.
The command merges the columns of a field that was renamed or has changed its
type, and drops the duplicate. It fills the times and defaults that were left
null, clears _error in valid records, and gives a column its field's name.

All of that is one commit, which expires no snapshot. Stop sync meanwhile. The
topic need not exist any more, because only its schemas are read from a broker.

Exit code 7 means that the schemas were not available, so a part was left out.`

type repairOptions struct {
	destination
	yes bool
}

func newRepair(std terminal.Streams) *cobra.Command {
	var o repairOptions
	cmd := &cobra.Command{
		Use:     "repair TOPIC --to DIR|URL",
		Short:   "Correct the columns of a table that version 0.8.0 has written",
		Long:    repairHelp,
		Example: "  malachi-iceberg repair orders --to lake --yes",
		Args:    flags.OneArg("topic"),
		RunE:    func(cmd *cobra.Command, args []string) error { return o.run(cmd, std, args[0]) },
	}
	o.addFlags(cmd)
	cmd.Flags().BoolVarP(&o.yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

func (o *repairOptions) run(cmd *cobra.Command, std terminal.Streams, topic string) error {
	ctx := cmd.Context()
	if err := o.validate(cmd); err != nil {
		return err
	}
	question := "Rewrite the table of " + topic + ", and drop its duplicate columns, such as price_2?"
	if err := flags.Confirm(ctx, std, o.yes, question); err != nil {
		return err
	}
	s, err := session.Open(cmd, client.Config{DeliveryTimeout: brokerTimeout})
	if err != nil {
		return err
	}
	defer s.Quit()
	o.mustExist = true
	catalog, err := o.open(ctx)
	if err != nil {
		return err
	}
	defer o.close()
	return writer.Repair(ctx, lake.NewTable(catalog, topic), topic, writer.Deps{
		Source: cluster{s}, Say: newSayer(std.Err), Explain: func(err error) error { return explain(s.Server, err) },
	})
}
