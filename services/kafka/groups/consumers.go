package groups

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// joinBytes is about what a member takes in the metadata, without its subscription.
const joinBytes = 256

// consumerHeartbeat serves ConsumerGroupHeartbeat.
func (s *Service) consumerHeartbeat(
	ctx context.Context, c *kafka.Call, req *kmsg.ConsumerGroupHeartbeatRequest,
	res *kmsg.ConsumerGroupHeartbeatResponse,
) error {
	if req.Version == 0 && req.MemberEpoch == consumer.JoinEpoch && req.MemberID == "" {
		req.MemberID = rand.Text()
	}
	reply, err := s.serveMember(ctx, c, req)
	res.ErrorCode, res.ErrorMessage = explain(ctx, c, req.Group, err)
	if res.ErrorCode != 0 {
		return nil
	}
	res.MemberID, res.MemberEpoch, res.HeartbeatIntervalMillis = &req.MemberID, reply.Epoch, reply.IntervalMS
	if !reply.HasAssignment {
		return nil
	}
	res.Assignment = &kmsg.ConsumerGroupHeartbeatResponseAssignment{}
	for _, assigned := range reply.Assignment {
		res.Assignment.Topics = append(res.Assignment.Topics, kmsg.ConsumerGroupHeartbeatResponseAssignmentTopic{
			TopicID: assigned.Topic.UID, Partitions: assigned.Partitions,
		})
	}
	return c.ReserveEntries(len(reply.Assignment), measureAssignment(reply.Assignment))
}

func (s *Service) serveMember(
	ctx context.Context, c *kafka.Call, req *kmsg.ConsumerGroupHeartbeatRequest,
) (reply consumer.Reply, err error) {
	err = s.authorize(ctx, c, req.Group)
	if err == nil {
		err = validateHeartbeat(req)
	}
	if err == nil && s.locate(req.Group) != s.self {
		err = classic.ErrClosed
	}
	if err != nil {
		return reply, err
	}
	h := s.parseHeartbeat(c, req)
	var catalog consumer.Catalog
	step := func(g *membership.Group, resolved consumer.Subscription) (err error) {
		h.Resolved = resolved
		reply, err = g.ConsumerHeartbeat(h, catalog, s.now())
		return err
	}
	if h.Generation < 0 {
		err = s.apply(ctx, req.Group, h.Caller, func(g *membership.Group) error { return step(g, h.Resolved) })
		return reply, err
	}
	r := s.newResolver(c, req.Group, h.Caller)
	selector := h.Amend(r.current.Selector)
	switch {
	case h.Generation == consumer.JoinEpoch, r.isMember && r.table.IsChangedBy(h):
		err = s.admitChange(ctx, r, h, selector)
	case r.isMember:
		h.IsFree = true
	default: // the group refuses it
		h.IsFree, selector = true, consumer.Selector{}
	}
	if err != nil {
		return reply, err
	}
	if record := s.deps.ControlPlane.CachedKafkaGroup(req.Group); needsCatalog(record, h) {
		catalog = r.readCatalog(ctx)
	}
	err = r.apply(ctx, selector, step)
	return reply, err
}

// needsCatalog reports whether a heartbeat can convert a classic group that has members.
func needsCatalog(record membership.Record, h *consumer.Heartbeat) bool {
	return h.Generation == consumer.JoinEpoch && len(record.Members) > 0 && !record.Unassigned
}

// admitChange checks, authorizes and charges a heartbeat that joins or changes its member. The
// charge is what it writes, not what it adds, or a member could alternate between two selectors.
func (s *Service) admitChange(
	ctx context.Context, r *resolver, h *consumer.Heartbeat, selector consumer.Selector,
) error {
	err := r.checkPattern(ctx, selector.Pattern)
	if err == nil {
		err = r.authorizeNames(ctx, selector.Names)
	}
	if err != nil {
		return err
	}
	bytes := joinBytes + selector.Size() + r.measureTopics(r.resolve(ctx, selector))
	if s.deps.ControlPlane.CachedKafkaGroup(r.group).Stamp == 0 {
		bytes += metadata.KafkaEntryBytes
	}
	// A client that has given up on this request sends another, which this one must not follow.
	connected, stop := r.call.WhileConnected(ctx)
	defer stop()
	return s.chargeMember(connected, r.call, r.group, h.Caller, bytes)
}

