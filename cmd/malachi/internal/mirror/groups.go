package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/services/kafka/source"
)

const (
	// allGroupsInterval is how often unchanged offsets are sent too. Another copier may have stored
	// older ones, or a user may have deleted them.
	allGroupsInterval = time.Minute
	maxCallGroups     = 1000
	// offsetBytes exceeds the size of a CopiedOffset without its metadata.
	offsetBytes = 32
)

func (c *clusters) readCommits(ctx context.Context, topics []string) (source.Commits, error) {
	if len(c.groups) == 0 || len(topics) == 0 {
		return source.Commits{}, nil
	}
	isWanted := map[string]bool{}
	for _, name := range topics {
		isWanted[name] = true
	}
	selectsTopic := func(name string) bool { return isWanted[name] }
	commits, listed, err := c.source.ReadCommits(ctx, c.groups.Matches, selectsTopic)
	if err != nil {
		c.listedGroups.Store(nil)
		return commits, err
	}
	c.listedGroups.Store(&listed)
	if len(listed) == 0 {
		c.log.tell("the source lists no group", "if it has any, their offsets are not copied: "+source.AccessAdvice)
	}
	return commits, nil
}

// listsNoGroup reports whether the source listed no group at all in the last readCommits.
func (c *clusters) listsNoGroup() bool {
	listed := c.listedGroups.Load()
	return listed != nil && len(*listed) == 0
}

// runsInSource reports whether a group had members in the last readCommits.
func (c *clusters) runsInSource(name string) bool {
	listed := c.listedGroups.Load()
	return listed != nil && (*listed)[name]
}

// copyMode says how copyGroups stores offsets.
type copyMode uint8

const (
	beforePromotion copyMode = iota
	afterPromotion
	asCheckpoint
)

// copyGroups returns the error of each group that the brokers have refused.
func (c *clusters) copyGroups(
	ctx context.Context, topic, uid string, groups map[string][]group.Offset, mode copyMode,
) (map[string]*v1.ProduceError, error) {
	refused := map[string]*v1.ProduceError{}
	names := slices.Sorted(maps.Keys(groups))
	for len(names) > 0 {
		req := &v1.CopyGroupsRequest{Topic: topic, Uid: uid, AfterPromotion: mode == afterPromotion}
		size := 0
		// The last group can exceed the size, so half of it is left free.
		for len(names) > 0 && size < maxCallBytes/2 && len(req.Groups) < maxCallGroups {
			g := &v1.CopiedGroup{Group: names[0]}
			for _, o := range groups[names[0]] {
				g.Offsets = append(g.Offsets,
					&v1.CopiedOffset{Partition: o.Partition, Offset: o.Next, Metadata: []byte(o.Metadata)})
				size += len(o.Metadata) + offsetBytes
			}
			if mode == asCheckpoint {
				g.Checkpoint, g.Offsets = g.Offsets, nil
			}
			req.Groups = append(req.Groups, g)
			names = names[1:]
		}
		res, err := session.Call(ctx, c.here, "copy groups", c.here.Mirrors().CopyGroups, req)
		if err != nil {
			return nil, err
		}
		maps.Copy(refused, res.GetErrors())
	}
	return refused, nil
}

// readOffsetsHere returns a group's offsets in this cluster, by partition.
func (c *clusters) readOffsetsHere(ctx context.Context, topic, name string) (map[int32]int64, error) {
	described, err := session.Call(ctx, c.here, "describe group", c.here.Groups().DescribeGroup,
		&v1.DescribeGroupRequest{Topic: topic, Group: name})
	if err != nil && findReason(err) != v1.Reason_GROUP_NOT_FOUND {
		return nil, err
	}
	offsets := map[int32]int64{}
	for _, p := range described.GetPositions() {
		if p.KafkaOffset != nil {
			offsets[p.GetKafkaPartition()] = p.GetKafkaOffset()
		}
	}
	return offsets, nil
}

