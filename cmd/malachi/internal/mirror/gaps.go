package mirror

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
)

func newAcceptGap(std terminal.Streams) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use: "accept-gap TOPIC...", Short: "Let stopped partitions continue without what they have missed",
		Long: `Let the partitions of a mirror continue that have stopped because the source has
deleted records or tombstones before they were copied. The command shows what
each partition lacks, and accepts only that: a later gap stops it again. A
running copier continues within seconds.`,
		Example:           "  malachi mirror accept-gap orders",
		ValidArgsFunction: session.CompleteTopic,
		RunE: func(cmd *cobra.Command, names []string) error {
			if len(names) == 0 {
				return exit.Usage("name the topics")
			}
			c, err := sourceFlags{}.open(cmd, nil, names...)
			if err != nil {
				return err
			}
			defer c.close()
			return c.acceptGaps(cmd.Context(), std, names, yes)
		},
	}
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

func (c *clusters) acceptGaps(ctx context.Context, std terminal.Streams, names []string, yes bool) error {
	mirrors, err := c.findMirrors(ctx, names)
	if err != nil {
		return err
	}
	var requests []*v1.ReportMirrorRequest
	for _, m := range mirrors {
		req := &v1.ReportMirrorRequest{Topic: m.GetTopic(), Uid: m.GetUid()}
		for _, p := range m.GetPartitions() {
			if mirror.IsGap(p.GetReport().GetStop()) {
				req.AcceptedGaps = append(req.AcceptedGaps, p.GetReport())
				c.log.tellOnce(describeGap(m.GetTopic(), p))
			}
		}
		if len(req.AcceptedGaps) > 0 {
			requests = append(requests, req)
		}
	}
	if len(requests) == 0 {
		return fmt.Errorf("no partition has stopped at a gap: see malachi mirror status: %w", exit.ErrNothingHere)
	}
	if err := flags.Confirm(ctx, std, yes, "Continue without these records?"); err != nil {
		return err
	}
	for i, req := range requests {
		_, err := session.Call(ctx, c.here, "accept the gaps of "+req.GetTopic(), c.here.Mirrors().ReportMirror, req)
		if err != nil && i > 0 {
			return fmt.Errorf("%w: repeat the command: %w", err, exit.ErrPartly)
		}
		if err != nil {
			return err
		}
		terminal.Say(std.Out, "accepted %s in topic %s", terminal.Count(len(req.AcceptedGaps), "gap"), req.GetTopic())
	}
	return nil
}

func describeGap(topic string, p *v1.MirrorPartition) string {
	at, report := place{topic, p.GetPartition()}, p.GetReport()
	switch {
	case report.GetStop() == v1.MirrorReport_TOMBSTONES_MISSED:
		return fmt.Sprintf("partition %s may lack tombstones, and then keeps the keys that they have deleted", at)
	case p.EndOffset == nil:
		return fmt.Sprintf("partition %s lacks offsets before %d", at, report.GetStopOffset())
	}
	return fmt.Sprintf("partition %s lacks the offsets %d to %d", at, p.GetEndOffset(), report.GetStopOffset()-1)
}
