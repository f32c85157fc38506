package groups

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// manageTimeout bounds a request about many groups. The client retries those that are left.
const manageTimeout = 20 * time.Second

// maxResponseBytes is the size above which a request about many groups leaves the rest to a retry.
const maxResponseBytes = 6 << 20

// The types of groups, as Kafka names them.
const classicType, consumerType = "classic", "consumer"

// dead is the state of a group that does not exist.
const dead classic.State = "Dead"

// inspect returns the current membership of a group that this broker coordinates.
func (s *Service) inspect(ctx context.Context, name string) (state classic.State, r membership.Record, err error) {
	err = s.apply(ctx, name, classic.Caller{}, func(g *membership.Group) error {
		state, r = g.State(), g.Describe()
		return nil
	})
	return state, r, err
}

// listGroups serves ListGroups. Clients ask each broker for the groups that it coordinates.
func (s *Service) listGroups(
	ctx context.Context, c *kafka.Call, req *kmsg.ListGroupsRequest, res *kmsg.ListGroupsResponse,
) error {
	groups, err := s.listCoordinated(ctx, c)
	if err != nil {
		res.ErrorCode = report(ctx, c, "", kerr.CoordinatorLoadInProgress)
	}
	hasType, hasState := parseFilter(req.TypesFilter), parseFilter(req.StatesFilter)
	res.Groups = slices.DeleteFunc(groups, func(g kmsg.ListGroupsResponseGroup) bool {
		return !hasType(g.GroupType) || !hasState(g.GroupState)
	})
	return nil
}

// parseFilter returns a test that ignores case. An empty filter passes everything.
func parseFilter(values []string) func(string) bool {
	wanted := map[string]bool{}
	for _, value := range values {
		wanted[strings.ToLower(value)] = true
	}
	return func(value string) bool { return len(wanted) == 0 || wanted[strings.ToLower(value)] }
}

// collectCoordinated returns the stored memberships of this broker's groups that the caller may
// see. That of a group with only offsets is zero.
func (s *Service) collectCoordinated(ctx context.Context, c *kafka.Call) (map[string]membership.Record, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	records, visible := map[string]membership.Record{}, admission.ListFilter(ctx)
	add := func(name string, r membership.Record) bool {
		if _, seen := records[name]; seen || !visible(name, "") {
			return true
		}
		switch s.locate(name) {
		case 0:
			err = classic.ErrClosed
		case s.self:
			records[name], err = r, c.ReserveEntries(1, len(name))
		}
		return err == nil
	}
	// A failure in add sets err and ends the iteration.
	all.KafkaGroups(add)
	if err == nil {
		all.KafkaGroupTopics(func(name, _ string) bool { return add(name, membership.Record{}) })
	}
	return records, err
}

func (s *Service) listCoordinated(ctx context.Context, c *kafka.Call) (out []kmsg.ListGroupsResponseGroup, _ error) {
	records, err := s.collectCoordinated(ctx, c)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(records)) {
		state, r := classic.Empty, records[name]
		if _, loaded := s.slots.Load(name); loaded || r.CountMembers() > 0 {
			if state, r, err = s.inspect(ctx, name); err != nil {
				return nil, err
			}
		}
		groupType := classicType
		if r.Table != nil {
			groupType = consumerType
		}
		out = append(out, kmsg.ListGroupsResponseGroup{
			Group: name, ProtocolType: r.ProtocolType, GroupState: string(state), GroupType: groupType,
		})
	}
	return out, nil
}

// topicLister returns, by group, the topics in which the groups of a request have offsets.
type topicLister func() (map[string][]string, error)

// newTopicLister returns a lister that scans the metadata once, at its first call.
func (s *Service) newTopicLister(ctx context.Context, names []string) topicLister {
	return sync.OnceValues(func() (map[string][]string, error) {
		all, err := s.deps.ControlPlane.ReadAll(ctx)
		if err != nil {
			return nil, err
		}
		topics := make(map[string][]string, len(names))
		for _, name := range names {
			topics[name] = nil
		}
		for name, topic := range all.KafkaGroupTopics {
			if found, isCached := topics[name]; isCached {
				topics[name] = append(found, topic)
			}
		}
		return topics, nil
	})
}

