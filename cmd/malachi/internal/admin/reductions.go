package admin

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// confirmsHelp explains the confirmation of the commands that can make a topic keep less.
const confirmsHelp = `If a topic would keep fewer records, a terminal asks first. Without a terminal,
the change is applied and those topics are listed. A topic with deletion
protection then keeps its records for another day, unless you pass --yes.`

// confirmReductions asks on a terminal if a change makes topics keep less. It reports whether the
// user has confirmed that, by the answer or by yes.
func confirmReductions(cmd *cobra.Command, std terminal.Streams, yes bool, req *v1.PreviewPolicyRequest) (bool, error) {
	if yes || !terminal.Is(std.In) {
		return yes, nil
	}
	req.ConfirmDeletion, req.OnlyReductions = true, true
	resp, err := session.CallAdmin(cmd, "preview the change", api.PreviewPolicy, req)
	if err != nil || resp.GetReductions().GetCount() == 0 {
		return false, err
	}
	reportReductions(std, resp.GetReductions(), "would keep")
	reportWarnings(std, resp.GetWarnings())
	return true, flags.Confirm(cmd.Context(), std, false, "Apply the change? Deleted records cannot be recovered.")
}

// reportChange prints the topics that keep less after a change, and the warnings about its result.
// repeat is the command that confirms it.
func reportChange(std terminal.Streams, r *v1.Reductions, warnings []string, repeat string) {
	reportReductions(std, r, "will keep")
	if n := r.GetHeldCount(); n > 0 {
		terminal.Say(std.Err, "malachi: deletion is held in %s: to lose nothing, change the setting back before the "+
			"hold ends; to delete now, %s", terminal.Count(n, "protected topic"), repeat)
	}
	reportWarnings(std, warnings)
}

func reportTopicChange(std terminal.Streams, resp *v1.UpdateTopicResponse) {
	t := resp.GetTopic()
	reportChange(std, resp.GetReductions(), t.GetWarnings(),
		fmt.Sprintf("run `malachi topic bind %s %s --yes`", t.GetName(), t.GetPolicy()))
}

func reportReductions(std terminal.Streams, r *v1.Reductions, verb string) {
	if r.GetCount() > 0 {
		terminal.Say(std.Err, "malachi: %s %s fewer records:", terminal.Count(r.GetCount(), "topic"), verb)
		_ = terminal.ShowTable(std.Err, reductionTable(r)) // the change does not depend on stderr
	}
	if r.GetIncomplete() {
		terminal.Say(std.Err, "malachi: a metadata shard is unavailable, so other topics may be affected too")
	}
}

func reductionTable(r *v1.Reductions) func(row func(...any)) {
	return func(row func(...any)) {
		row("TOPIC", "PROTECTED", "KEEPS NOW", "AFTER THE CHANGE", "HELD UNTIL")
		for _, t := range r.GetTopics() {
			row(t.GetTopic(), t.GetDeletionProtection(), t.GetBefore(), t.GetAfter(), t.GetHoldEndTime())
		}
		if more := int(r.GetCount()) - len(r.GetTopics()); more > 0 {
			row(fmt.Sprintf("and %d more", more))
		}
	}
}

func reportWarnings(std terminal.Streams, warnings []string) {
	for _, w := range warnings {
		terminal.Say(std.Err, "malachi: warning: %s", w)
	}
}

// addKeepingRows says which records a topic keeps.
func addKeepingRows(t *v1.Topic, row func(...any)) {
	if t.GetKeeps() == "" { // an older broker
		return
	}
	row()
	row("Keeps: " + t.GetKeeps())
	if end := t.GetHoldEndTime(); end != nil {
		row(fmt.Sprintf("Deletion is held until %s. To delete now, run `malachi topic bind %s %s --yes`.",
			terminal.Cell(end), t.GetName(), t.GetPolicy()))
	}
}

// confirmUnprotect asks on a terminal if removing a topic's protection would end a hold.
func confirmUnprotect(cmd *cobra.Command, std terminal.Streams, yes bool, topic string) error {
	if yes || !terminal.Is(std.In) {
		return nil
	}
	resp, err := session.CallAdmin(cmd, "describe topic", api.DescribeTopic,
		&v1.DescribeTopicRequest{Name: topic, Page: &v1.PageRequest{PageSize: 1}})
	if err != nil || resp.GetTopic().GetHoldEndTime() == nil {
		return err
	}
	return flags.Confirm(cmd.Context(), std, false, fmt.Sprintf("Deletion is held in topic %s. Without protection, "+
		"it keeps only %s from now on. Remove the protection?", topic, resp.GetTopic().GetKeeps()))
}
