package admin

import (
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/offline"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

func newSegment(std terminal.Streams, deps broker.Deps) *cobra.Command {
	return flags.Group("segment", "List, inspect and repair segments",
		newSegmentList(std), newSegmentResolve(std), offline.NewSegmentDump(std),
		offline.NewSegmentVerify(std, deps), offline.NewSegmentRebuild(std))
}

// sliceText formats a slice as bits and depth, such as 10/2.
func sliceText(s *v1.KeySlice) string {
	return storage.Slice{Prefix: s.GetPrefix(), Depth: uint8(min(s.GetDepth(), storage.MaxDepth+1))}.String()
}

func newSegmentList(std terminal.Streams) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:               "list TOPIC",
		ValidArgsFunction: session.CompleteTopic,
		Aliases:           []string{"ls"},
		Short:             "List the segments of a topic or a data directory",
		Long: `List a topic's segments from the cluster's metadata. The topic .transactions
holds the staged records of transactions.

With --data, list the segment files of a stopped broker instead; TOPIC is then
optional. A file without a valid footer is shown as open, without an end.`,
		Example: "  malachi segment list orders\n  malachi segment list --data malachi-data",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 && cmd.Flags().Changed("data") {
				return nil
			}
			return flags.OneArg("topic")(cmd, args)
		},
	}
	cmd.Flags().Var(flags.Path(&data, ""), "data", "data directory `DIR` of a stopped broker")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var all *v1.ListSegmentsResponse
		var err error
		if cmd.Flags().Changed("data") {
			if cmd.Flags().Changed("server") {
				return exit.Usage("--data and --server are mutually exclusive")
			}
			all, err = offline.ListDataDir(data, strings.Join(args, ""))
		} else {
			all, err = listClusterSegments(cmd, args[0])
		}
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
			row("SEGMENT", "STATE", "BASE", "END", "BYTES", "CREATED", "SEALED", "REASON", "REPLICAS", "INCOMING",
				"TARGET", "DIGEST", "LOST FROM")
			for _, g := range all.GetSegments() {
				row(g.GetId(), g.GetState(), g.GetBase(), g.End, g.Bytes, g.GetCreateTime(), g.GetSealTime(),
					g.GetSealReason(),
					strings.Join(g.GetReplicas(), ","), strings.Join(g.GetIncoming(), ","), targetReplicasText(g),
					g.GetDigest(), g.LostFrom)
			}
		})
	}
	return cmd
}

// targetReplicasText formats the target replica count, which is unknown in an offline listing.
func targetReplicasText(g *v1.Segment) string {
	if g.GetCopiesWanted() == 0 {
		return ""
	}
	return strconv.Itoa(int(g.GetCopiesWanted()))
}

func listClusterSegments(cmd *cobra.Command, topic string) (*v1.ListSegmentsResponse, error) {
	all := &v1.ListSegmentsResponse{}
	req := &v1.ListSegmentsRequest{Topic: topic, Page: &v1.PageRequest{PageSize: listPage}}
	err := session.With(cmd, func(s *session.Session) error {
		for page, err := range session.Pages(cmd.Context(), s, "list segments", s.Admin().ListSegments, req) {
			if err != nil {
				return err
			}
			all.Segments = append(all.Segments, page.GetSegments()...)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return all, nil
}

func newSegmentResolve(std terminal.Streams) *cobra.Command {
	var (
		lostFrom uint64
		giveUp   bool
	)
	cmd := &cobra.Command{
		Use:   "resolve TOPIC SEGMENT",
		Short: "Declare the unrecoverable records of a segment lost",
		Long: `Show the state of each replica of a segment. With --lost-from or --give-up,
declare its unrecoverable records lost. Consumers get one LOST gap and continue
after it. This cannot be undone.

For a sealed segment, --lost-from discards only the batches that are intact in
no replica and not in the bucket. Run the command without flags to get the
offset. For an open segment with too few replicas to be sealed, --give-up seals
it at the end of the remaining ones.

Both flags are refused while a broker with a replica is offline. Restart that
broker, or decommission it if its disk is permanently lost.`,
		Example: "  malachi segment resolve orders 5f…/0000000000000000-0/3\n" +
			"  malachi segment resolve orders 5f…/0000000000000000-0/3 --lost-from 1200",
		Args: flags.ArgsBetween(2, 2),
	}
	cmd.Flags().Var(flags.Count(&lostFrom, 0), "lost-from", "first lost `OFFSET` of a sealed segment")
	cmd.Flags().BoolVar(&giveUp, "give-up", false,
		"seal an open segment without the replicas of decommissioned brokers")
	cmd.MarkFlagsMutuallyExclusive("lost-from", "give-up")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if _, err := offline.ParseSegmentID(args[1]); err != nil {
			return err
		}
		req := &v1.ResolveSegmentRequest{Topic: args[0], Segment: args[1], GiveUp: giveUp}
		if cmd.Flags().Changed("lost-from") {
			req.LostFrom = &lostFrom
		}
		resp, err := session.CallAdmin(cmd, "resolve segment", api.ResolveSegment, req)
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("BROKER", "REACHED", "VERIFIED BELOW", "INTACT", "ERROR")
			for _, c := range resp.GetCopies() {
				row(c.GetBroker(), c.GetReached(), c.VerifiedEnd, c.GetIntact(), c.GetFault())
			}
			row("")
			row(resp.GetAdvice())
		})
	}
	return cmd
}