// findGroup is inspect for a client. A group exists if it has a membership or offsets.
func (s *Service) findGroup(
	ctx context.Context, c *kafka.Call, name string, listTopics topicLister, actions ...access.Action,
) (state classic.State, r membership.Record, err error) {
	if err := s.require(ctx, c, name, actions); err != nil {
		return "", r, err
	}
	if state, r, err = s.inspect(ctx, name); err != nil || state != classic.Empty || r.Generation != 0 {
		return state, r, err
	}
	topics, err := listTopics()
	if len(topics[name]) == 0 {
		state = dead
	}
	return state, r, err
}

func (s *Service) describeGroups(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeGroupsRequest, res *kmsg.DescribeGroupsResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, manageTimeout)
	defer cancel()
	listTopics := s.newTopicLister(ctx, req.Groups)
	for _, name := range req.Groups {
		state, r, err := s.findGroup(ctx, c, name, listTopics, toDescribe...)
		if err == nil && state == dead && req.Version >= 6 {
			err = kerr.GroupIDNotFound
		} else if err == nil && c.ResponseBytes > maxResponseBytes {
			state, r, err = "", membership.Record{}, kerr.CoordinatorLoadInProgress
		}
		if err == nil && r.Table != nil {
			err = authorizeDescription(ctx, c, name, r.Table.MapTopics())
			if err != nil {
				state, r = "", membership.Record{}
			}
		}
		// A table is much smaller than its description, so the reservation comes first.
		noMemory := c.ReserveEntries(r.CountMembers(), r.MeasureAsClassic())
		if noMemory != nil {
			return noMemory
		}
		// Kafka reports such a group as dead, which hides it from monitoring tools of before 4.0.
		if r.Table != nil && state != classic.Empty {
			state, r.Record = classic.Stable, r.Table.ShowAsClassic()
		}
		out := kmsg.NewDescribeGroupsResponseGroup()
		out.Group, out.ErrorCode = name, report(ctx, c, name, err)
		if req.IncludeAuthorizedOperations && err == nil {
			out.AuthorizedOperations = c.ListGroupOperations(name)
		}
		out.State, out.ProtocolType = string(state), r.ProtocolType
		if state == classic.Stable {
			out.Protocol = r.Protocol
		}
		for _, m := range r.Members {
			subscription, _ := m.FindMetadata(out.Protocol)
			out.Members = append(out.Members, kmsg.DescribeGroupsResponseGroupMember{
				MemberID: m.ID, InstanceID: orNull(m.Instance), ClientID: m.ClientID, ClientHost: m.Host,
				ProtocolMetadata: []byte(subscription), MemberAssignment: []byte(m.Assignment),
			})
		}
		res.Groups = append(res.Groups, out)
	}
	return nil
}

func (s *Service) deleteGroups(
	ctx context.Context, c *kafka.Call, req *kmsg.DeleteGroupsRequest, res *kmsg.DeleteGroupsResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, manageTimeout)
	defer cancel()
	listTopics := s.newTopicLister(ctx, req.Groups)
	for _, name := range req.Groups {
		err := s.deleteGroup(ctx, c, name, listTopics)
		if _, denied := errors.AsType[*access.Denial](err); denied {
			err = kerr.GroupAuthorizationFailed
		}
		res.Groups = append(
			res.Groups,
			kmsg.DeleteGroupsResponseGroup{Group: name, ErrorCode: report(ctx, c, name, err)},
		)
	}
	return nil
}

// deleteGroup deletes the offsets and then the membership, so a retry finds what is left.
func (s *Service) deleteGroup(ctx context.Context, c *kafka.Call, name string, listTopics topicLister) error {
	switch state, _, err := s.findGroup(ctx, c, name, listTopics, toDelete...); {
	case err != nil:
		return err
	case state == dead:
		return kerr.GroupIDNotFound
	case state != classic.Empty:
		return classic.ErrNotEmpty
	}
	topics, err := listTopics()
	if err != nil {
		return err
	}
	for _, topic := range topics[name] { // a denial must delete nothing
		err := requireOffsets(ctx, c, topic, name, access.Consume, access.Manage, access.OffsetsDeleteWithGroup)
		if err != nil {
			return err
		}
	}
	for _, topic := range topics[name] {
		if err := s.deleteInTopic(ctx, c, topic, name); err != nil {
			return err
		}
	}
	return s.deleteRecord(ctx, name)
}

