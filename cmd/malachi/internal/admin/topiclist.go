package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// statsPage is the most topics of a GetTopicStats call.
const statsPage = 100

func newTopicList(std terminal.Streams) *cobra.Command {
	var prefix string
	cmd := &cobra.Command{
		Use:        "list",
		Aliases:    []string{"ls"},
		SuggestFor: []string{"list", "ls", "topics"},
		Short:      "List topics with their size and rates",
		Long: `List topics by name, with their size and rates.

SIZE is after compression and before replication. IN/S and OUT/S are the records
written and read per second, over about ten seconds. Kafka consumers can read
the topics that have KAFKA PARTITIONS. -o wide adds IDs, versions and labels.`,
		Args: flags.NoArgs,
	}
	cmd.Flags().StringVar(&prefix, "prefix", "", "list only topics with this name prefix")
	noStats := cmd.Flags().Bool("no-stats", false, "omit sizes and rates, which are slower to list")
	deleted := cmd.Flags().Bool("deleted", false, "list the deletions that are recent enough for an undelete")
	out := addWideOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		format, isWide := splitWide(out.Value)
		if *deleted {
			return listDeletedTopics(ctx, s, std, prefix, format)
		}
		topics, err := listTopics(ctx, s, prefix)
		if err != nil {
			return err
		}
		all := &v1.ListTopicsResponse{Topics: topics}
		table := shortTopicTable(all.GetTopics())
		if isWide {
			table = topicTable(all.GetTopics()...)
		}
		if *noStats {
			return terminal.Show(std.Out, format, all, table)
		}
		if err := addStats(ctx, s, all.GetTopics()); ctx.Err() != nil {
			return cmp.Or(err, exit.ErrInterrupted)
		} else if err != nil {
			terminal.Say(std.Err, "warning: sizes and rates are incomplete: %s", exit.Message(err))
		}
		return terminal.Show(std.Out, format, all, withStats(table, all.GetTopics()))
	})
	return cmd
}

// addWideOutput is flags.MessageOutput with the format wide, which is a table with more detail.
func addWideOutput(cmd *cobra.Command) *flags.Choice {
	return flags.Output(cmd, "output format", "table", "wide", "json", "yaml")
}

// splitWide returns the format for terminal.Show.
func splitWide(chosen string) (format string, isWide bool) {
	if chosen == "wide" {
		return "table", true
	}
	return chosen, false
}

// shortTopicTable renders one row per topic, which fits a terminal together with the statistics.
func shortTopicTable(topics []*v1.Topic) func(row func(...any)) {
	return func(row func(...any)) {
		row("NAME", "RANGES", "KAFKA PARTITIONS", "COMPACTED", "POLICY")
		for _, t := range topics {
			var partitions, compacted any = "", ""
			if t.GetKafkaPartitions() > 0 {
				partitions = t.GetKafkaPartitions()
			}
			if t.GetCompacted() {
				compacted = "yes"
			}
			row(t.GetName(), cmp.Or(t.GetActiveRanges(), t.GetInitialRanges()), partitions, compacted, t.GetPolicy())
		}
	}
}

// addStats sets the statistics of topics. An error says why some are missing or partial.
func addStats(ctx context.Context, s *session.Session, topics []*v1.Topic) (partial error) {
	for page := range slices.Chunk(topics, statsPage) {
		req := &v1.GetTopicStatsRequest{}
		for _, t := range page {
			req.Topics = append(req.Topics, t.GetName())
		}
		resp, err := session.Call(ctx, s, "get topic statistics", s.Admin().GetTopicStats, req)
		if err != nil {
			return err
		}
		for _, stats := range resp.GetTopics() {
			if i := slices.Index(req.GetTopics(), stats.GetTopic()); i >= 0 {
				page[i].Stats = stats
			}
		}
		if brokers := resp.GetUnreachableBrokers(); len(brokers) > 0 {
			partial = fmt.Errorf("no response from broker %s", strings.Join(brokers, ", "))
		}
	}
	return partial
}

// withStats appends columns to a table of the topics, so that the others keep their positions.
func withStats(table func(row func(...any)), topics []*v1.Topic) func(row func(...any)) {
	extra := [][]any{{"RECORDS", "SIZE", "IN/S", "OUT/S"}}
	for _, t := range topics {
		cells, stats := []any{"", "", "", ""}, t.GetStats()
		if stats != nil {
			cells[2] = fmt.Sprintf("%.0f", stats.GetProduced().GetRecordsPerSecond())
			cells[3] = fmt.Sprintf("%.0f", stats.GetFetched().GetRecordsPerSecond())
			if stats.Records != nil {
				cells[0], cells[1] = stats.GetRecords(), terminal.Size(stats.GetBytes())
			}
		}
		extra = append(extra, cells)
	}
	return func(row func(...any)) {
		next := 0
		table(func(cells ...any) {
			row(append(cells, extra[next]...)...)
			next++
		})
	}
}
