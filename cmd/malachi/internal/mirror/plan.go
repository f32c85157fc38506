package mirror

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// showPlan prints what a run would do.
func (c *clusters) showPlan(ctx context.Context, w io.Writer, f runFlags) error {
	mirrors, err := c.findMirrors(ctx, nil)
	if err != nil {
		return err
	}
	a, err := assessor{clusters: c, policy: f.policy}.assess(ctx, mirrors)
	if err != nil {
		return err
	}
	cluster := c.described.Load()
	c.tellUnmatched(cluster, c.selected)
	if len(selectTopics(cluster, c.selected)) == 0 {
		return fmt.Errorf("no topic that the source shows to this user matches --topics: %w", exit.ErrNothingHere)
	}
	slices.SortFunc(a.topics, func(a, b *assessedTopic) int { return cmp.Compare(a.name, b.name) })
	rows := [][]any{{"TOPIC", "PARTITIONS", "OFFSETS", "GROUPS", "ACTION"}}
	var notes []string
	for _, t := range a.topics {
		var offsets int64
		for _, b := range t.bounds {
			offsets += max(b.High-b.Start, 0)
		}
		rows = append(rows, []any{t.name, len(t.bounds), offsets, len(t.commits), t.planAction()})
		if t.mirror == nil && t.refusal == nil {
			t.list = slices.DeleteFunc(t.list, func(f finding) bool { return f.kind == kindNotCopied })
			notes = append(notes, t.name+" gets "+formatSettings(dropDefaults(chooseOverrides(t.settings))))
		}
		if groups := slices.Sorted(maps.Keys(t.commits)); len(groups) > 0 {
			notes = append(notes, t.name+" has the groups "+strings.Join(groups, ", "))
		}
	}
	if ignored := c.settings.Ignored; len(ignored) > 0 {
		notes = append(notes, "Ignored in the properties file: "+strings.Join(ignored, ", "))
	}
	return showRows(w, rows, append(notes, formatFindings(a.listFindings())...))
}

func showRows(w io.Writer, rows [][]any, notes []string) error {
	err := terminal.ShowTable(w, func(row func(...any)) {
		for _, cells := range rows {
			row(cells...)
		}
	})
	if len(notes) > 0 {
		terminal.Say(w, "")
	}
	for _, note := range notes {
		terminal.Say(w, "%s", note)
	}
	return err
}

// planAction returns what a copier would do with the topic.
func (t *assessedTopic) planAction() string {
	state := t.mirror.GetOrigin().GetState()
	switch {
	case isTemporary(t.refusal):
		return "wait"
	case t.refusal != nil:
		return "skip"
	case t.mirror == nil:
		return "create"
	case state != v1.TopicMirror_COPYING:
		return "skip: it is " + strings.ToLower(state.String())
	case slices.ContainsFunc(t.list, func(f finding) bool { return f.kind.effect == prevents }):
		return "stop"
	}
	return "continue"
}