// followGroups copies group offsets, and after them the deletions of groups and records, so that a
// trim does not pass a group that has read the deleted records in the source.
func (r *runner) followGroups(ctx context.Context) {
	stored, checkpoints := source.Commits{}, newCheckpoints()
	allAt, startsAt := time.Now(), time.Now()
	await(ctx, nil, 2*refreshPause) // for the first topics
	for ctx.Err() == nil {
		if time.Since(allAt) >= allGroupsInterval {
			clear(stored)
			clear(checkpoints.stored)
			allAt = time.Now()
		}
		r.log.warn(ctx, "some groups are not copied yet", r.copyGroupsOnce(ctx, stored))
		r.log.warn(ctx, checkpointWarning, r.advanceCheckpoint(ctx, checkpoints, stored))
		if time.Since(startsAt) >= startsInterval {
			startsAt = time.Now()
			r.log.warn(ctx, "the groups that the source does not list are not checked yet", r.checkGroupsOnce(ctx))
			r.copyStartsOnce(ctx)
		}
		await(ctx, nil, interval)
	}
}

// copyGroupsOnce copies the commits that differ from stored, which it updates. The keys of
// stored are the UIDs of topics.
func (r *runner) copyGroupsOnce(ctx context.Context, stored source.Commits) error {
	var topics []*topic
	r.view(func() {
		topics = slices.DeleteFunc(r.listTopics(), func(t *topic) bool { return !t.hasSource })
	})
	for _, t := range topics {
		if stored[t.uid] == nil {
			stored[t.uid] = map[string][]group.Offset{}
		}
	}
	commits, failure := r.readCommits(ctx, nameTopics(topics))
	if len(commits) == 0 {
		return failure
	}
	// Commits name their topic, which may have been replaced since the last look.
	cluster, err := r.source.Describe(ctx, nil)
	if err != nil {
		return err
	}
	errs := make([]error, len(topics))
	each.Run(len(topics), concurrency, func(i int) {
		t := topics[i]
		if isSource(cluster, t.name, t.origin) {
			errs[i] = r.copyChangedGroups(ctx, t, commits[t.name], stored[t.uid])
		}
	})
	return cmp.Or(failure, cmp.Or(errs...))
}

func isSource(cluster *source.Cluster, name string, origin *v1.TopicMirror) bool {
	identity, isKnown := cluster.Identify(name)
	return isKnown && copier.Identify(origin, identity, 0) == copier.Running
}

func (r *runner) copyChangedGroups(ctx context.Context, t *topic, commits, stored map[string][]group.Offset) error {
	changed := map[string][]group.Offset{}
	r.view(func() {
		for name, offsets := range commits {
			offsets = slices.DeleteFunc(offsets, func(o group.Offset) bool {
				isCopied := o.Partition >= 0 && int(o.Partition) < len(t.partitions)
				return !isCopied || !t.partitions[o.Partition].machine.CanCopyGroups()
			})
			if len(offsets) > 0 && !slices.Equal(offsets, stored[name]) {
				changed[name] = offsets
			}
		}
	})
	refused, err := r.copyGroups(ctx, t.name, t.uid, changed, beforePromotion)
	if err != nil {
		return err
	}
	for name, offsets := range changed {
		subject := fmt.Sprintf("group %s is not copied in topic %s", name, t.name)
		refusal := refused[name]
		switch {
		case refusal == nil:
			stored[name] = offsets
		case hasMoved(refusal):
			r.log.tell(subject, explainRefusal(t.name, name, refusal))
		default:
			err = errors.New(subject + ": " + refusal.GetMessage())
		}
	}
	return err
}

const hasMembersHere = "the group has members in this cluster: stop them first"

func explainMoved(topic, name string) string {
	return fmt.Sprintf("the group has committed in this cluster: to copy its offsets again, run `%s`",
		shell.FormatGroupCommand("delete", topic, name))
}

// explainRefusal words the brokers' refusal of a group as the assessment does.
func explainRefusal(topic, name string, refusal *v1.ProduceError) string {
	switch refusal.GetDetail().GetReason() {
	case v1.Reason_CONFLICT:
		return explainMoved(topic, name)
	case v1.Reason_GROUP_HAS_MEMBERS:
		return hasMembersHere
	}
	return refusal.GetMessage()
}

// hasMoved reports whether a group was refused because its consumers use this cluster.
func hasMoved(refusal *v1.ProduceError) bool {
	reason := refusal.GetDetail().GetReason()
	return reason == v1.Reason_CONFLICT || reason == v1.Reason_GROUP_HAS_MEMBERS
}
