package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
)

// operation is one of Kafka's operations, with the actions that allow it.
type operation struct {
	code    access.Operation
	actions []access.Action
}

// The authorized operations of each resource. They omit those that no call of Malachi needs.
var (
	topicOperations = []operation{
		{access.OpRead, access.ToRead},
		{access.OpWrite, access.ToWrite},
		{access.OpCreate, []access.Action{access.Manage, access.TopicCreate}},
		{access.OpDelete, []access.Action{access.Manage, access.TopicDelete}},
		{access.OpAlter, []access.Action{access.Manage, access.TopicAlter}},
		{access.OpDescribe, access.ToSeeTopic},
		{access.OpDescribeConfigs, access.ToDescribeConfigs},
		{access.OpAlterConfigs, []access.Action{access.Manage, access.TopicAlterConfigs}},
	}
	groupOperations = []operation{
		{access.OpRead, []access.Action{access.Group, access.GroupRead}},
		{access.OpDelete, []access.Action{access.Group, access.GroupDelete}},
		{access.OpDescribe, []access.Action{access.Group, access.View, access.GroupDescribe}},
	}
	clusterOperations = []operation{
		{access.OpCreate, []access.Action{access.Manage, access.ClusterCreate}},
		{access.OpAlter, []access.Action{access.Admin, access.ClusterAlter}},
		{access.OpDescribe, []access.Action{access.View, access.ClusterDescribe}},
		{access.OpDescribeConfigs, []access.Action{access.View, access.ClusterDescribeConfigs}},
		{access.OpIdempotentWrite, []access.Action{access.Write, access.ClusterIdempotentWrite}},
	}
)

// idempotentWrite is the need of a producer ID.
var idempotentWrite = access.Need{
	Actions: []access.Action{access.Write, access.TopicWrite, access.ClusterIdempotentWrite}, AnyName: true,
}

// permits reports whether the caller has one of the actions for a name, by the cached state.
func (c *Call) permits(name string, actions ...access.Action) bool {
	return c.Ticket.Permits(access.Need{Actions: actions, Name: access.EscapeGroup(name)})
}

// listOperations returns the bit field of the operations that the caller has for a pattern.
func (c *Call) listOperations(all []operation, pattern string) (bits int32) {
	for _, o := range all {
		if c.Ticket.Permits(access.Need{Actions: o.actions, Name: pattern}) {
			bits |= 1 << o.code
		}
	}
	return bits
}

// ListGroupOperations returns the caller's authorized operations on a group.
func (c *Call) ListGroupOperations(name string) int32 {
	return c.listOperations(groupOperations, access.EscapeGroup(name))
}

// ListClusterOperations returns the caller's authorized operations on the cluster. As in Kafka, it
// is 0 unless DESCRIBE is one of them. A grant for topics counts if it is for all of them.
func (c *Call) ListClusterOperations() int32 {
	bits := c.listOperations(clusterOperations, "*")
	if bits&(1<<access.OpDescribe) == 0 {
		return 0
	}
	return bits
}

// addOperations adds the authorized operations that a Metadata request asks for. A topic that the
// caller may not describe gets none, and one that does not exist does get them, as in Kafka.
func (c *Call) addOperations(req *kmsg.MetadataRequest, res *kmsg.MetadataResponse) {
	if req.IncludeClusterAuthorizedOperations {
		res.AuthorizedOperations = c.ListClusterOperations()
	}
	if !req.IncludeTopicAuthorizedOperations {
		return
	}
	for i, t := range res.Topics {
		if t.Topic != nil && *t.Topic != "" && c.permits(*t.Topic, access.ToSeeTopic...) {
			res.Topics[i].AuthorizedOperations = c.listOperations(topicOperations, access.EscapeGroup(*t.Topic))
		}
	}
}
