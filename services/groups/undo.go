package groups

import (
	"context"
	"errors"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// formatUndo returns the shell command that undoes an operator's change of a group. previous is nil
// if it did not exist. It returns "" if a deleted group had no position.
func formatUndo(t *metadata.Topic, name string, previous *group.Group, c group.Change) string {
	position := formatPosition(t, previous)
	// No reset removes the offset of a partition, or makes a Kafka group a native one.
	needsDeletion := previous == nil ||
		slices.ContainsFunc(c.Offsets, func(o group.Offset) bool { return previous.Offsets.Find(o.Partition).Next < 0 })
	var commands []string
	if needsDeletion && c.Kind != group.Delete {
		commands = append(commands, shell.FormatGroupCommand("delete", t.Name, name))
	} else if c.Kind == group.Store { // the other partitions may advance before the undo
		changed := &group.Group{}
		named := map[int32]bool{} // a Kafka client can send them in any order, and repeat them
		for _, o := range c.Offsets {
			named[o.Partition] = true
		}
		for _, o := range previous.Offsets {
			if named[o.Partition] {
				changed.Offsets = append(changed.Offsets, o)
			}
		}
		position = formatPosition(t, changed)
	}
	if position != "" {
		commands = append(commands, shell.FormatGroupCommand("reset", t.Name, name, "--to", position))
	}
	return strings.Join(commands, " && ")
}

// formatPosition returns a group's position as the cursor of a reset, or "" if it has none.
func formatPosition(t *metadata.Topic, g *group.Group) string {
	if g == nil {
		return ""
	}
	if !g.IsKafka() {
		f := committedFrontier(t, g)
		token, _ := f.Token() // a position without a token must not prevent its own reset
		return token
	}
	var all []string
	for _, o := range g.Offsets {
		if p := t.Partition(o.Partition); p != nil && o.Next >= 0 {
			// A reset refuses an offset before the start.
			all = append(all, partition.Cursor{Number: o.Partition, Offset: max(o.Next, p.Start())}.String())
		}
	}
	return strings.Join(all, ",")
}

// parseOffsets parses the position of a Kafka group. It returns nil for any other cursor.
func parseOffsets(cursor string) (all []partition.Cursor, _ error) {
	for text := range strings.SplitSeq(cursor, ",") {
		c, ok := partition.ParseCursor(text)
		switch {
		case !ok && all == nil:
			return nil, nil
		case !ok, all != nil && c.Number <= all[len(all)-1].Number, len(all) == metadata.MaxActiveRanges:
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"%.50q: want one PARTITION@OFFSET for each partition, in ascending order", text)
		}
		all = append(all, c)
	}
	return all, nil
}

// LogReset logs the command that undoes a Kafka client's change of a group.
func (s *Service) LogReset(
	ctx context.Context, t *metadata.Topic, name string, previous *group.Group, c group.Change, outcome error,
) {
	s.logUndo(ctx, t.Name, name, formatUndo(t, name, previous, c), outcome)
}

// logUndo logs the command that undoes a change. It also does so if the outcome is unknown, because
// a retry would no longer find the old position.
func (s *Service) logUndo(ctx context.Context, topic, name, undo string, outcome error) {
	if outcome == nil || errors.Is(outcome, storage.ErrOutcomeUnknown) {
		s.deps.Logger.InfoContext(ctx, "consumer group reset or deleted",
			"topic", topic, "group", name, "confirmed", outcome == nil, "undo", undo)
	}
}
