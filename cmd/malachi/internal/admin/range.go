package admin

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

func newRange(std terminal.Streams) *cobra.Command {
	return flags.Group("range", "List, split and merge the ranges of a topic", newRangeList(std), newRangeSplit(std), newRangeMerge(std))
}

// rangeTable shows ranges, one a row.
func rangeTable(ranges ...*v1.Range) func(row func(...any)) {
	return func(row func(...any)) {
		row("RANGE", "SEQ", "SLICE", "STATE", "START", "COMMITTED", "SEGMENTS", "CLOSED", "BLOCKED BY")
		for _, r := range ranges {
			row(r.GetId(), r.GetSeq(), sliceText(r.GetSlice()), r.GetState(), r.GetStart(), r.CommittedEnd, r.GetSegments(), terminal.Size(r.GetClosedBytes()), r.GetBlockedBy())
		}
	}
}

func newRangeList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list [TOPIC]", Aliases: []string{"ls"}, Short: "List the ranges of a topic, or all that cannot be written now",
		Long: "List the ranges of a topic that take its records. --all adds those that have ended.\n" +
			"--blocked lists ranges of all topics that cannot be written now, and what each waits for. Exit code 6: some metadata groups do not answer, so the list may lack some.",
		Example: "  malachi range list orders\n  malachi range list --blocked",
		Args:    cobra.MaximumNArgs(1), ValidArgsFunction: session.CompleteTopic,
	}
	blocked := cmd.Flags().Bool("blocked", false, "only what cannot be written now")
	all := cmd.Flags().Bool("all", false, "ranges that have ended, too")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) == 0 && !*blocked:
			return exit.Usage("malachi range list: name the topic, or say --blocked for the ranges of all topics that cannot be written now")
		case len(args) == 0:
			return listBlocked(cmd, std, out.Value)
		}
		s, err := session.Open(cmd, client.Config{})
		if err != nil {
			return err
		}
		defer s.Quit()
		resp, err := describeTopic(cmd.Context(), s, args[0])
		if err != nil {
			return err
		}
		if *blocked {
			if err := markBlocked(cmd, resp.GetRanges()); err != nil {
				return err
			}
		}
		resp.Ranges = slices.DeleteFunc(resp.GetRanges(), func(r *v1.Range) bool {
			return !*all && r.GetState() == v1.Range_SEALED || *blocked && r.GetBlockedBy() == ""
		})
		return terminal.Show(std.Out, out.Value, resp, rangeTable(resp.GetRanges()...))
	}
	return cmd
}

// markBlocked adds what other brokers know: a topic's description has only the
// answering broker's view of what is blocked.
func markBlocked(cmd *cobra.Command, ranges []*v1.Range) error {
	resp, err := session.Call(cmd, "list blocked ranges", api.ListBlockedRanges, &v1.ListBlockedRangesRequest{})
	for _, b := range resp.GetRanges() {
		if i := slices.IndexFunc(ranges, func(r *v1.Range) bool { return r.GetId() == b.GetRange() }); i >= 0 {
			ranges[i].BlockedBy = b.GetBy()
		}
	}
	return err
}

func listBlocked(cmd *cobra.Command, std terminal.Streams, format string) error {
	resp, err := session.Call(cmd, "list blocked ranges", api.ListBlockedRanges, &v1.ListBlockedRangesRequest{})
	if err != nil {
		return err
	}
	err = terminal.Show(std.Out, format, resp, func(row func(...any)) {
		row("TOPIC", "RANGE", "WAITS FOR")
		for _, r := range resp.GetRanges() {
			row(r.GetTopic(), r.GetRange(), r.GetBy())
		}
	})
	if silent := resp.GetUnansweredVnodes(); err == nil && len(silent) > 0 { // what is not known must not look like "none"
		err = fmt.Errorf("%d of the metadata groups do not answer (%s), so there may be more; see malachi cluster status: %w",
			len(silent), joinNumbers(silent), storage.ErrUnavailable)
	}
	return err
}

func newRangeSplit(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "split TOPIC SEQ", Short: "Replace a range by its two halves",
		Long: "Replace a range by its two halves, so that two brokers share its work. Writing and reading go on, and the records of each key keep their order.\n" +
			"SEQ is the range's number, as malachi range list shows it. The same command again shows the same halves.",
		Example: "  malachi range split orders 0", Args: flags.TopicAnd("number of the range", 1), ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		resp, err := session.Call(cmd, "split range", api.SplitRange, &v1.SplitRangeRequest{Topic: args[0], Range: args[1]})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, rangeTable(resp.GetRanges()...))
	}
	return cmd
}

func newRangeMerge(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "merge TOPIC SEQ SEQ", Short: "Replace two halves by the range that they make",
		Long: "Replace two halves by the range that they make. Writing and reading go on, and the records of each key keep their order.\n" +
			"Two ranges are halves of one if their slices differ in the last digit only, such as 10/2 and 11/2.",
		Example: "  malachi range merge orders 1 2", Args: flags.TopicAnd("numbers of the two ranges", 2), ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		resp, err := session.Call(cmd, "merge ranges", api.MergeRanges, &v1.MergeRangesRequest{Topic: args[0], Ranges: args[1:]})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, rangeTable(resp.GetRange()))
	}
	return cmd
}
