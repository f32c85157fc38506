package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/services/kafka/source"
)

// deleteStaleGroupsOnce deletes the copied groups that the source has deleted or expired. A mirror
// with a stopped or unchecked partition keeps them, because it may hold their only offsets.
func (r *runner) deleteStaleGroupsOnce(ctx context.Context) error {
	if len(r.groups) == 0 {
		return nil
	}
	mirrors, err := r.listMirrors(ctx, "")
	if err != nil {
		return err
	}
	isInDoubt := func(p *part) bool { return !p.machine.IsFollowing() }
	r.view(func() {
		mirrors = slices.DeleteFunc(mirrors, func(m *v1.Mirror) bool {
			t := r.topics[m.GetTopic()]
			isCopied := t != nil && t.uid == m.GetUid() && t.hasSource
			return !isCopied || slices.ContainsFunc(t.partitions, isInDoubt)
		})
	})
	commits, err := r.readCommits(ctx, listNames(mirrors))
	if err != nil {
		return err
	}
	errs := make([]error, len(mirrors))
	each.Run(len(mirrors), concurrency, func(i int) {
		errs[i] = r.deleteStaleGroups(ctx, mirrors[i], commits[mirrors[i].GetTopic()])
	})
	return cmp.Or(errs...)
}

// deleteStaleGroups deletes the copied groups of a mirror that its source no longer has. listed
// must be from a readCommits without an error.
func (c *clusters) deleteStaleGroups(ctx context.Context, m *v1.Mirror, listed map[string][]group.Offset) error {
	stale, err := c.findStaleGroups(ctx, m, listed)
	if err != nil || len(stale) == 0 {
		return err
	}
	// This follows the reads of the groups, so it notices a source that was replaced or restored
	// before any of them.
	if err := c.checkIntact(ctx, m); err != nil {
		return err
	}
	for _, name := range stale {
		if err := c.deleteGroup(ctx, m, name); err != nil {
			return err
		}
	}
	return nil
}

// findStaleGroups returns the selected groups of a mirror for which the source's coordinator
// confirms that they have no offsets. That a group is not listed is no such proof.
func (c *clusters) findStaleGroups(
	ctx context.Context, m *v1.Mirror, listed map[string][]group.Offset,
) (stale []string, _ error) {
	if len(c.groups) == 0 {
		return nil, nil
	}
	names, err := c.listKafkaGroupsHere(ctx, m.GetTopic())
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		if len(listed[name]) > 0 || !c.groups.matches(name) || slices.Contains(m.GetMovedGroups(), name) {
			continue
		}
		hasCommits, err := c.source.HasCommits(ctx, name, m.GetTopic(), len(m.GetPartitions()))
		switch {
		case errors.Is(err, source.ErrDenied):
			c.log.tell(fmt.Sprintf("group %s keeps its offsets in topic %s", name, m.GetTopic()), exit.Message(err))
		case err != nil:
			return nil, err
		case !hasCommits:
			stale = append(stale, name)
		}
	}
	return stale, nil
}

func (c *clusters) listKafkaGroupsHere(ctx context.Context, topic string) (names []string, _ error) {
	req := &v1.ListGroupsRequest{Topic: topic, Page: &v1.PageRequest{}}
	for {
		page, err := session.Call(ctx, c.here, "list groups", c.here.Groups().ListGroups, req)
		if err != nil {
			return nil, err
		}
		for _, g := range page.GetGroups() {
			if g.GetKafka() {
				names = append(names, g.GetName())
			}
		}
		if page.GetNextPageToken() == "" {
			return names, nil
		}
		req.Page.PageToken = page.GetNextPageToken()
	}
}

// checkIntact fails unless the source has the mirror's topic, and all offsets that m lists.
func (c *clusters) checkIntact(ctx context.Context, m *v1.Mirror) error {
	cluster, err := c.source.Describe(ctx, []string{m.GetTopic()})
	if err == nil {
		err = checkIdentity(cluster, m)
	}
	if err != nil {
		return err
	}
	for number, b := range c.source.ReadBounds(ctx, cluster.Topics[m.GetTopic()].Partitions) {
		at := place{m.GetTopic(), int32(number)}
		end, endErr := findListedEnd(m, at)
		if err := cmp.Or(b.Err, endErr); err != nil {
			return err
		}
		if b.High < end {
			return refuse("the source of partition %s has lost records, and may have lost groups too", at)
		}
	}
	return nil
}

// deleteGroup prints the deleted offsets. The brokers refuse a group that has members or has
// committed here.
func (c *clusters) deleteGroup(ctx context.Context, m *v1.Mirror, name string) error {
	offsets, err := c.readOffsetsHere(ctx, m.GetTopic(), name)
	if err != nil {
		return err
	}
	var cursors []string
	for _, number := range slices.Sorted(maps.Keys(offsets)) {
		if offsets[number] >= 0 {
			cursors = append(cursors, partition.Cursor{Number: number, Offset: offsets[number]}.String())
		}
	}
	if len(cursors) == 0 { // it has only members, or another copier has deleted it
		return nil
	}
	subject := fmt.Sprintf("group %s in topic %s, which the source no longer has", name, m.GetTopic())
	undo := shell.FormatGroupCommand("reset", m.GetTopic(), name, "--to", strings.Join(cursors, ","))
	res, err := session.Call(ctx, c.here, "delete group", c.here.Mirrors().CopyGroups,
		&v1.CopyGroupsRequest{
			Topic: m.GetTopic(), Uid: m.GetUid(), Groups: []*v1.CopiedGroup{{Group: name, Deleted: true}},
		})
	refusal := res.GetErrors()[name]
	switch {
	case err == nil && refusal == nil:
		terminal.Say(c.log.w, "malachi: deleted %s: to undo that, run `%s`", subject, undo)
		return nil
	case hasMoved(refusal):
		c.log.tell(fmt.Sprintf("group %s keeps its offsets in topic %s", name, m.GetTopic()),
			"the source no longer has it, but it is in use here")
		return nil
	case err == nil:
		err = errors.New(refusal.GetMessage())
	}
	// A failed call can have taken effect, so its offsets are printed too.
	terminal.Say(c.log.w, "malachi: may have deleted %s: to undo that, run `%s`", subject, undo)
	return fmt.Errorf("delete group %s in topic %s: %w", name, m.GetTopic(), err)
}
