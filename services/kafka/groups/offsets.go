package groups

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/services/kafka/internal/each"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/storage/group/classic"
)

const (
	// maxConcurrentTopics limits the topics of one request that are read or changed at a time.
	maxConcurrentTopics = 32
	// entryMemory is what an offset or a group takes in a response, without its texts.
	entryMemory = 256
)

// topicWork is one topic of a request.
type topicWork struct {
	name string
	err  error
	// Set by readTopic. stored is never nil without an error.
	topic  *metadata.Topic
	stored *group.Group
}

// authorizeOffsets checks the consume grant for a topic and a group, or one of the others.
func authorizeOffsets(ctx context.Context, c *kafka.Call, topic, name string, others ...access.Action) error {
	if metadata.ValidTopicName(topic) != nil {
		return storage.ErrTopicNotFound
	}
	actions := append([]access.Action{access.Consume}, others...)
	return c.Ticket.Require(ctx, access.Need{Actions: actions, Name: topic, Group: name})
}

// runEach runs do concurrently for the topics that have not failed yet.
func runEach(ctx context.Context, topics []topicWork, do func(context.Context, int) error) {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	each.Run(len(topics), maxConcurrentTopics, func(i int) {
		if topics[i].err == nil {
			topics[i].err = do(ctx, i)
		}
	})
}

// readTopic is linearizable: a client that finds no offset skips or repeats records (INV-W4).
func (s *Service) readTopic(ctx context.Context, name string, w *topicWork) (err error) {
	switch w.topic, w.stored, err = s.deps.ControlPlane.ReadGroup(ctx, w.name, name); {
	case w.stored == nil:
		w.stored = &group.Group{}
	case !w.stored.IsKafka():
		return group.ErrOtherKind
	}
	return err
}

