package admin

import (
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/offline"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

func newSegment(std terminal.Streams) *cobra.Command {
	return flags.Group("segment", "List segments; dump, verify and mend their files",
		newSegmentList(std), newSegmentResolve(std), offline.NewSegmentDump(std), offline.NewSegmentVerify(std), offline.NewSegmentRebuild(std))
}

// sliceText is a slice for people.
func sliceText(s *v1.KeySlice) string {
	return storage.Slice{Prefix: s.GetPrefix(), Depth: uint8(min(s.GetDepth(), storage.MaxDepth+1))}.String()
}

func newSegmentList(std terminal.Streams) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:               "list TOPIC",
		ValidArgsFunction: session.CompleteTopic,
		Aliases:           []string{"ls"},
		Short:             "List a topic's segments, or those in a data folder",
		Long: "List a topic's segments as the cluster knows them; or, with --data, the segment files in the data folder of a broker that does\n" +
			"not run, of one topic or of all. In a folder a file without a valid footer counts as open, and its end is not known.",
		Example: "  malachi segment list orders\n  malachi segment list --data malachi-data",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 && cmd.Flags().Changed("data") {
				return nil
			}
			return flags.OneArg("topic")(cmd, args)
		},
	}
	cmd.Flags().Var(flags.Path(&data, ""), "data", "look at the files in this data `FOLDER`, without a server")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var all *v1.ListSegmentsResponse
		var err error
		if cmd.Flags().Changed("data") {
			if cmd.Flags().Changed("server") {
				return exit.Usage("--data and --server exclude each other")
			}
			all, err = offline.ListDataDir(data, strings.Join(args, ""))
		} else {
			all, err = listClusterSegments(cmd, args[0])
		}
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
			row("SEGMENT", "STATE", "BASE", "END", "BYTES", "CREATED", "SEALED", "REASON", "COPIES", "INCOMING", "WANTED", "DIGEST", "LOST FROM")
			for _, g := range all.GetSegments() {
				row(g.GetId(), g.GetState(), g.GetBase(), g.End, g.Bytes, g.GetCreateTime(), g.GetSealTime(), g.GetSealReason(),
					strings.Join(g.GetReplicas(), ","), strings.Join(g.GetIncoming(), ","), targetReplicasText(g), g.GetDigest(), g.LostFrom)
			}
		})
	}
	return cmd
}

// targetReplicasText is empty where nobody says it: in a data folder.
func targetReplicasText(g *v1.Segment) string {
	if g.GetCopiesWanted() == 0 {
		return ""
	}
	return strconv.Itoa(int(g.GetCopiesWanted()))
}

func listClusterSegments(cmd *cobra.Command, topic string) (*v1.ListSegmentsResponse, error) {
	s, err := session.Open(cmd, client.Config{})
	if err != nil {
		return nil, err
	}
	defer s.Quit()
	all, page := &v1.ListSegmentsResponse{}, &v1.PageRequest{PageSize: listPage}
	for {
		resp, err := session.Ask(cmd.Context(), s, "list segments", api.ListSegments, &v1.ListSegmentsRequest{Topic: topic, Page: page})
		if err != nil {
			return nil, err
		}
		all.Segments = append(all.Segments, resp.GetSegments()...)
		if page.PageToken = resp.GetNextPageToken(); page.PageToken == "" {
			return all, nil
		}
	}
}

func newSegmentResolve(std terminal.Streams) *cobra.Command {
	var (
		lostFrom uint64
		giveUp   bool
	)
	cmd := &cobra.Command{
		Use:   "resolve TOPIC SEGMENT",
		Short: "Give up what no copy of a segment holds any more",
		Long: "Show what is left of a segment on every broker that should hold a copy; and, with --lost-from or --give-up, record as lost what nobody\n" +
			"holds any more. Readers are told of the loss, once, and go on behind it. There is no way back.\n\n" +
			"Of a sealed segment, exactly the batches are given up that are whole in no copy and not in the bucket; --lost-from names the first of\n" +
			"their offsets, as shown without it. What lies behind them stays. Of an open segment that can't be closed for want of votes,\n" +
			"--give-up closes it at what the other replicas hold. A broker that is only away stands against both: bring it back, or decommission it\n" +
			"if its disk is gone for good.",
		Example: "  malachi segment resolve orders 5f…/0000000000000000-0/3\n  malachi segment resolve orders 5f…/0000000000000000-0/3 --lost-from 1200",
		Args:    cobra.ExactArgs(2),
	}
	cmd.Flags().Var(flags.Count(&lostFrom, 0), "lost-from", "first `OFFSET` that is lost, as shown without it")
	cmd.Flags().BoolVar(&giveUp, "give-up", false, "close an open segment without the replicas whose brokers are decommissioned")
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
		resp, err := session.Call(cmd, "resolve segment", api.ResolveSegment, req)
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("BROKER", "REACHED", "VERIFIED BELOW", "INTACT", "FAULT")
			for _, c := range resp.GetCopies() {
				row(c.GetBroker(), c.GetReached(), c.VerifiedEnd, c.GetIntact(), c.GetFault())
			}
			row("")
			row(resp.GetAdvice())
		})
	}
	return cmd
}
