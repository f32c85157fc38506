package provider

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
)

// clockMargin is how far this machine's clock may be ahead of the brokers' clocks before a reset to
// a computed time skips records.
const clockMargin = time.Minute

// position is what a user needs to restore a deleted group. Terraform deletes a group before its
// topic, so an undelete of the topic does not return the group.
type position struct {
	isKafka bool
	// undoCommand restores the exact position. It is empty if the position is unknown.
	undoCommand string
	// backlogStart is a time before the oldest uncommitted record, or else `earliest`.
	backlogStart string
}

func (m groupModel) formatReset(to string) string {
	return fmt.Sprintf("malachi group reset %s %s --to %s", m.Topic.ValueString(), m.Group.ValueString(), to)
}

// readPosition reads a group's position if it can. A failure must not prevent the deletion.
func (g *group) readPosition(ctx context.Context, m groupModel) (_ position, exists bool) {
	asked := time.Now()
	found, err := callWithRetry(ctx, g.cluster, planTimeout, "describe group",
		func(ctx context.Context) (*v1.DescribeGroupResponse, error) { return g.describe(ctx, m) })
	at := position{isKafka: found.GetKafka(), backlogStart: earliest}
	if err != nil {
		return at, !isGroupAbsent(err)
	}
	if found.LagMs != nil {
		at.backlogStart = formatTime(asked.Add(-time.Duration(found.GetLagMs())*time.Millisecond - clockMargin))
	}
	var offsets []string
	for _, p := range found.GetPositions() {
		if p.KafkaOffset != nil {
			next := partition.Cursor{Number: p.GetKafkaPartition(), Offset: p.GetKafkaOffset()}
			offsets = append(offsets, next.String())
		}
	}
	if to := cmp.Or(found.GetCursor(), strings.Join(offsets, ",")); to != "" {
		at.undoCommand = m.formatReset(to)
	}
	return at, true
}

// explainRestore indents the commands, because Terraform wraps all other lines.
func (at position) explainRestore(m groupModel) string {
	text := "An undelete of the topic does not restore this group, and a new group begins at `start`. "
	switch {
	case at.undoCommand == "":
		text += "Its exact position is unknown. To restore the group, run this command, " +
			"which skips no record but can redeliver some:\n  " + m.formatReset(at.backlogStart)
	case at.isKafka:
		text += "To restore the group, run this command. If an undelete has moved the Kafka offsets, " +
			"add the number that it printed to each offset:\n  " + at.undoCommand
	default:
		text += "To restore the group, run:\n  " + at.undoCommand
	}
	return text + "\nThen import the group before you apply again."
}