func (s *Service) deleteInTopic(ctx context.Context, c *kafka.Call, topic, name string) error {
	_, err := kafka.CallNative(ctx, c, malachiv1connect.GroupServiceDeleteGroupProcedure, s.deps.Native.DeleteGroup,
		&v1.DeleteGroupRequest{Topic: topic, Group: name})
	if errors.Is(err, group.ErrNoGroup) || errors.Is(err, storage.ErrTopicNotFound) {
		return nil
	}
	return err
}

// deleteOffsets serves OffsetDelete.
func (s *Service) deleteOffsets(
	ctx context.Context, c *kafka.Call, req *kmsg.OffsetDeleteRequest, res *kmsg.OffsetDeleteResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, manageTimeout)
	defer cancel()
	state, r, err := s.findGroup(ctx, c, req.Group, s.newTopicLister(ctx, []string{req.Group}), toDelete...)
	if err == nil && state == dead {
		err = kerr.GroupIDNotFound
	} else if err == nil && state != classic.Empty && r.ProtocolType != classic.ConsumerType {
		err = classic.ErrNotEmpty
	}
	for i := 0; i < len(req.Topics) && err == nil; i++ {
		requested := req.Topics[i]
		w := topicWork{name: requested.Topic}
		failure := requireOffsets(ctx, c, requested.Topic, req.Group,
			access.Consume, access.Manage, access.OffsetsDelete)
		if failure == nil && len(r.ListConsumers(requested.Topic)) > 0 {
			failure = kerr.GroupSubscribedToTopic
		} else if failure == nil {
			failure = s.forgetOffsets(ctx, c, req.Group, &w, requested.Partitions)
		}
		if isTransient(failure) { // clients retry only the whole request
			err = failure
		}
		out, code := kmsg.OffsetDeleteResponseTopic{Topic: requested.Topic}, report(ctx, c, req.Group, failure)
		for _, p := range requested.Partitions {
			if failure == nil {
				_, missing := kafka.FindPartition(w.topic, p.Partition)
				code = report(ctx, c, req.Group, missing)
			}
			out.Partitions = append(out.Partitions,
				kmsg.OffsetDeleteResponseTopicPartition{Partition: p.Partition, ErrorCode: code})
		}
		res.Topics = append(res.Topics, out)
	}
	res.ErrorCode = report(ctx, c, req.Group, err)
	return nil
}

// forgetOffsets deletes a group's offsets in some partitions, and with the last one the group in
// that topic.
func (s *Service) forgetOffsets(
	ctx context.Context, c *kafka.Call, name string, w *topicWork, requested []kmsg.OffsetDeleteRequestTopicPartition,
) error {
	if err := s.readTopic(ctx, name, w); err != nil {
		return err
	}
	if err := s.deps.AwaitOffsets(ctx, w.topic, name); err != nil {
		return err
	}
	named := map[int32]bool{}
	for _, p := range requested {
		named[p.Partition] = int(p.Partition) < w.topic.Partitions.Count
	}
	change, remaining := group.Change{Kind: group.Store}, false
	for _, o := range w.stored.Offsets {
		if named[o.Partition] {
			change.Offsets = append(change.Offsets, group.Offset{Partition: o.Partition, Next: -1})
		} else if o.Next >= 0 && int(o.Partition) < w.topic.Partitions.Count {
			remaining = true
		}
	}
	switch {
	case len(change.Offsets) == 0:
		return nil
	case !remaining:
		return s.deleteInTopic(ctx, c, w.name, name)
	}
	_, err := s.deps.ControlPlane.ChangeGroup(ctx,
		metadata.GroupChange{TopicName: w.name, Topic: w.topic.UID, Group: name, Change: change})
	s.deps.LogReset(ctx, w.topic, name, w.stored, change, err)
	return err
}
