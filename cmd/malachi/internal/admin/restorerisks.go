package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// planWithRisks returns the plan of a restore. Risks and rewound positions depend on a time that
// all topics reach, so a restore that can have them is planned again with that time.
func planWithRisks(
	ctx context.Context, s *session.Session, f restoreFlags, std terminal.Streams,
) (*v1.PlanRestoreResponse, error) {
	plan, err := planRestore(ctx, s, f, nil, std)
	if err != nil {
		return nil, err
	}
	if plan.GetCompleteTime() == nil && f.rewindGroups {
		return nil, exit.Usage("--rewind-groups needs a backup with watermarks, and the source wrote none: " +
			"omit it, and use `malachi group reset`")
	}
	if f.rewindsKnown {
		f.rewindTime = plan.GetRewindTime()
	}
	isTransactional := func(t *v1.RestorableTopic) bool { return t.GetTransactions() != nil }
	if plan.GetCompleteTime() == nil || (!f.rewindGroups && !slices.ContainsFunc(plan.GetTopics(), isTransactional)) {
		return planRewind(ctx, s, f, plan, std)
	}
	if f.topic != "" { // its transactions and the output of its groups also depend on the others
		all := f
		all.topic, all.as = "", ""
		if plan, err = planRestore(ctx, s, all, nil, std); err != nil {
			return nil, err
		}
	}
	complete := plan.GetCompleteTime()
	if plan, err = planRestore(ctx, s, f, complete, std); err != nil {
		return nil, err
	}
	plan.CompleteTime, plan.TransactionAdvice = complete, ""
	plan.RewindTime = cmp.Or(f.rewindTime, plan.GetRewindTime())
	return plan, nil
}

// planRewind plans a restore without risks again, if the default rewind can concern its groups.
func planRewind(
	ctx context.Context, s *session.Session, f restoreFlags, plan *v1.PlanRestoreResponse, std terminal.Streams,
) (*v1.PlanRestoreResponse, error) {
	hasGroups := func(t *v1.RestorableTopic) bool { return t.GetGroups() > 0 }
	if f.rewindTime == nil || !slices.ContainsFunc(plan.GetTopics(), hasGroups) {
		return plan, nil
	}
	plan, err := planRestore(ctx, s, f, nil, std)
	if err != nil {
		return nil, err
	}
	plan.RewindTime = f.rewindTime // a source that still runs can have a newer one by now
	return plan, nil
}

// chooseEarlier returns nil if either time is unset.
func chooseEarlier(a, b *timestamppb.Timestamp) *timestamppb.Timestamp {
	if a == nil || (b != nil && a.AsTime().Before(b.AsTime())) {
		return a
	}
	return b
}

func formatBackupTime(t *timestamppb.Timestamp) string {
	if t.GetSeconds() == 0 {
		return "unknown"
	}
	return t.AsTime().Format(time.RFC3339)
}

// describeCompleteness says what a plan may lack, and where its groups resume.
func describeCompleteness(plan *v1.PlanRestoreResponse, f restoreFlags) (lines []string) {
	rewinds := f.rewindGroups
	var complete *timestamppb.Timestamp
	topics, gaps, groups := 0, 0, uint64(0)
	for _, t := range plan.GetTopics() {
		if t.GetNotRestorable() != "" || t.GetDeleted() {
			continue
		}
		if topics++; topics == 1 {
			complete = t.GetCompleteTime()
		}
		complete = chooseEarlier(complete, t.GetCompleteTime())
		groups += t.GetGroups()
		if t.GetEndsWithGap() {
			gaps++
		}
	}
	if complete != nil {
		lines = append(lines, "The restorable topics are complete until "+formatBackupTime(complete)+".")
	} else if topics > 0 {
		lines = append(lines, "The bucket does not show until when all topics are complete.")
	}
	if gaps > 0 {
		lines = append(lines, fmt.Sprintf("The last records of %s may be lost, so native consumers get a LOST gap.",
			terminal.Count(gaps, "topic")))
	}
	switch {
	case groups == 0 && rewinds:
		lines = append(lines, "The bucket has no consumer group to rewind.")
	case groups == 0:
	case rewinds && plan.GetCompleteTime().GetSeconds() == 0:
		lines = append(lines, "WARNING: all consumer groups restart at the earliest record.",
			explainRestart(plan))
	case rewinds:
		lines = append(lines, "Consumer groups resume as of "+formatBackupTime(plan.GetCompleteTime())+".")
	case f.rewindTime.GetSeconds() > 0:
		lines = append(lines, "Consumer groups resume as of "+formatBackupTime(f.rewindTime)+".")
	case gaps > 0, f.rewindsKnown && f.rewindTime == nil: // the source wrote no watermarks
		lines = append(lines, "Consumer groups can skip input whose output is lost. --rewind-groups prevents that.")
	}
	return lines
}

// explainRestart says why no time is known to which groups can be rewound.
func explainRestart(plan *v1.PlanRestoreResponse) string {
	const maxNamed = 5
	names := slices.Clone(plan.GetMissingTopics())
	for _, t := range plan.GetTopics() {
		if !t.GetDeleted() && t.GetCompleteTime() == nil {
			names = append(names, cmp.Or(t.GetName(), t.GetUid()))
		}
	}
	if len(names) > maxNamed {
		names = append(names[:maxNamed], "others")
	}
	return "No watermark shows a complete backup of " + cmp.Or(strings.Join(names, ", "), "all topics") +
		". To repeat less, add the missing objects first, or omit --rewind-groups and use `malachi group reset`."
}

// describeRisks returns a line for each risk of a topic.
func describeRisks(t *v1.RestorableTopic) (lines []string) {
	for _, torn := range t.GetRisks().GetTorn() {
		line := fmt.Sprintf("transactions may be torn from offset %d of range %s", torn.GetFrom(), torn.GetRange())
		if torn.GetCursor() != "" {
			line += " (cursor " + torn.GetCursor() + ")"
		}
		lines = append(lines, line)
	}
	for _, g := range t.GetRisks().GetGroups() {
		lines = append(lines, "group "+g.GetGroup()+": "+g.GetWhy())
	}
	return lines
}

// describeRewind returns a line for each group that can skip input despite the default rewind.
func describeRewind(t *v1.RestorableTopic) (lines []string) {
	for _, g := range t.GetRewindRemarks() {
		lines = append(lines, "group "+g.GetGroup()+": "+g.GetWhy())
	}
	return lines
}

// riskError is a problem of a restore that has restored all that the bucket has.
type riskError struct{ topic, text string }

func (e riskError) Error() string { return "topic " + e.topic + ": " + e.text }