func validateHeartbeat(req *kmsg.ConsumerGroupHeartbeatRequest) error {
	isJoin := req.MemberEpoch == consumer.JoinEpoch
	var problem string
	switch {
	case req.MemberID == "" || len(req.MemberID) > classic.MaxName:
		problem = "a member ID must have 1 to 255 bytes"
	case req.InstanceID != nil && (*req.InstanceID == "" || len(*req.InstanceID) > classic.MaxInstance):
		problem = "group.instance.id must have 1 to 249 bytes"
	case len(orEmpty(req.RackID)) > classic.MaxName:
		problem = "client.rack is limited to 255 bytes"
	case req.MemberEpoch < consumer.AwayEpoch:
		problem = "a member epoch must be at least -2"
	case isJoin && req.RebalanceTimeoutMillis <= 0:
		problem = "a member that joins must send its rebalance timeout"
	case isJoin && req.SubscribedTopicNames == nil && req.SubscribedTopicRegex == nil:
		problem = "a member that joins must send its topics or a pattern"
	case isJoin && len(req.Topics) > 0:
		problem = "a member that joins must own no partitions"
	default:
		return nil
	}
	return kafka.Fail(kerr.InvalidRequest, "%s", problem)
}

func (s *Service) parseHeartbeat(c *kafka.Call, req *kmsg.ConsumerGroupHeartbeatRequest) *consumer.Heartbeat {
	h := &consumer.Heartbeat{
		Caller: classic.Caller{ID: req.MemberID, Instance: orEmpty(req.InstanceID), Generation: req.MemberEpoch},
		Rack:   orEmpty(req.RackID), Assignor: orEmpty(req.ServerAssignor), SessionMS: s.sessionMS,
		RebalanceMS: max(req.RebalanceTimeoutMillis, 0), Pattern: req.SubscribedTopicRegex,
	}
	h.ClientID, h.Host = describeClient(c)
	if req.SubscribedTopicNames != nil {
		h.Names = consumer.NewSelector(req.SubscribedTopicNames).Names
	}
	if req.Topics != nil {
		h.Owned = make(map[storage.TopicUID][]int32, len(req.Topics))
	}
	for _, t := range req.Topics {
		h.Owned[t.TopicID] = append(h.Owned[t.TopicID], t.Partitions...)
	}
	return h
}

// describeConsumerGroups serves ConsumerGroupDescribe.
func (s *Service) describeConsumerGroups(
	ctx context.Context, c *kafka.Call, req *kmsg.ConsumerGroupDescribeRequest, res *kmsg.ConsumerGroupDescribeResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, manageTimeout)
	defer cancel()
	for _, name := range req.Groups {
		d, err := s.describeConsumers(ctx, c, name)
		out := kmsg.NewConsumerGroupDescribeResponseGroup()
		out.Group, out.State, out.AssignorName = name, string(d.State), d.Assignor
		out.Epoch, out.AssignmentEpoch = d.Epoch, d.Epoch // the plan is never behind
		out.ErrorCode, out.ErrorMessage = explain(ctx, c, name, err)
		if req.IncludeAuthorizedOperations && err == nil {
			out.AuthorizedOperations = c.ListGroupOperations(name)
		}
		for _, m := range d.Members {
			entries := 1 + len(m.Assigned) + len(m.Planned)
			bytes := m.Member.Size() + m.Selector.Size() + measureAssignment(m.Assigned) + measureAssignment(m.Planned)
			err = c.ReserveEntries(entries, bytes)
			if err != nil {
				return err
			}
			out.Members = append(out.Members, encodeMember(m))
		}
		res.Groups = append(res.Groups, out)
	}
	return nil
}

