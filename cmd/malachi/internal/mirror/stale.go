package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/services/kafka/source"
)

// maxMovedGroups is the length at which the brokers cut a mirror's list of moved groups.
const maxMovedGroups = 100

// checkGroupsOnce names the groups that the source hides or no longer has, and with --delete-groups
// deletes the latter. It leaves out a mirror with a stopped or unchecked partition, because that
// may hold their only offsets.
func (r *runner) checkGroupsOnce(ctx context.Context) error {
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
	found := make([]unlistedGroups, len(mirrors))
	errs := make([]error, len(mirrors))
	each.Run(len(mirrors), concurrency, func(i int) {
		found[i], errs[i] = r.findUnlistedGroups(ctx, mirrors[i], commits[mirrors[i].GetTopic()])
	})
	listInUse := sync.OnceValues(func() (map[string]bool, error) { return r.listGroupsInUse(ctx) })
	each.Run(len(mirrors), concurrency, func(i int) {
		m, notes := mirrors[i], found[i].hidden
		if !r.flags.deleteGroups {
			notes = append(notes, describeStale(m.GetTopic(), found[i].stale)...)
		} else if len(found[i].stale) > 0 {
			errs[i] = r.deleteStaleGroups(ctx, m, found[i].stale, listInUse)
		}
		r.log.tellEach("topic "+m.GetTopic(), notes)
	})
	return cmp.Or(errs...)
}

// deleteStaleGroups keeps a group that is in use here. A consumer commits only where it reads
// records, so a group that has moved still needs its copied offsets in a quiet topic.
func (c *clusters) deleteStaleGroups(
	ctx context.Context, m *v1.Mirror, stale []string, listInUse func() (map[string]bool, error),
) error {
	// This follows the reads of the groups, so it notices a source that was replaced or restored
	// before any of them.
	if err := c.checkIntact(ctx, m); err != nil {
		return err
	}
	isInUse, err := listInUse()
	if err != nil {
		return err
	}
	for _, name := range stale {
		if isInUse[name] {
			c.tellInUse(m, name)
		} else if err := c.deleteGroup(ctx, m, name); err != nil {
			return err
		}
	}
	return nil
}

func (c *clusters) tellInUse(m *v1.Mirror, name string) {
	c.log.tell(fmt.Sprintf("group %s keeps its offsets in topic %s", name, m.GetTopic()),
		"the source no longer has it, but it is in use here")
}

// listGroupsInUse returns the groups that have members here, or may have committed here, in any
// topic that the user may see.
func (c *clusters) listGroupsInUse(ctx context.Context) (map[string]bool, error) {
	groups, err := c.listKafkaGroupsHere(ctx, "")
	if err != nil {
		return nil, err
	}
	mirrors, err := c.listMirrors(ctx, "")
	if err != nil {
		return nil, err
	}
	isInUse, listsAllMoved := map[string]bool{}, map[string]bool{}
	for _, m := range mirrors {
		listsAllMoved[m.GetTopic()] = !isPromoted(m) && len(m.GetMovedGroups()) < maxMovedGroups
		for _, name := range m.GetMovedGroups() {
			isInUse[name] = true
		}
	}
	for _, g := range groups {
		if g.GetMembers() > 0 || !listsAllMoved[g.GetTopic()] {
			isInUse[g.GetName()] = true
		}
	}
	return isInUse, nil
}

// unlistedGroups are the selected groups of a mirror for which the source lists no offsets.
type unlistedGroups struct {
	// stale names those with offsets here, for which the source's coordinator confirms that it has
	// none. That a group is not listed is no such proof.
	stale []string
	// hidden has a note for each group that may have offsets in the source, which are not copied.
	hidden []string
	// hasOmitted means that one of the hidden groups does have offsets in the source.
	hasOmitted bool
}

// findUnlistedGroups asks the source by name for the groups that exist here or that --groups names.
// listed must be from a readCommits without an error.
func (c *clusters) findUnlistedGroups(
	ctx context.Context, m *v1.Mirror, listed map[string][]group.Offset,
) (found unlistedGroups, _ error) {
	if len(c.groups) == 0 {
		return found, nil
	}
	here, err := c.listKafkaGroupsHere(ctx, m.GetTopic())
	if err != nil {
		return found, err
	}
	existsHere := map[string]bool{} // its keys are all groups to ask for
	for _, name := range c.groups.ListLiterals() {
		existsHere[name] = false
	}
	for _, g := range here {
		existsHere[g.GetName()] = true
	}
	for _, name := range slices.Sorted(maps.Keys(existsHere)) {
		isCopied := c.groups.Matches(name) && name != mirror.ReportGroup && !slices.Contains(m.GetMovedGroups(), name)
		if !isCopied || len(listed[name]) > 0 {
			continue
		}
		hasCommits, err := c.source.HasCommits(ctx, name, m.GetTopic(), len(m.GetPartitions()))
		switch {
		case errors.Is(err, source.ErrDenied):
			found.hidden = append(found.hidden, fmt.Sprintf("group %s is not copied: %s", name, exit.Message(err)))
		case err != nil:
			return unlistedGroups{}, err
		case hasCommits:
			found.hasOmitted = true
			found.hidden = append(found.hidden,
				fmt.Sprintf("group %s is not copied: it has offsets in the source, which did not list it", name))
		case existsHere[name]:
			found.stale = append(found.stale, name)
		}
	}
	return found, nil
}

func describeStale(topic string, stale []string) (notes []string) {
	for _, name := range stale {
		notes = append(notes, fmt.Sprintf("the source no longer has group %s, which keeps its offsets here: "+
			"unless its consumers have moved here, you can delete them with `%s`", name,
			shell.FormatGroupCommand("delete", topic, name)))
	}
	return notes
}

// listKafkaGroupsHere lists the groups of a topic, or of all topics if the name is empty.
func (c *clusters) listKafkaGroupsHere(ctx context.Context, topic string) (all []*v1.GroupSummary, _ error) {
	req := &v1.ListGroupsRequest{Topic: topic, Page: &v1.PageRequest{}}
	for {
		page, err := session.Call(ctx, c.here, "list groups", c.here.Groups().ListGroups, req)
		if err != nil {
			return nil, err
		}
		for _, g := range page.GetGroups() {
			if g.GetKafka() {
				all = append(all, g)
			}
		}
		if page.GetNextPageToken() == "" {
			return all, nil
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
	undo := fmt.Sprintf("to undo that, run `%s`, which needs the grant `group %s`",
		shell.FormatGroupCommand("reset", m.GetTopic(), name, "--to", strings.Join(cursors, ",")), name)
	res, err := session.Call(ctx, c.here, "delete group", c.here.Mirrors().CopyGroups,
		&v1.CopyGroupsRequest{
			Topic: m.GetTopic(), Uid: m.GetUid(), Groups: []*v1.CopiedGroup{{Group: name, Deleted: true}},
		})
	refusal := res.GetErrors()[name]
	switch {
	case err == nil && refusal == nil:
		terminal.Say(c.log.w, "malachi: deleted %s: %s", subject, undo)
		return nil
	case hasMoved(refusal):
		c.tellInUse(m, name)
		return nil
	case err == nil:
		err = errors.New(refusal.GetMessage())
	}
	// A failed call can have taken effect, so its offsets are printed too.
	terminal.Say(c.log.w, "malachi: may have deleted %s: %s", subject, undo)
	return fmt.Errorf("delete group %s in topic %s: %w", name, m.GetTopic(), err)
}
