package source

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
)

const groupsPerRequest = 100

// Commits are committed offsets by topic and group, in the order of their partitions.
type Commits map[string]map[string][]group.Offset

// Set replaces the offsets of a group in a topic.
func (c Commits) Set(topic, name string, offsets []group.Offset) {
	if c[topic] == nil {
		c[topic] = map[string][]group.Offset{}
	}
	c[topic][name] = offsets
}

// Groups has an entry for each group that the source lists, which is true if it has members.
type Groups map[string]bool

// ReadCommits returns what the selected groups have committed to the selected topics, and all
// groups, whether selected or not. Those are listed first, so the commits of a group without
// members include the last. With an error, it still returns the groups that it could read. It
// ignores mirror.ReportGroup.
func (c *Client) ReadCommits(
	ctx context.Context, selectsGroup, selectsTopic func(string) bool,
) (Commits, Groups, error) {
	listed, failure := c.listGroups(ctx)
	delete(listed, mirror.ReportGroup)
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(listed)), func(name string) bool { return !selectsGroup(name) })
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
		slices.SortFunc(offsets, func(a, b group.Offset) int { return cmp.Compare(a.Partition, b.Partition) })
		c.Set(t.Topic, g.Group, offsets)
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

// ShowsAllGroups reports whether the user has DESCRIBE on the cluster. Without it, the source's
// lists silently omit the groups that the user may not describe.
func (c *Client) ShowsAllGroups(ctx context.Context) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	const op = "read the user's rights"
	// Kafka 2.8 has moved this field from Metadata to DescribeCluster.
	const lastVersionWithRights = 10
	listing := kmsg.NewPtrMetadataRequest()
	listing.Topics, listing.IncludeClusterAuthorizedOperations = []kmsg.MetadataRequestTopic{}, true
	listed, err := listing.RequestWith(ctx, c.kafka)
	if err != nil {
		return false, explain(op, err)
	}
	rights := listed.AuthorizedOperations
	if listed.Version > lastVersionWithRights {
		req := kmsg.NewPtrDescribeClusterRequest()
		req.IncludeClusterAuthorizedOperations = true
		res, err := req.RequestWith(ctx, c.kafka)
		if err == nil {
			err = kerr.ErrorForCode(res.ErrorCode)
		}
		if err != nil {
			return false, explain(op, err)
		}
		rights = res.ClusterAuthorizedOperations
	}
	return rights&(1<<kmsg.ACLOperationDescribe) != 0, nil
}

func (c *Client) listGroups(ctx context.Context) (listed Groups, failure error) {
	listed = Groups{}
	var stateless []string // Kafka lists no states before version 2.6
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
			listed[g.Group] = listed[g.Group] || hasMembers(g.GroupState)
			if g.GroupState == "" {
				stateless = append(stateless, g.Group)
			}
		}
	}
	for some := range slices.Chunk(stateless, groupsPerRequest) {
		res, err := (&kmsg.DescribeGroupsRequest{Groups: some}).RequestWith(ctx, c.kafka)
		if err != nil {
			return listed, explain("describe groups", err)
		}
		for _, g := range res.Groups {
			listed[g.Group] = hasMembers(g.State)
		}
	}
	return listed, explain("list groups", failure)
}

// hasMembers is also true for a state that is unknown.
func hasMembers(state string) bool { return state != "Empty" && state != "Dead" }
