package admin

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

func newRange(std terminal.Streams) *cobra.Command {
	return flags.Group("range", "List, split and merge the ranges of a topic",
		newRangeList(std), newRangeSplit(std), newRangeMerge(std))
}

// rangeTable renders one row per range.
func rangeTable(ranges ...*v1.Range) func(row func(...any)) {
	return func(row func(...any)) {
		row("RANGE", "SEQ", "SLICE", "STATE", "START", "COMMITTED", "SEGMENTS", "SEALED SIZE", "BLOCKED BY")
		for _, r := range ranges {
			row(r.GetId(), r.GetSeq(), sliceText(r.GetSlice()), r.GetState(), r.GetStart(), r.CommittedEnd,
				r.GetSegments(), terminal.Size(r.GetClosedBytes()), r.GetBlockedBy())
		}
	}
}

func newRangeList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list [TOPIC]", Aliases: []string{"ls"}, Short: "List a topic's ranges, or all blocked ranges",
		Long: `List the active ranges of a topic.

With --blocked and no topic, list all ranges that are not accepting writes, with
the cause. Exit code 6 means that some metadata shards did not respond, so the
list may be incomplete.`,
		Example: "  malachi range list orders\n  malachi range list --blocked",
		Args:    flags.ArgsBetween(0, 1), ValidArgsFunction: session.CompleteTopic,
	}
	blocked := cmd.Flags().Bool("blocked", false, "list only ranges that are not accepting writes")
	all := cmd.Flags().Bool("all", false, "include sealed ranges")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) == 0 && !*blocked:
			return exit.Usage(
				"malachi range list: name the topic, or pass --blocked for the blocked ranges of all topics")
		case len(args) == 0:
			return listBlocked(cmd, std, out.Value)
		}
		return session.With(cmd, func(s *session.Session) error {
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
				return (!*all && r.GetState() == v1.Range_SEALED) || (*blocked && r.GetBlockedBy() == "")
			})
			return terminal.Show(std.Out, out.Value, resp, rangeTable(resp.GetRanges()...))
		})
	}
	return cmd
}

// markBlocked fills in BlockedBy from all coordinators. DescribeTopic has only the responding
// broker's view.
func markBlocked(cmd *cobra.Command, ranges []*v1.Range) error {
	resp, err := session.CallAdmin(cmd, "list blocked ranges", api.ListBlockedRanges, &v1.ListBlockedRangesRequest{})
	for _, b := range resp.GetRanges() {
		if i := slices.IndexFunc(ranges, func(r *v1.Range) bool { return r.GetId() == b.GetRange() }); i >= 0 {
			ranges[i].BlockedBy = b.GetBy()
		}
	}
	return err
}

func listBlocked(cmd *cobra.Command, std terminal.Streams, format string) error {
	resp, err := session.CallAdmin(cmd, "list blocked ranges", api.ListBlockedRanges, &v1.ListBlockedRangesRequest{})
	if err != nil {
		return err
	}
	err = terminal.Show(std.Out, format, resp, func(row func(...any)) {
		row("TOPIC", "RANGE", "WAITS FOR")
		for _, r := range resp.GetRanges() {
			row(r.GetTopic(), r.GetRange(), r.GetBy())
		}
	})
	if unanswered := resp.GetUnansweredVnodes(); err == nil && len(unanswered) > 0 {
		// An incomplete list must not look complete.
		err = fmt.Errorf("%d metadata shards did not respond (%s), "+
			"so the list may be incomplete; see malachi cluster status: %w",
			len(unanswered), joinNumbers(unanswered), storage.ErrUnavailable)
	}
	return err
}

func newRangeSplit(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "split TOPIC SEQ",
		Short: "Split a range in half",
		Long: `Split a range in half, so that two brokers can share its load. Producers and
consumers keep running, and per-key order is preserved.

SEQ is the number from "malachi range list". The command is idempotent.`,
		Example:           "  malachi range split orders 0",
		Args:              flags.TopicAnd("number of the range", 1),
		ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		resp, err := session.CallAdmin(cmd, "split range", api.SplitRange, &v1.SplitRangeRequest{
			Topic: args[0], Range: args[1],
		})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, rangeTable(resp.GetRanges()...))
	}
	return cmd
}

func newRangeMerge(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "merge TOPIC SEQ SEQ",
		Short: "Merge two sibling ranges",
		Long: `Merge two sibling ranges. Producers and consumers keep running, and per-key
order is preserved.

Ranges are siblings if their slices differ only in the last bit, such as 10/2
and 11/2.`,
		Example:           "  malachi range merge orders 1 2",
		Args:              flags.TopicAnd("numbers of the two ranges", 2),
		ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		resp, err := session.CallAdmin(cmd, "merge ranges", api.MergeRanges, &v1.MergeRangesRequest{
			Topic: args[0], Ranges: args[1:],
		})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, rangeTable(resp.GetRange()))
	}
	return cmd
}