// describeConsumers fails for a classic group with the code on which tools try DescribeGroups.
func (s *Service) describeConsumers(ctx context.Context, c *kafka.Call, name string) (consumer.Description, error) {
	var d consumer.Description
	err := s.require(ctx, c, name, toDescribe)
	if err != nil {
		return d, err
	}
	if c.ResponseBytes > maxResponseBytes {
		return d, kerr.CoordinatorLoadInProgress
	}
	// A former coordinator must not report a group as missing.
	_, err = s.deps.ControlPlane.ReadKafkaGroup(ctx, name)
	if err != nil {
		return d, err
	}
	err = s.apply(ctx, name, classic.Caller{}, func(g *membership.Group) error {
		var isConsumer bool
		d, isConsumer = g.DescribeConsumers()
		if !isConsumer {
			return kafka.Fail(kerr.GroupIDNotFound, "the group does not exist, or is a classic group")
		}
		return nil
	})
	if err == nil {
		err = authorizeDescription(ctx, c, name, listDescribedTopics(d))
	}
	if err != nil {
		return consumer.Description{}, err
	}
	return d, nil
}

func listDescribedTopics(d consumer.Description) map[string]consumer.Topic {
	topics := map[string]consumer.Topic{}
	for _, m := range d.Members {
		for _, assigned := range slices.Concat(m.Assigned, m.Planned) {
			topics[assigned.Topic.Name] = assigned.Topic
		}
	}
	return topics
}

// authorizeDescription follows Kafka, where the ACL of a group of the consumer protocol does not
// reveal its topics. The grants for a group do, as they do for a classic one.
func authorizeDescription(ctx context.Context, c *kafka.Call, name string, topics map[string]consumer.Topic) error {
	byGrant := access.Need{Actions: []access.Action{access.Group, access.View}, Name: access.EscapeGroup(name)}
	if c.Ticket.Permits(byGrant) {
		return nil
	}
	for topic := range topics {
		need := access.Need{Actions: access.ToSeeTopic, Name: topic}
		if c.Ticket.Permits(need) {
			continue
		}
		err := c.Ticket.Require(ctx, need)
		if _, isDenied := errors.AsType[*access.Denial](err); isDenied { // its text would name the topic
			return kafka.Fail(kerr.TopicAuthorizationFailed,
				"the group reads topics that the caller may not describe: ask an admin for DESCRIBE on them")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func encodeMember(m consumer.MemberDescription) kmsg.ConsumerGroupDescribeResponseGroupMember {
	const classicMember, consumerMember = 0, 1
	out := kmsg.ConsumerGroupDescribeResponseGroupMember{
		MemberID: m.ID, InstanceID: orNull(m.Instance), RackID: orNull(m.Rack), MemberEpoch: m.Epoch,
		ClientID: m.ClientID, ClientHost: m.Host, SubscribedTopics: m.Names, SubscribedTopicRegex: orNull(m.Pattern),
		Assignment: encodeAssignment(m.Assigned), TargetAssignment: encodeAssignment(m.Planned),
		MemberType: consumerMember,
	}
	if m.IsClassic() {
		out.MemberType = classicMember
	}
	if m.IsAway {
		out.MemberEpoch = consumer.AwayEpoch
	}
	return out
}

func encodeAssignment(assignment []consumer.TopicPartitions) (out kmsg.Assignment) {
	for _, s := range assignment {
		out.TopicPartitions = append(out.TopicPartitions,
			kmsg.AssignmentTopicPartition{TopicID: s.Topic.UID, Topic: s.Topic.Name, Partitions: s.Partitions})
	}
	return out
}

func measureAssignment(assignment []consumer.TopicPartitions) (bytes int) {
	for _, s := range assignment {
		bytes += len(s.Topic.Name) + 4*len(s.Partitions)
	}
	return bytes
}
