package groups

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// implicitCommitVersion is the first version of TxnOffsetCommit that can begin a transaction.
const implicitCommitVersion = 5

// commitInTransaction serves TxnOffsetCommit, on any broker.
func (s *Service) commitInTransaction(
	ctx context.Context, c *kafka.Call, req *kmsg.TxnOffsetCommitRequest, res *kmsg.TxnOffsetCommitResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	refusal := cmp.Or(c.AuthorizeTransaction(ctx, req.TransactionalID), s.authorize(ctx, c, req.Group))
	topics, positions := make([]topicWork, len(req.Topics)), make([]transaction.Position, len(req.Topics))
	for i, t := range req.Topics {
		topics[i] = prepareTopic(ctx, c, 0, topicWork{name: t.Topic, err: refusal}, req.Group, toCommit)
	}
	runEach(ctx, topics, func(ctx context.Context, i int) (err error) {
		positions[i], err = s.preparePosition(ctx, c, req.Group, &topics[i], req.Topics[i].Partitions)
		return err
	})
	if positions = slices.DeleteFunc(positions, func(p transaction.Position) bool {
		return len(p.Offsets) == 0
	}); len(positions) > 0 {
		refusal = s.addPositions(ctx, c, req, positions)
	}
	for i, w := range topics {
		out := kmsg.TxnOffsetCommitResponseTopic{Topic: w.name}
		for _, p := range req.Topics[i].Partitions {
			err := w.err
			if err == nil {
				err = cmp.Or(checkOffset(w.topic, p.Partition, p.Metadata), refusal)
			}
			out.Partitions = append(
				out.Partitions,
				kmsg.TxnOffsetCommitResponseTopicPartition{
					Partition: p.Partition,
					ErrorCode: report(ctx, c, req.Group, err),
				},
			)
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// preparePosition returns the valid offsets of one topic. It applies the limits of OffsetCommit,
// because none may refuse them after the commit.
func (s *Service) preparePosition(
	ctx context.Context, c *kafka.Call, name string, w *topicWork,
	requested []kmsg.TxnOffsetCommitRequestTopicPartition,
) (none transaction.Position, _ error) {
	if err := s.readTopic(ctx, name, w); err != nil {
		return none, err
	}
	var offsets group.Offsets
	for _, p := range requested {
		if checkOffset(w.topic, p.Partition, p.Metadata) == nil {
			offsets = append(
				offsets,
				group.Offset{Partition: p.Partition, Next: p.Offset, Metadata: orEmpty(p.Metadata)},
			)
		}
	}
	if len(offsets) == 0 {
		return none, nil
	}
	err := s.deps.ControlPlane.CheckGroupChange(metadata.GroupChange{
		TopicName: w.name, Topic: w.topic.UID, Group: name, Owner: metadata.OwnerOf(c.Ticket.User()),
		Change: group.Change{Kind: group.Store, Offsets: offsets},
	})
	if err == nil {
		err = c.ChargeStored(ctx, measureGrowth(w.stored.Offsets, offsets))
	}
	if err == nil {
		err = s.deps.Transactions.EnsureRole(ctx, w.topic, topicconfig.Input)
	}
	if err != nil {
		return none, err
	}
	return transaction.Position{Topic: w.topic.UID, Name: w.name, Group: name, Offsets: offsets}, nil
}

func (s *Service) addPositions(
	ctx context.Context, c *kafka.Call, req *kmsg.TxnOffsetCommitRequest, positions []transaction.Position,
) error {
	caller := classic.Caller{ID: req.MemberID, Instance: orEmpty(req.InstanceID), Generation: req.Generation}
	err := s.deps.Transactions.Coordinator.AddPositions(ctx, req.TransactionalID,
		kafka.IdentityOf(req.ProducerID, req.ProducerEpoch),
		transaction.Addition{Positions: positions, Begins: req.Version >= implicitCommitVersion},
		func(ctx context.Context) (refusal, err error) {
			record, err := s.deps.ControlPlane.ReadKafkaGroup(ctx, req.Group)
			if err != nil {
				return nil, err
			}
			return record.CheckTransaction(caller, listPositions(positions)), nil
		})
	if errors.Is(err, transaction.ErrAbortOnly) { // a retry of the refused request
		return classic.ErrGeneration
	}
	return c.CodeTransaction(ctx, req.TransactionalID, err, kerr.InvalidProducerEpoch, kerr.NotCoordinator)
}

func listPositions(positions []transaction.Position) consumer.Committed {
	return func(yield func(string, int32) bool) {
		for _, p := range positions {
			for _, o := range p.Offsets {
				if !yield(p.Name, o.Partition) {
					return
				}
			}
		}
	}
}

// readStable is readTopic for a consumer that takes over partitions. It lists in w.unstable those
// whose offsets a transaction can still move, and only then reads the offsets (INV-X4).
func (s *Service) readStable(ctx context.Context, name string, w *topicWork) error {
	if err := s.readTopic(ctx, name, w); err != nil || !w.topic.Transactions.Has(topicconfig.Input) {
		return err
	}
	pending, err := s.deps.Transactions.Coordinator.ListPending(ctx, transaction.OnGroup(w.topic.UID, name))
	if err != nil {
		return err
	}
	for _, r := range pending {
		w.unstable = w.unstable.With(r.FindPosition(w.topic.UID, name).Offsets)
	}
	return s.readTopic(ctx, name, w)
}
