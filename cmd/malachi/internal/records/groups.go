package records

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/internal/values"
)

func newGroup(std terminal.Streams) *cobra.Command {
	return flags.Group("group", "Manage consumer groups",
		newGroupList(std), newGroupDescribe(std), newGroupReset(std), newGroupDelete(std))
}

func newGroupList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:               "list [TOPIC]",
		Aliases:           []string{"ls"},
		Short:             "List consumer groups and their lag",
		Example:           "  malachi group list\n  malachi group list orders",
		Args:              flags.ArgsBetween(0, 1),
		ValidArgsFunction: session.CompleteTopic,
	}
	prefix := cmd.Flags().String("prefix", "", "list only groups with this name prefix")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		all, topic := &v1.ListGroupsResponse{}, strings.Join(args, "")
		if len(args) > 0 && topic == "" {
			return exit.Usage("the topic name is empty: omit it to list the groups of all topics")
		}
		return session.With(cmd, func(s *session.Session) error {
			req := &v1.ListGroupsRequest{Topic: topic, Prefix: *prefix, WithLag: true, Page: &v1.PageRequest{}}
			for page, err := range session.Pages(cmd.Context(), s, "list groups", s.Groups().ListGroups, req) {
				if err != nil {
					return err
				}
				all.Groups = append(all.Groups, page.GetGroups()...)
			}
			return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
				row("GROUP", "MEMBERS", "LAST COMMIT", "TOPIC", "LAG", "OLDEST")
				for _, g := range all.GetGroups() {
					oldest := ""
					if g.GetLag() > 0 && g.LagMs != nil {
						oldest = (time.Duration(g.GetLagMs()) * time.Millisecond).Round(time.Second).String()
					}
					row(g.GetName(), g.GetMembers(), g.GetCommitTime(), cmp.Or(g.GetTopic(), topic), g.Lag, oldest)
				}
			})
		})
	}
	return cmd
}

func newGroupDescribe(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "describe [TOPIC] GROUP",
		SuggestFor: []string{"describe", "lag", "show"},
		Short:      "Show a group's members, positions and lag",
		Long: `Show the committed offset, lag and owner of each range, and the next owner
during a rebalance. A Kafka group is shown by partition, with members' hosts.
Without a topic, it is shown across all its topics.

The summary gives the total lag, including ranges that the group has not
reached, and the age of the oldest uncommitted record. It warns of stalled or
idle members, and of records that expired before the group committed them.`,
		Example:           "  malachi group describe orders billing\n  malachi group describe billing",
		Args:              flags.ArgsBetween(1, 2),
		ValidArgsFunction: completeGroup,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 1 {
			return describeKafkaGroup(cmd, std, out.Value, args[0])
		}
		return session.With(cmd, func(s *session.Session) error {
			resp, err := session.Call(cmd.Context(), s, "describe group", s.Groups().DescribeGroup,
				&v1.DescribeGroupRequest{Topic: args[0], Group: args[1]})
			if err != nil {
				return err
			}
			err = terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
				if resp.GetKafka() {
					row("PARTITION", "OFFSET", "LAG", "MEMBER", "HOST")
					for _, p := range resp.GetPositions() {
						row(p.GetKafkaPartition(), p.GetKafkaOffset(), p.Lag, memberText(resp, p.GetMember()),
							findMember(resp, p.GetMember()).GetHost())
					}
					return
				}
				row("RANGE", "OFFSET", "LAG", "MEMBER", "NEXT")
				for _, p := range resp.GetPositions() {
					row(p.GetRange(), p.GetOffset(), p.Lag, memberText(resp, p.GetMember()),
						memberText(resp, p.GetNextMember()))
				}
			})
			if err != nil || out.Value != "table" {
				return err
			}
			terminal.Say(std.Err, "%s; %s", terminal.Count(len(resp.GetMembers()), "member"), lagText(resp))
			for _, warning := range listWarnings(resp) {
				terminal.Say(std.Err, "warning: %s", warning)
			}
			return nil
		})
	}
	return cmd
}

// findMember returns the member with an ID, or nil.
func findMember(g *v1.DescribeGroupResponse, id string) *v1.GroupMemberInfo {
	for _, m := range g.GetMembers() {
		if m.GetMember() == id {
			return m
		}
	}
	return nil
}

// memberText returns a member's name, or its ID if it has none.
func memberText(g *v1.DescribeGroupResponse, id string) string {
	return cmp.Or(findMember(g, id).GetName(), id)
}

