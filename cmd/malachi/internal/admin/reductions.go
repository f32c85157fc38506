package admin

import (
	"fmt"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// confirmsHelp explains the confirmation of the commands that can make a topic keep less.
const confirmsHelp = `If a topic would keep fewer records, a terminal asks first. Without a terminal,
the change is applied and those topics are listed. A topic with deletion
protection then keeps its records for another day, unless you pass --yes. A
compacted topic keeps its inherited retention until the change is confirmed.`

// reportChange prints the topics that keep less after a change, and the warnings about its result.
// repeat is the command that confirms it.
func reportChange(std terminal.Streams, r *v1.Reductions, warnings []string, repeat string) {
	reportReductions(std, r, "will keep")
	if n := r.GetHeldCount(); n > 0 {
		terminal.Say(std.Err, "malachi: deletion is held in %s: to lose nothing, change the setting back during the "+
			"hold; to delete now, %s", terminal.Count(n, "topic"), repeat)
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
			row(t.GetTopic(), t.GetDeletionProtection(), t.GetBefore(), t.GetAfter(),
				describeHoldEnd(t.GetHoldEndTime(), t.GetHeldUntilConfirmed()))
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
	row()
	row("Keeps: " + t.GetKeeps())
	if end := t.GetHoldEndTime(); end != nil || t.GetHeldUntilConfirmed() {
		row(fmt.Sprintf("Deletion is held until %s. To delete now, run `malachi topic bind %s %s --yes`.",
			describeHoldEnd(end, t.GetHeldUntilConfirmed()), t.GetName(), t.GetPolicy()))
	}
}

// describeHoldEnd completes "held until …".
func describeHoldEnd(end *timestamppb.Timestamp, untilConfirmed bool) string {
	if untilConfirmed {
		return "confirmed"
	}
	return terminal.Cell(end)
}
