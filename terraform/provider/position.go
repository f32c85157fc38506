package provider

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"strings"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
)

// clockMargin is how far this machine's clock may be ahead of the brokers' clocks before a reset to
// a computed time skips records.
const clockMargin = time.Minute

// position is what restores a deleted group.
type position struct {
	// cursor is the exact position, or empty if that is unknown.
	cursor string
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
	at := position{backlogStart: earliest}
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
	at.cursor = cmp.Or(found.GetCursor(), strings.Join(offsets, ","))
	return at, true
}

// explainRestore indents the commands, because Terraform wraps all other lines.
func (at position) explainRestore(m groupModel) string {
	text := "If the apply deletes its topic too, an undelete of the topic restores the group. Otherwise, "
	if at.cursor == "" {
		text = "Its exact position is unknown. To restore the group, run this command, " +
			"which skips no record but can redeliver some:\n  " + m.formatReset(at.backlogStart)
	} else {
		text += "this command does:\n  " + m.formatReset(at.cursor)
	}
	return text + "\nThen import the group before you apply again."
}

// rememberDeletedGroup keeps a position for restoreDeletedGroups. It ignores an unknown one.
func (c *cluster) rememberDeletedGroup(m groupModel, cursor string) {
	if cursor == "" {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	topic, name := m.Topic.ValueString(), m.Group.ValueString()
	if c.deletedGroups == nil {
		c.deletedGroups = map[string]map[string]string{}
	}
	if c.deletedGroups[topic] == nil {
		c.deletedGroups[topic] = map[string]string{}
	}
	c.deletedGroups[topic][name] = cursor
}

// restoreDeletedGroups stores the positions that this apply has deleted in a topic again, just
// before the topic is deleted. Terraform deletes a group before its topic, and a group's resource
// cannot know that the topic follows. The topic's deletion then saves the groups for an undelete.
func (c *cluster) restoreDeletedGroups(ctx context.Context, topic string) error {
	c.mu.Lock()
	cursors := maps.Clone(c.deletedGroups[topic])
	c.mu.Unlock()
	for name, cursor := range cursors {
		reset := &v1.ResetGroupRequest{Topic: topic, Group: name, To: &v1.ResetGroupRequest_Cursor{Cursor: cursor}}
		_, err := callWithRetry(ctx, c, callTimeout, "reset group",
			func(ctx context.Context) (*v1.ResetGroupResponse, error) { return c.Groups().ResetGroup(ctx, reset) })
		// A consumer that has created the group again has a position of its own.
		if err != nil && !isGroupAbsent(err) && reasonOf(err) != v1.Reason_GROUP_HAS_MEMBERS {
			return fmt.Errorf("topic %s was not deleted, because an undelete would lack its group %s: %w. Restore the "+
				"group with the command in its warning, or apply again to delete the topic without it", topic, name, err)
		}
	}
	return nil
}