// commit serves OffsetCommit. A rebalance can finish between the check of the generation and the
// command, which at worst causes redelivery.
func (s *Service) commit(
	ctx context.Context, c *kafka.Call, req *kmsg.OffsetCommitRequest, res *kmsg.OffsetCommitResponse,
) error {
	who := classic.Caller{ID: req.MemberID, Instance: orEmpty(req.InstanceID), Generation: req.Generation}
	refusal := s.checkCommitter(ctx, c, req.Group, who)
	topics := make([]topicWork, len(req.Topics))
	for i, t := range req.Topics {
		if topics[i] = (topicWork{name: t.Topic, err: refusal}); refusal == nil {
			topics[i].err = authorizeOffsets(ctx, c, t.Topic, req.Group, access.Manage)
		}
	}
	runEach(ctx, topics, func(ctx context.Context, i int) error {
		return s.storeOffsets(ctx, c, req.Group, &topics[i], req.Topics[i].Partitions)
	})
	for i, w := range topics {
		out, code := kmsg.OffsetCommitResponseTopic{Topic: w.name}, report(ctx, c, req.Group, w.err)
		for _, p := range req.Topics[i].Partitions {
			if w.err == nil {
				code = report(ctx, c, req.Group, checkCommitted(w.topic, p))
			}
			out.Partitions = append(out.Partitions,
				kmsg.OffsetCommitResponseTopicPartition{Partition: p.Partition, ErrorCode: code})
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// checkCommitter returns nil if the caller may commit by a membership that is as new as the request
// (INV-W7). A deposed coordinator learns from the read that its group in memory is not current.
func (s *Service) checkCommitter(ctx context.Context, c *kafka.Call, name string, who classic.Caller) error {
	if err := authorize(ctx, c, name); err != nil {
		return err
	}
	reading, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	if _, err := s.deps.ControlPlane.ReadKafkaGroup(reading, name); err != nil {
		return err
	}
	return s.apply(ctx, name, who, func(g *classic.Group) error { return g.CheckCommit(who, s.now()) })
}

func checkCommitted(t *metadata.Topic, p kmsg.OffsetCommitRequestTopicPartition) error {
	switch {
	case t.Partitions.Count == 0:
		return kafka.ErrElastic
	case p.Partition < 0 || int(p.Partition) >= t.Partitions.Count:
		return kerr.UnknownTopicOrPartition
	case len(orEmpty(p.Metadata)) > group.MaxMetadata:
		return kerr.OffsetMetadataTooLarge
	}
	return nil
}

// storeOffsets stores the valid offsets of one topic atomically.
func (s *Service) storeOffsets(
	ctx context.Context, c *kafka.Call, name string, w *topicWork, partitions []kmsg.OffsetCommitRequestTopicPartition,
) error {
	if err := s.readTopic(ctx, name, w); err != nil {
		return err
	}
	var offsets group.Offsets
	for _, p := range partitions {
		if checkCommitted(w.topic, p) == nil {
			offsets = append(
				offsets,
				group.Offset{Partition: p.Partition, Next: p.Offset, Metadata: orEmpty(p.Metadata)},
			)
		}
	}
	changed := slices.ContainsFunc(
		offsets,
		func(o group.Offset) bool { return o != w.stored.Offsets.Find(o.Partition) },
	)
	if len(offsets) == 0 || !changed && !s.needsRenewal(w) {
		return nil
	}
	if err := c.ChargeStored(ctx, measureGrowth(w.stored.Offsets, offsets)); err != nil {
		return err
	}
	_, err := s.deps.ControlPlane.ChangeGroup(ctx, metadata.GroupChange{
		TopicName: w.name, Topic: w.topic.UID, Group: name, Change: group.Change{Kind: group.Store, Offsets: offsets},
	})
	return err
}

// measureGrowth returns an upper bound of the bytes that a commit adds. It is 0 for a consumer that
// only advances, which is therefore never delayed.
func measureGrowth(stored, committed group.Offsets) (bytes int) {
	if len(stored) == 0 {
		bytes = metadata.KafkaEntryBytes
	}
	for _, o := range committed {
		old := stored.Find(o.Partition)
		if old.Next < 0 {
			bytes += metadata.KafkaOffsetBytes
		}
		bytes += max(0, len(o.Metadata)-len(old.Metadata))
	}
	return bytes
}

// needsRenewal reports whether an unchanged commit must be stored to keep the group from expiring.
func (s *Service) needsRenewal(w *topicWork) bool {
	policy, _ := s.deps.ControlPlane.CachedState().PolicyOf(w.topic)
	age := time.Since(time.Unix(0, int64(w.stored.Committed))).Abs()
	return policy.GroupMaxIdle.On && age > min(policy.GroupMaxIdle.Value/2, time.Minute)
}

// fetchOffsets serves OffsetFetch, on any broker.
func (s *Service) fetchOffsets(
	ctx context.Context, c *kafka.Call, req *kmsg.OffsetFetchRequest, res *kmsg.OffsetFetchResponse,
) error {
	refusal := authorize(ctx, c, req.Group, access.View)
	listsAll := req.Topics == nil && req.Version >= 2
	if refusal == nil && listsAll {
		req.Topics, refusal = s.listCommitted(ctx, req.Group)
	}
	res.ErrorCode = report(ctx, c, req.Group, refusal)
	topics := make([]topicWork, len(req.Topics))
	for i, t := range req.Topics {
		if topics[i] = (topicWork{name: t.Topic, err: refusal, stored: &group.Group{}}); refusal == nil {
			topics[i].err = authorizeOffsets(ctx, c, t.Topic, req.Group, access.Manage, access.View)
		}
	}
	runEach(ctx, topics, func(ctx context.Context, i int) error { return s.readTopic(ctx, req.Group, &topics[i]) })
	for i, w := range topics {
		if errors.Is(w.err, storage.ErrTopicNotFound) {
			w.err = nil
		}
		out, code := kmsg.OffsetFetchResponseTopic{Topic: w.name}, report(ctx, c, req.Group, w.err)
		if code != 0 && code != kerr.TopicAuthorizationFailed.Code { // clients expect no other in a partition
			res.ErrorCode = code
		}
		numbers := req.Topics[i].Partitions
		for _, o := range w.stored.Offsets {
			// Tools would fail to read the end of a partition that a conversion has removed.
			if listsAll && int(o.Partition) < w.topic.Partitions.Count {
				numbers = append(numbers, o.Partition)
			}
		}
		for _, number := range numbers {
			o := w.stored.Offsets.Find(number)
			if !c.Ticket.ReserveResponse(entryMemory + len(o.Metadata)) {
				return errNoMemory
			}
			out.Partitions = append(out.Partitions, kmsg.OffsetFetchResponseTopicPartition{
				Partition: number, Offset: o.Next, LeaderEpoch: -1, Metadata: &o.Metadata, ErrorCode: code,
			})
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// listCommitted returns the topics in which a group has offsets that the caller may see.
func (s *Service) listCommitted(ctx context.Context, name string) (topics []kmsg.OffsetFetchRequestTopic, _ error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	visible := admission.ListFilter(ctx)
	for _, topic := range all.TopicsOfKafkaGroup(name) {
		if visible(topic, name) {
			topics = append(topics, kmsg.OffsetFetchRequestTopic{Topic: topic})
		}
	}
	return topics, nil
}
