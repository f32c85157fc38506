package mirror

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
)

// assessGroups compares the groups of a mirror with its source's. It goes on after an error, and
// returns the first.
func (c *clusters) assessGroups(ctx context.Context, t *assessedTopic) error {
	if len(c.groups) == 0 {
		return nil
	}
	listed, failure := c.listKafkaGroupsHere(ctx, t.name)
	for _, name := range slices.Sorted(maps.Keys(t.commits)) {
		here, err := c.readOffsetsHere(ctx, t.name, name)
		if err != nil && !isUnreadable(err) {
			failure = cmp.Or(failure, err)
			continue
		}
		runsHere := slices.ContainsFunc(listed, func(g *v1.GroupSummary) bool {
			return g.GetName() == name && g.GetMembers() > 0
		})
		t.assessGroup(name, here, runsHere, c.runsInSource(name))
	}
	// After a failed list, all groups would count as hidden. A promoted topic can have partitions
	// about which its source cannot be asked.
	if c.listedGroups.Load() == nil || len(t.bounds) < len(t.mirror.GetPartitions()) {
		return failure
	}
	unlisted, err := c.retryUnlistedGroups(ctx, t.mirror, t.commits)
	t.addEach(kindHiddenGroup, unlisted.hidden)
	if !isPromoted(t.mirror) {
		t.addEach(kindStaleGroup, describeStale(t.name, unlisted.stale))
	}
	return cmp.Or(failure, err)
}

// isUnreadable reports whether a group cannot be described here. It then counts as different.
func isUnreadable(err error) bool {
	return exit.Code(err) == exit.Denied || exit.Code(err) == exit.WrongUsage
}

func (t *assessedTopic) assessGroup(name string, here map[int32]int64, runsHere, runsInSource bool) {
	for _, o := range t.commits[name] {
		g := groupStatus{Group: name, Partition: o.Partition, SourceOffset: o.Next}
		if offset, ok := here[o.Partition]; ok {
			g.Offset = &offset
		}
		t.groups = append(t.groups, g)
	}
	if runsInSource {
		t.add(kindRunningGroup, "%s", describeRunning(name))
	}
	switch {
	case t.mirror.GetSourceLost(), !hasOtherOffsets(t.mirror, name, t.commits[name], here):
	case slices.Contains(t.mirror.GetMovedGroups(), name):
		t.add(kindGroupDiffers, "%s", describeOtherOffsets(name, explainMoved(t.name, name)))
	case runsHere:
		t.add(kindGroupDiffers, "%s", describeOtherOffsets(name, hasMembersHere))
	case isPromoted(t.mirror) && !runsInSource:
		t.add(kindLateGroup, "group %s has other offsets in the source: to copy them, run `%s`", name, formatMove(name))
	}
}

// hasOtherOffsets reports whether a group would repeat or skip records here.
func hasOtherOffsets(m *v1.Mirror, name string, commits []group.Offset, here map[int32]int64) bool {
	moved := m.GetMovedGroups()
	mayHaveMoved := slices.Contains(moved, name) || (isPromoted(m) && len(moved) >= maxMovedGroups)
	return slices.ContainsFunc(mirror.LimitToCopy(commits, m.GetCopiedEndOffsets()), func(o group.Offset) bool {
		offset, ok := here[o.Partition]
		// A group that has moved is expected to be ahead here.
		return !ok || offset < o.Next || (offset > o.Next && !mayHaveMoved)
	})
}

func describeOtherOffsets(name, cause string) string {
	return fmt.Sprintf("group %s has other offsets in the source, which cannot be copied: %s", name, cause)
}

func describeRunning(name string) string {
	return fmt.Sprintf("group %s still runs in the source: stop it before it starts here. If it commits there "+
		"after the promotion, also run `%s`", name, formatMove(name))
}

func formatMove(name string) string {
	return terminal.Quote("malachi", "mirror", "move-group", name, "--from", "FILE")
}
