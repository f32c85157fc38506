package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
)

func newMoveGroup(std terminal.Streams, network machine.Network) *cobra.Command {
	var f sourceFlags
	cmd := &cobra.Command{
		Use: "move-group GROUP --from FILE", Short: "Copy a stopped group's offsets, also after a promotion",
		Long: `Copy the offsets of a consumer group that has stayed in the source. Stop its
consumers first, and start them here afterwards.

The group must have no members on either side, and no commit here. Its offsets
stop where the copy of each promoted partition ends. A topic that was promoted
with --source-lost is refused. Without --topics, the group moves in all topics
in which it has offsets.`,
		Example: "  malachi mirror move-group billing --from kafka.properties",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) != 1 || args[0] == "" || f.from == "" {
				return exit.Usage("name one group, and the source with --from FILE")
			}
			c, err := f.open(cmd, network)
			if err != nil {
				return err
			}
			defer c.close()
			c.mayRetry.Store(true)
			return c.moveGroup(cmd.Context(), std.Out, args[0])
		},
	}
	f.add(cmd)
	return cmd
}

// moveGroup checks all topics before it changes the first, so that a refusal leaves the group
// whole.
func (c *clusters) moveGroup(ctx context.Context, w io.Writer, name string) error {
	commits, err := c.readStoppedGroup(ctx, name)
	if err != nil {
		return err
	}
	mirrors, err := c.findMirrors(ctx, slices.Collect(maps.Keys(commits)))
	for _, m := range mirrors {
		err = errors.Join(err, c.checkMovable(ctx, m, name, commits[m.GetTopic()][name]))
	}
	if err != nil {
		return fmt.Errorf("group %s is not moved (--topics can exclude a topic): %w", name, err)
	}
	for i, m := range mirrors {
		topic := m.GetTopic()
		refused, err := c.copyGroups(ctx, topic, m.GetUid(), commits[topic], afterPromotion)
		if refusal := refused[name]; refusal != nil {
			err = refuse("topic %s: %s", topic, explainRefusal(topic, name, refusal))
		}
		if err != nil && i > 0 {
			return fmt.Errorf("%w: repeat the command: %w", err, exit.ErrPartly)
		}
		if err != nil {
			return err
		}
		terminal.Say(w, "moved group %s in topic %s", name, topic)
		offsets := commits[topic][name]
		if !slices.Equal(offsets, mirror.LimitToCopy(offsets, m.GetCopiedEndOffsets())) {
			c.log.tell("topic "+topic, "the group stops at the copied end, so it repeats any late records")
		}
	}
	return nil
}

// readStoppedGroup returns the last commits of a group that has no members in the source.
func (c *clusters) readStoppedGroup(ctx context.Context, name string) (commits source.Commits, _ error) {
	if _, err := c.describeSource(ctx, nil, promotePatience); err != nil {
		return nil, err
	}
	var hasMembers source.Groups
	err := c.retrySource(ctx, nil, func(*source.Cluster) (err error) {
		isNamed := func(other string) bool { return other == name }
		commits, hasMembers, err = c.source.ReadCommits(ctx, isNamed, c.selected.Matches)
		return err
	})
	switch {
	case err != nil:
		return nil, err
	case hasMembers[name]:
		return nil, refuse("group %s still runs in the source: stop its consumers first", name)
	case len(commits) == 0:
		return nil, fmt.Errorf("the source shows no offsets of group %s in the selected topics: check the name, and "+
			"that this user may describe the group: %w", name, exit.ErrNothingHere)
	}
	return commits, nil
}

func (c *clusters) checkMovable(ctx context.Context, m *v1.Mirror, name string, offsets []group.Offset) error {
	needed := int(offsets[len(offsets)-1].Partition) + 1 // they are in the order of their partitions
	switch {
	case m.GetSourceLost():
		return refuse("topic %s was promoted with --source-lost, so the source's offsets could skip work: use "+
			"`malachi group reset`", m.GetTopic())
	case slices.Contains(m.GetMovedGroups(), name):
		return refuse("topic %s: %s", m.GetTopic(), explainMoved(m.GetTopic(), name))
	case needed > len(m.GetPartitions()) && isPromoted(m):
		return refuse("topic %s lacks a partition in which the group has committed: %s", m.GetTopic(),
			mirror.AdvisePartitions(m.GetTopic(), needed))
	case needed > len(m.GetPartitions()):
		return refuse("topic %s lacks a partition in which the group has committed: run the copier to add it",
			m.GetTopic())
	}
	_, err := c.readSameHistory(ctx, m)
	return err
}

// readSameHistory returns the bounds of a mirror's source, if its offsets still name the records
// that were copied.
func (c *clusters) readSameHistory(ctx context.Context, m *v1.Mirror) ([]source.Bounds, error) {
	if isPromoted(m) && len(m.GetLateEndOffsets()) == 0 {
		return nil, refuse("the ends of the copy of topic %s are unknown: it was converted or restored, or its "+
			"promotion has not finished", m.GetTopic())
	}
	bounds, err := c.retryBounds(ctx, m)
	if err != nil {
		return nil, err
	}
	for number, listed := range m.GetPartitions()[:min(len(m.GetPartitions()), len(bounds))] {
		end := listed.GetEndOffset()
		if isPromoted(m) {
			end = findLateEnd(m, nil, number)
		}
		if bounds[number].High < end {
			return nil, refuse("the source of partition %s/%d has lost records that were copied", m.GetTopic(), number)
		}
	}
	return bounds, runChecks(c.listLastChecks(ctx, m, bounds))
}
