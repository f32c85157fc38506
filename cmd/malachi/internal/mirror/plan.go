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
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// showPlan prints what a run would do.
func (c *clusters) showPlan(ctx context.Context, w io.Writer, selected patterns) error {
	cluster, err := c.describeSource(ctx, nil, session.CallTimeout)
	if err != nil {
		return err
	}
	c.tellUnmatched(cluster, selected)
	names := selectTopics(cluster, selected)
	if len(names) == 0 {
		return fmt.Errorf("no topic that the source shows to this user matches --topics: %w", exit.ErrNothingHere)
	}
	settings := c.source.ReadConfigs(ctx, names)
	commits, err := c.readCommits(ctx, names)
	c.log.warn(ctx, "the plan lacks groups", err)
	rows := [][]any{{"TOPIC", "PARTITIONS", "OFFSETS", "GROUPS", "ACTION"}}
	var notes []string
	for _, name := range names {
		found, offsets := cluster.Topics[name], int64(0)
		failure := cmp.Or(found.Err, settings[name].Err)
		for _, b := range c.source.ReadBounds(ctx, found.Partitions) {
			offsets, failure = offsets+b.High-b.Start, cmp.Or(failure, b.Err)
		}
		action, err := c.planAction(ctx, name, cluster)
		if err != nil {
			return err
		}
		if failure != nil {
			rows = append(rows, []any{name, len(found.Partitions), "", "", "wait: " + exit.Message(failure)})
			continue
		}
		rows = append(rows, []any{name, len(found.Partitions), offsets, len(commits[name]), action})
		if action == "create" {
			notes = append(notes, describeOverrides(name, settings[name])...)
		}
		if groups := slices.Sorted(maps.Keys(commits[name])); len(groups) > 0 {
			notes = append(notes, name+" has the groups "+strings.Join(groups, ", "))
		}
	}
	if ignored := c.settings.Ignored; len(ignored) > 0 {
		notes = append(notes, "Ignored in the properties file: "+strings.Join(ignored, ", "))
	}
	return showRows(w, rows, notes)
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

func (c *clusters) planAction(ctx context.Context, name string, cluster *source.Cluster) (string, error) {
	found, err := c.listMirrors(ctx, name)
	switch code := exit.Code(err); {
	case code == exit.NotFound:
		return "create", nil
	case code == exit.WrongUsage, code == exit.Denied:
		return "skip: " + exit.Message(err), nil
	case err != nil:
		return "", err
	case len(found) == 0:
		return "skip: a topic that is not a mirror has this name", nil
	}
	origin := found[0].GetOrigin()
	identity, _ := cluster.Identify(name) // the caller shows the topic's error
	switch {
	case origin.GetState() != v1.TopicMirror_COPYING:
		return "skip: it is " + strings.ToLower(origin.GetState().String()), nil
	case copier.Identify(origin, identity, 0) == v1.MirrorReport_SOURCE_REPLACED:
		return "stop: it mirrors another cluster or topic", nil
	}
	return "continue", nil
}

func describeOverrides(name string, settings source.Configs) []string {
	chosen, left := chooseOverrides(settings), map[string]string{}
	for _, setting := range slices.Concat(settings.Own, []string{override.NameBytes}) {
		if value := settings.Values[setting]; value != "" && value != chosen[setting] {
			left[setting] = value
		}
	}
	notes := []string{name + " gets " + formatSettings(chosen)}
	if len(left) > 0 {
		notes = append(notes, name+" leaves out "+formatSettings(left))
	}
	return notes
}