func lagText(g *v1.DescribeGroupResponse) string {
	switch {
	case g.Lag == nil && g.GetKafka() && len(g.GetPositions()) == 0:
		return "the lag is unknown because Kafka consumers cannot read an elastic topic: " +
			"convert it with `malachi topic update TOPIC --kafka-partitions 1`, or delete the group"
	case g.Lag == nil:
		return "the lag is unknown because a range is unreachable"
	case g.GetLag() == 0:
		return "no records are waiting"
	case g.LagMs == nil:
		return terminal.Count(g.GetLag(), "record") + " to process"
	}
	age := time.Duration(g.GetLagMs()) * time.Millisecond
	return fmt.Sprintf("%s to process, the oldest is %s old", terminal.Count(g.GetLag(), "record"), age)
}

// stallWarning is how long a member may commit nothing before describe warns.
const stallWarning = 10 * time.Second

func listWarnings(g *v1.DescribeGroupResponse) (out []string) {
	if n := g.GetExpired(); n > 0 {
		out = append(out, terminal.Count(n, "record")+" expired: deleted by retention before the group committed them")
	}
	if r := g.GetStuckRange(); r != nil {
		place := fmt.Sprint("range ", r.GetSeq())
		if r.KafkaPartition != nil {
			place = fmt.Sprint("partition ", r.GetKafkaPartition())
		}
		out = append(out, "most of the lag is in "+place+", so more members will not help: look for a hot key, "+
			"a stalled member or a record that always fails")
	}
	if advice := g.GetIdleAdvice(); advice != "" {
		out = append(out, advice)
	}
	if slices.ContainsFunc(g.GetPositions(), func(p *v1.GroupPositionInfo) bool {
		return p.GetKafkaOffset() < 0 && p.GetLag() > 0
	}) {
		out = append(out, "a partition with offset -1 has no commit, so all its records count as lag, "+
			"including those that auto.offset.reset=latest skips")
	}
	for _, m := range g.GetMembers() {
		if stall := time.Duration(m.GetStalledMs()) * time.Millisecond; stall >= stallWarning {
			out = append(
				out,
				fmt.Sprintf("member %s is stalled: it has committed nothing for %s while records wait; %s",
					memberText(g, m.GetMember()), stall.Round(time.Second), adviseStalled(g, m)),
			)
		}
	}
	return out
}

// adviseStalled says what to do about a stalled member. The commands are for its range or
// partition with the most lag.
func adviseStalled(g *v1.DescribeGroupResponse, m *v1.GroupMemberInfo) string {
	var worst *v1.GroupPositionInfo
	for _, p := range g.GetPositions() {
		if p.GetMember() == m.GetMember() && (worst == nil || p.GetLag() > worst.GetLag()) {
			worst = p
		}
	}
	if !g.GetKafka() {
		return fmt.Sprintf("if it is stuck, restart it or set a work timeout. `%s` shows a waiting record",
			shell.FormatGroupCommand("reset", g.GetTopic(), g.GetGroup(), "--skip", worst.GetRange(), "--dry-run"))
	}
	at := partition.Cursor{Number: worst.GetKafkaPartition(), Offset: max(worst.GetKafkaOffset(), 0)}
	skip := []string{"--skip", strconv.Itoa(int(at.Number))}
	if worst.GetKafkaOffset() < 0 {
		skip = []string{"--to", fmt.Sprintf("%d@OFFSET", at.Number)}
	}
	return fmt.Sprintf("check its log. `malachi consume %s --from %s -n 1 -o json` shows a waiting record. "+
		"If that always fails, stop the consumers, and run `%s`",
		g.GetTopic(), at, shell.FormatGroupCommand("reset", g.GetTopic(), g.GetGroup(), skip...))
}

