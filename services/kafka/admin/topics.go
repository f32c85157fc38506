package admin

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// concurrentChanges is how many topics of a request are created or deleted at a time.
const concurrentChanges = 64

// creation is one entry of a CreateTopics request.
type creation struct {
	topic   *metadata.Topic // with its partition count and overrides, and its UID once it exists
	changes changes
	err     error
}

func (s service) createTopics(
	ctx context.Context, c *kafka.Call, req *kmsg.CreateTopicsRequest, res *kmsg.CreateTopicsResponse,
) error {
	ctx, cancel := withTimeout(ctx, req.TimeoutMillis)
	defer cancel()
	all := make([]creation, len(req.Topics))
	started := map[string]bool{}
	var creations each.ErrGroup
	creations.SetLimit(concurrentChanges)
	for i, requested := range req.Topics {
		if started[requested.Topic] {
			_ = creations.Wait() // so that the topic's first entry is the one that succeeds
		}
		entry := &all[i]
		entry.topic, entry.changes, entry.err = s.planTopic(ctx, c, requested)
		switch {
		case entry.err != nil:
		case req.ValidateOnly:
			entry.err = gate.AuthorizeOverrides(ctx, s.ControlPlane, entry.topic.Policy, entry.topic.Overrides)
		default:
			started[requested.Topic] = true
			creations.Go(func() error {
				entry.err = s.createTopic(ctx, c, entry.topic, entry.changes)
				return nil
			})
		}
	}
	_ = creations.Wait() // the errors are in the entries
	for i, entry := range all {
		out := kmsg.NewCreateTopicsResponseTopic()
		out.Topic, out.Configs = req.Topics[i].Topic, []kmsg.CreateTopicsResponseTopicConfig{} // Java fails on null
		out.ErrorCode, out.ErrorMessage = report(ctx, c, entry.err)
		if entry.err == nil {
			if err := s.describeCreated(c, entry.topic, &out); err != nil {
				return err
			}
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

func (s service) describeCreated(c *kafka.Call, t *metadata.Topic, out *kmsg.CreateTopicsResponseTopic) error {
	state := s.ControlPlane.CachedState()
	out.TopicID, out.NumPartitions = t.UID, int32(t.Partitions.Count)
	out.ReplicationFactor = int16(kafka.CountReplicas(state, t))
	if !c.Ticket.Permits(access.Need{Actions: access.ToDescribeConfigs, Name: t.Name}) {
		out.ConfigErrorCode = kerr.TopicAuthorizationFailed.Code
		return c.ReserveEntries(1, len(t.Name))
	}
	configs := selectConfigs(c, listTopicConfigs(state, t), nil, false)
	for _, e := range configs {
		out.Configs = append(out.Configs, kmsg.CreateTopicsResponseTopicConfig{
			Name: e.Name, Value: e.Value, ReadOnly: e.ReadOnly, Source: int8(e.Source),
		})
	}
	return reserveConfigs(c, configs)
}

// createTopic sets the UID of t. It can run concurrently for one call.
func (s service) createTopic(ctx context.Context, c *kafka.Call, t *metadata.Topic, overrides changes) error {
	created, err := kafka.CallNative(ctx, c, api.AdminServiceCreateTopicProcedure, s.Native.CreateTopic,
		&v1.CreateTopicRequest{Name: t.Name, KafkaPartitions: int32(t.Partitions.Count), Overrides: overrides})
	if err != nil {
		return err
	}
	t.UID, err = storage.ParseTopicUID(created.GetTopic().GetUid())
	return err
}

// planTopic checks an entry, and returns the topic that it describes. The policy decides on the
// replicas, so an assignment gives only the numbers of partitions and replicas.
func (s service) planTopic(
	ctx context.Context, c *kafka.Call, requested kmsg.CreateTopicsRequestTopic,
) (*metadata.Topic, changes, error) {
	_, err := s.readTopic(ctx, c, requested.Topic, access.ToCreateTopic...)
	if !errors.Is(err, storage.ErrTopicNotFound) {
		return nil, nil, cmp.Or(err, kafka.Fail(kerr.TopicAlreadyExists, "topic %s already exists", requested.Topic))
	}
	count := requested.NumPartitions
	if count == -1 {
		count = cmp.Or(int32(len(requested.ReplicaAssignment)), s.Server.DefaultPartitions())
	}
	if count < 1 || count > partition.Max {
		return nil, nil, kafka.Fail(kerr.InvalidPartitions, "%d partitions: want 1 to %d", count, partition.Max)
	}
	t, changes := &metadata.Topic{Name: requested.Topic, Partitions: partition.Topic{Count: int(count)}}, changes{}
	for _, e := range requested.Configs {
		if err := changes.add(e.Name, e.Value); err != nil {
			return nil, nil, err
		}
	}
	state, err := s.ControlPlane.ReadState(ctx)
	if err != nil {
		return nil, nil, err
	}
	factor := int(requested.ReplicationFactor)
	for _, assigned := range requested.ReplicaAssignment {
		factor = max(factor, len(assigned.Replicas))
	}
	if factor > 0 {
		changes.setReplicas(state, t, factor)
	}
	t.Overrides, err = s.plan(ctx, c, state, t, changes)
	return t, changes, err
}

func (s service) deleteTopics(
	ctx context.Context, c *kafka.Call, req *kmsg.DeleteTopicsRequest, res *kmsg.DeleteTopicsResponse,
) error {
	ctx, cancel := withTimeout(ctx, req.TimeoutMillis)
	defer cancel()
	for _, name := range req.TopicNames {
		req.Topics = append(req.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &name})
	}
	arrived := noteArrival(s, c, req.Topics,
		func(t kmsg.DeleteTopicsRequestTopic) string { return *cmp.Or(t.Topic, new("")) })
	flushEnd := time.Now().Add(controlplane.MaxDeletionFlush) // one limit for all topics
	res.Topics = make([]kmsg.DeleteTopicsResponseTopic, len(req.Topics))
	errs := make([]error, len(req.Topics))
	started := map[storage.TopicUID]bool{}
	var deletions each.ErrGroup
	deletions.SetLimit(concurrentChanges)
	for i, requested := range req.Topics {
		out := &res.Topics[i]
		out.Topic, out.TopicID = requested.Topic, requested.TopicID
		t, err := s.findTopicToDelete(ctx, c, arrived, requested)
		if err != nil {
			errs[i] = err
			continue
		}
		if started[t.UID] {
			_ = deletions.Wait() // so that the topic's first entry is the one that succeeds
		}
		started[t.UID] = true
		out.Topic, out.TopicID = &t.Name, t.UID
		deletions.Go(func() error {
			timeout := max(time.Nanosecond, time.Until(flushEnd)) // zero would also skip the drain
			_, errs[i] = kafka.CallNative(ctx, c, api.AdminServiceDeleteTopicProcedure, s.Native.DeleteTopic,
				&v1.DeleteTopicRequest{Name: t.Name, Uid: t.UID.String(), FlushTimeout: durationpb.New(timeout)})
			return nil
		})
	}
	_ = deletions.Wait() // the errors are in errs
	for i, err := range errs {
		res.Topics[i].ErrorCode, res.Topics[i].ErrorMessage = report(ctx, c, err)
	}
	return nil
}

func (s service) findTopicToDelete(
	ctx context.Context, c *kafka.Call, arrived arrival, requested kmsg.DeleteTopicsRequestTopic,
) (*metadata.Topic, error) {
	id := storage.TopicUID(requested.TopicID)
	if requested.Topic != nil {
		if !id.IsZero() {
			return nil, kafka.Fail(kerr.InvalidRequest, "give either the name or the ID of a topic")
		}
		return s.readTopicToChange(ctx, c, arrived, *requested.Topic, access.TopicDelete)
	}
	name, err := c.NameTopic(ctx, id)
	if err != nil {
		return nil, err
	}
	t, err := s.readTopic(ctx, c, name, access.Manage, access.TopicDelete)
	if errors.Is(err, storage.ErrTopicNotFound) || (err == nil && t.UID != id) {
		return nil, kerr.UnknownTopicID
	}
	return t, err
}

func (s service) createPartitions(
	ctx context.Context, c *kafka.Call, req *kmsg.CreatePartitionsRequest, res *kmsg.CreatePartitionsResponse,
) error {
	ctx, cancel := withTimeout(ctx, req.TimeoutMillis)
	defer cancel()
	arrived := noteArrival(s, c, req.Topics, func(t kmsg.CreatePartitionsRequestTopic) string { return t.Topic })
	for _, requested := range req.Topics {
		t, err := s.readTopicToChange(ctx, c, arrived, requested.Topic, access.TopicAlter)
		switch {
		case err != nil:
		case t.Partitions.Count == 0: // some frameworks add partitions whenever they start
			err = kafka.ErrElastic
		case int(requested.Count) <= t.Partitions.Count || requested.Count > partition.Max:
			err = kafka.Fail(kerr.InvalidPartitions, "%d partitions: want more than the current %d, and at most %d",
				requested.Count, t.Partitions.Count, partition.Max)
		default:
			err = s.addPartitions(ctx, c, t, requested.Count, req.ValidateOnly)
		}
		out := kmsg.CreatePartitionsResponseTopic{Topic: requested.Topic}
		out.ErrorCode, out.ErrorMessage = report(ctx, c, err)
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// addPartitions accepts that keys move, which every user of Kafka's call expects. In a compacted
// topic, the wrong order would last, so it needs the consent of a native client.
func (s service) addPartitions(
	ctx context.Context, c *kafka.Call, t *metadata.Topic, count int32, validateOnly bool,
) error {
	update := &v1.UpdateTopicRequest{
		Name: t.Name, Uid: t.UID.String(), KafkaPartitions: &count, Accept: []string{consent.MovedKeys},
	}
	preview, err := kafka.CallNative(ctx, c, api.AdminServicePreviewTopicProcedure, s.Native.PreviewTopic,
		&v1.PreviewTopicRequest{Update: update})
	for _, risk := range preview.GetRisks() {
		if risk.GetKind() == v1.Risk_MOVES_COMPACTED_KEYS {
			return kafka.Fail(kerr.PolicyViolation, "the topic is compacted, so a consumer could end with a key's old "+
				"value after the key has moved: copy the records to a new topic, or run "+
				"`malachi topic update %s --kafka-partitions %d --accept %s`", t.Name, count, risk.GetAccept())
		}
	}
	if err == nil && !validateOnly {
		_, err = kafka.CallNative(ctx, c, api.AdminServiceUpdateTopicProcedure, s.Native.UpdateTopic, update)
	}
	return err
}
