package source

import (
	"cmp"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
)

const groupsPerRequest = 100

// Commits are committed offsets by topic and group, in the order of their partitions.
type Commits map[string]map[string][]group.Offset

// ReadCommits returns what the selected groups have committed to the selected topics, and how many
// groups the source lists, whether selected or not. With an error, it still returns the groups that
// it could read. It ignores mirror.ReportGroup.
func (c *Client) ReadCommits(
	ctx context.Context, selectsGroup, selectsTopic func(string) bool,
) (_ Commits, listed int, _ error) {
	names, failure := c.listGroups(ctx)
	names = slices.DeleteFunc(names, func(name string) bool { return name == mirror.ReportGroup })
	listed = len(names)
	names = slices.DeleteFunc(names, func(name string) bool { return !selectsGroup(name) })
	out := Commits{}
	for some := range slices.Chunk(names, groupsPerRequest) {
		req := kmsg.NewPtrOffsetFetchRequest()
		for _, name := range some {
			g := kmsg.NewOffsetFetchRequestGroup() // without topics, it asks for all
			g.Group = name
			req.Groups = append(req.Groups, g)
		}
		bounded, cancel := context.WithTimeout(ctx, requestTimeout)
		shards := c.kafka.RequestSharded(bounded, req)
		cancel()
		for _, shard := range shards {
			res, ok := shard.Resp.(*kmsg.OffsetFetchResponse)
			if shard.Err != nil || !ok {
				failure = cmp.Or(failure, explain("read the offsets of groups", shard.Err))
				continue
			}
			for _, g := range res.Groups {
				failure = cmp.Or(failure, explain("read the offsets of group "+g.Group, out.add(g, selectsTopic)))
			}
		}
	}
	return out, listed, failure
}

func (c Commits) add(g kmsg.OffsetFetchResponseGroup, selectsTopic func(string) bool) (failure error) {
	if g.ErrorCode == kerr.GroupIDNotFound.Code { // deleted since the list, or not a consumer group
		return nil
	}
	for _, t := range g.Topics {
		if !selectsTopic(t.Topic) {
			continue
		}
		var offsets []group.Offset
		for _, p := range t.Partitions {
			failure = cmp.Or(failure, kerr.ErrorForCode(p.ErrorCode))
			if p.ErrorCode == 0 && p.Offset >= 0 {
				metadata := *cmp.Or(p.Metadata, new(string))
				offsets = append(offsets, group.Offset{Partition: p.Partition, Next: p.Offset, Metadata: metadata})
			}
		}
		if len(offsets) == 0 {
			continue
		}
		if c[t.Topic] == nil {
			c[t.Topic] = map[string][]group.Offset{}
		}
		slices.SortFunc(offsets, func(a, b group.Offset) int { return cmp.Compare(a.Partition, b.Partition) })
		c[t.Topic][g.Group] = offsets
	}
	return cmp.Or(kerr.ErrorForCode(g.ErrorCode), failure)
}

// HasCommits reports whether a group has an offset in a topic. ReadCommits cannot prove that it has
// none, because lists silently omit what the user may not see, and the groups of an offline broker.
// This call names the group and each partition to the coordinator, so those causes are errors.
func (c *Client) HasCommits(ctx context.Context, name, topic string, partitions int) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	asked := kmsg.OffsetFetchRequestGroupTopic{Topic: topic}
	for number := range int32(partitions) {
		asked.Partitions = append(asked.Partitions, number)
	}
	g, req := kmsg.NewOffsetFetchRequestGroup(), kmsg.NewPtrOffsetFetchRequest()
	g.Group, g.Topics = name, []kmsg.OffsetFetchRequestGroupTopic{asked}
	req.Groups = append(req.Groups, g)
	op := "read the offsets of group " + name
	res, err := req.RequestWith(ctx, c.kafka)
	if err == nil && len(res.Groups) != 1 {
		err = errNoResult
	}
	if err != nil {
		return false, explain(op, err)
	}
	found, result := Commits{}, res.Groups[0]
	err = found.add(result, func(string) bool { return true })
	isComplete := len(result.Topics) == 1 && len(result.Topics[0].Partitions) == partitions
	if err == nil && !isComplete && result.ErrorCode != kerr.GroupIDNotFound.Code {
		err = errNoResult
	}
	return len(found) > 0, explain(op, err)
}

func (c *Client) listGroups(ctx context.Context) (names []string, failure error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for _, shard := range c.kafka.RequestSharded(ctx, kmsg.NewPtrListGroupsRequest()) {
		res, ok := shard.Resp.(*kmsg.ListGroupsResponse)
		if shard.Err != nil || !ok {
			failure = cmp.Or(failure, shard.Err)
			continue
		}
		failure = cmp.Or(failure, kerr.ErrorForCode(res.ErrorCode))
		for _, g := range res.Groups {
			names = append(names, g.Group)
		}
	}
	slices.Sort(names)
	return slices.Compact(names), explain("list groups", failure)
}
