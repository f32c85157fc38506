package admin

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
)

// sealTimeout bounds calls that seal or trim every range of a topic.
const sealTimeout = 5 * time.Minute

func newTopicRoll(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "roll TOPIC", SuggestFor: []string{"seal", "rotate"},
		Short: "Seal a topic's open segments",
		Long: `Seal a topic's open segments, so that retention and tiering apply to their
records. Empty segments stay open. Producers and consumers keep running.`,
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.Output(cmd, "output format", "none", "json", "yaml")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		resp, err := session.CallWithTimeout(ctx, s, sealTimeout, "roll topic", s.Admin().RollTopic,
			&v1.RollTopicRequest{Topic: args[0]})
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "sealed %s of topic %s", terminal.Count(int(resp.GetSegments()), "segment"), args[0])
		if out.Value == "none" {
			return nil
		}
		return terminal.Show(std.Out, out.Value, resp, nil)
	})
	return cmd
}

func newTopicTrim(std terminal.Streams) *cobra.Command {
	var (
		req    v1.TrimTopicRequest
		before string
		yes    bool
	)
	cmd := &cobra.Command{
		Use: "trim TOPIC", SuggestFor: []string{"truncate", "clear", "delete-records"},
		Short: "Delete a topic's oldest records",
		Long: `Delete a topic's oldest records. This cannot be undone, and needs confirmation
or --yes.

--before deletes the records that were appended before a time, and --all those
that exist when the trim begins. Consumers that had not read them get a gap.
A segment's space is freed when all of its records are deleted.`,
		Example: `  malachi topic trim orders --before 2026-01-01T00:00Z --dry-run
  malachi topic trim orders --before -30d
  malachi topic trim orders --all --yes`,
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	fl := cmd.Flags()
	fl.StringVar(&before, "before", "", "a `time`, such as 2026-01-01T00:00Z or -30d")
	fl.BoolVar(&req.All, "all", false, "delete all records")
	fl.BoolVar(&req.DryRun, "dry-run", false, "show what would be deleted")
	fl.BoolVarP(&yes, "yes", "y", false, "skip the confirmation")
	out := flags.Output(cmd, "output format", "none", "json", "yaml")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req.Topic = args[0]
		if req.All == fl.Changed("before") {
			return exit.Usage("pass either --before TIME or --all")
		}
		if !req.All {
			at, err := values.Time(before, time.Now())
			if err != nil {
				return exit.Usage("--before %q: %w", before, err)
			}
			req.Before = timestamppb.New(at)
		}
		if !req.DryRun && !yes {
			if err := confirmTrim(cmd, std, &req); err != nil {
				return err
			}
		}
		resp, err := callTrim(cmd, &req)
		if err != nil {
			return err
		}
		verb := "deleted"
		if req.DryRun {
			verb = "would delete"
		}
		terminal.Say(std.Err, "%s %s", verb, describeTrim(&req, resp))
		if n := int(resp.GetHiddenOffsets()); n > 0 {
			terminal.Say(std.Err, "the bytes of up to %s stay until retention or a later trim deletes the rest of "+
				"their segments; `malachi topic erase` removes a key sooner", terminal.Count(n, "deleted record"))
		}
		if out.Value == "none" {
			return nil
		}
		return terminal.Show(std.Out, out.Value, resp, nil)
	}
	return cmd
}

// confirmTrim shows a dry run, and binds req to the topic's UID in case the name is reused.
func confirmTrim(cmd *cobra.Command, std terminal.Streams, req *v1.TrimTopicRequest) error {
	if err := flags.MustConfirm(std, false); err != nil {
		return err
	}
	plan, err := callTrim(cmd, &v1.TrimTopicRequest{
		Topic: req.GetTopic(), Before: req.GetBefore(), All: req.GetAll(), DryRun: true,
	})
	if err != nil {
		return err
	}
	req.Uid = plan.GetUid()
	return flags.Confirm(cmd.Context(), std, false, "Delete "+describeTrim(req, plan)+"? This cannot be undone.")
}

func callTrim(cmd *cobra.Command, req *v1.TrimTopicRequest) (resp *v1.TrimTopicResponse, err error) {
	err = session.With(cmd, func(s *session.Session) (err error) {
		resp, err = session.CallWithTimeout(cmd.Context(), s, sealTimeout, "trim topic", s.Admin().TrimTopic, req)
		return err
	})
	return resp, err
}

func describeTrim(req *v1.TrimTopicRequest, resp *v1.TrimTopicResponse) string {
	text := fmt.Sprintf("%s of topic %s: %s (%s)", terminal.Count(int(resp.GetOffsets()), "record"), req.GetTopic(),
		terminal.Count(int(resp.GetDeleted().GetSegments()), "segment"), terminal.Size(resp.GetDeleted().GetBytes()))
	if resp.GetOffsets() > 0 { // control batches take offsets too
		text = "up to " + text
	}
	if n := int(resp.GetOpenSegments()); n > 0 {
		text += " and " + terminal.Count(n, "open segment")
	}
	if req.GetBefore() != nil {
		text += " from before " + req.GetBefore().AsTime().Local().Format(time.RFC3339)
	}
	return text
}