// completeGroup completes the topic, then its groups.
func completeGroup(cmd *cobra.Command, args []string, word string) ([]cobra.Completion, cobra.ShellCompDirective) {
	if len(args) != 1 {
		return session.CompleteTopic(cmd, args, word)
	}
	var resp *v1.ListGroupsResponse
	err := session.With(cmd, func(s *session.Session) (err error) {
		resp, err = session.Call(cmd.Context(), s, "list groups", s.Groups().ListGroups,
			&v1.ListGroupsRequest{Topic: args[0], Prefix: word})
		return err
	})
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	var names []cobra.Completion
	for _, g := range resp.GetGroups() {
		if name := g.GetName(); terminal.Escape(name) == name { // the shell would print it unchanged
			names = append(names, name)
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

func newGroupReset(std terminal.Streams) *cobra.Command {
	var (
		to, skip    string
		target      skipTarget
		byTimestamp bool
		timestamp   time.Time
		reset       client.GroupReset
	)
	cmd := &cobra.Command{Use: "reset TOPIC GROUP", Short: "Reset a consumer group's position",
		Long: `Reset a consumer group's position. Creates the group if it does not exist.

Stop the members first, or pass --force. Running consumers then rejoin
automatically and continue from the new position. Kafka consumers must always
be stopped.

--to PARTITION@OFFSET is for Kafka groups, and changes only that partition.
Commas separate several, in ascending order.

--skip moves one range or Kafka partition past its first uncommitted record, and
needs the grant to read that record. With --dry-run, it only names the record.

The command that undoes the reset is printed, and is in the broker's log.`,
		Example: "  malachi group reset orders billing --to earliest --dry-run\n" +
			"  malachi group reset orders billing --to -2h\n" +
			"  malachi group reset orders billing --to 2@20000\n" +
			"  malachi group reset orders billing --skip 2", Args: flags.TopicAnd("group", 1),
		ValidArgsFunction: completeGroup}
	fl := cmd.Flags()
	fl.StringVar(&to, "to", "",
		"new `POSITION`: earliest, latest, a cursor, PARTITION@OFFSET, or an append time such as 2026-01-31 or -15m")
	fl.BoolVar(&byTimestamp, "by-timestamp", false, "compare --to with the records' own timestamps, as Kafka does")
	fl.StringVar(&skip, "skip", "", "skip one record, named by its `ID`, its range's ID or its Kafka partition")
	fl.BoolVar(&reset.Force, "force", false, "reset the group even if it has members")
	fl.BoolVar(&reset.DryRun, "dry-run", false, "show the result without changing the group")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		ctx, now, skips := cmd.Context(), time.Now(), fl.Changed("skip")
		switch {
		case skips && fl.Changed("to"):
			return exit.Usage("--to and --skip are mutually exclusive")
		case byTimestamp:
			if timestamp, err = values.Time(to, now); err != nil {
				return exit.Usage("--by-timestamp needs a time in --to: %w", err)
			}
		case skips:
			if target, err = parseSkipTarget(skip); err != nil {
				return err
			}
		case to == "":
			return exit.Usage("malachi group reset: --to is required, such as --to earliest")
		case strings.Contains(to, "@") && strings.Contains(to, ","):
			reset.To = client.Cursor(to) // the broker checks the offsets
		default:
			if reset.To, err = parsePosition("--to", to, now); err != nil {
				return err
			}
			flags.ReportAppendTime(std.Err, "--to", to, now)
		}
		return session.With(cmd, func(s *session.Session) error {
			if skips {
				resp, record, err := target.skip(ctx, s, std, args[0], args[1], reset)
				if err != nil {
					return err
				}
				if reset.DryRun {
					terminal.Say(std.Err, "would skip %s", record)
				} else {
					terminal.Say(std.Err, "skipped %s", record)
				}
				return showReset(std, out.Value, args[1], resp)
			}
			if byTimestamp {
				if reset.To, err = s.FindTimestamp(ctx, args[0], timestamp); err != nil {
					return exit.Failed(ctx, s.Server, "reset group", err)
				}
			}
			resp, err := s.ResetGroup(ctx, args[0], args[1], reset)
			if err != nil {
				return exit.Failed(ctx, s.Server, "reset group", err)
			}
			return showReset(std, out.Value, args[1], resp)
		})
	}
	return cmd
}

func showReset(std terminal.Streams, format, group string, resp *v1.ResetGroupResponse) error {
	reportUndo(std, resp.GetUndoCommand())
	return terminal.Show(std.Out, format, resp, func(row func(...any)) {
		row("GROUP", "LAG", "CURSOR")
		row(group, resp.Lag, resp.GetCursor())
	})
}

// reportUndo prints the command that undoes a change of a group, if there is one.
func reportUndo(std terminal.Streams, command string) {
	if command != "" {
		terminal.Say(std.Err, "to undo this, run: %s", command)
	}
}

func newGroupDelete(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "delete TOPIC GROUP",
		SuggestFor: []string{"delete", "rm", "remove", "drop"},
		Short:      "Delete a consumer group",
		Long: `Delete a consumer group and its committed position. The topic's records stay.
Stop the members first, or pass --force.

The command that undoes the deletion is printed, and is in the broker's log.`,
		Example:           "  malachi group delete orders billing",
		Args:              flags.TopicAnd("group", 1),
		ValidArgsFunction: completeGroup,
	}
	force := cmd.Flags().Bool("force", false, "delete the group even if it has members")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		resp, err := session.Call(ctx, s, "delete group", s.Groups().DeleteGroup, &v1.DeleteGroupRequest{
			Topic: args[0], Group: args[1], Force: *force,
		})
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "deleted group %s of %s", args[1], args[0])
		reportUndo(std, resp.GetUndoCommand())
		return nil
	})
	return cmd
}
