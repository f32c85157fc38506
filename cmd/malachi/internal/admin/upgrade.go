package admin

import (
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func newTopicUpgrade(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "upgrade TOPIC", Short: "Make an older topic behave like a new one with the same settings",
		Long: `Make a topic behave like a new topic with the same settings. A topic from an
earlier version can lack newer defaults, or ignore some of its settings.
"malachi topic describe" lists these legacy behaviors.

The upgrade can affect running clients or delete records, so it lists its risks,
and needs confirmation or --yes. A topic with deletion protection keeps its
records for another day.`,
		Example: "  malachi topic upgrade orders --dry-run\n  malachi topic upgrade orders --yes",
		Args:    flags.OneArg("topic"), ValidArgsFunction: session.CompleteTopic,
	}
	review := addReview(cmd, std)
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &v1.UpdateTopicRequest{Name: args[0], Upgrade: true, AllowHold: true}
		previewed, err := session.CallAdmin(cmd, "preview the upgrade", api.PreviewTopic,
			&v1.PreviewTopicRequest{Update: req})
		if err != nil {
			return err
		}
		if review.dryRun {
			return review.show(out.Value, previewed)
		}
		if _, err := review.confirm(previewed); err != nil {
			return err
		}
		req.Previewed = review.previewed
		resp, err := session.CallAdmin(cmd, "upgrade topic", api.UpdateTopic, req)
		if err != nil {
			return err
		}
		reportReductions(std, resp.GetReductions(), "will keep")
		if resp.GetReductions().GetHeldCount() > 0 {
			terminal.Say(std.Err, "malachi: deletion is held: to lose nothing, remove or raise the override that now "+
				"applies with `malachi topic override`, before the hold ends")
		}
		reportWarnings(std, resp.GetTopic().GetWarnings())
		terminal.Say(std.Err, "topic %s is up to date", args[0])
		return terminal.Show(std.Out, out.Value, resp, topicTable(resp.GetTopic()))
	}
	return cmd
}

// addLegacyRows lists how a topic differs from a new one with the same settings.
func addLegacyRows(t *v1.Topic, row func(...any)) {
	if len(t.GetLegacyBehaviors()) == 0 {
		return
	}
	row()
	row("LEGACY BEHAVIOR", "THE TOPIC NOW", "AFTER AN UPGRADE")
	for _, l := range t.GetLegacyBehaviors() {
		row(l.GetSetting(), l.GetCurrent(), l.GetUpgraded())
	}
	row()
	row("To bring the topic up to date, run `malachi topic upgrade " + t.GetName() + "`.")
}
