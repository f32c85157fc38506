package admin

import (
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Kafka provides what only the Kafka listener knows of a topic.
type Kafka struct {
	// FindLeader returns a partition's leader and its advertised address. Both are zero if this
	// broker has no Kafka listener.
	FindLeader func(t *metadata.Topic, partition int32) (_ storage.BrokerID, address string)
	// ListSettings returns a topic's settings as DescribeConfigs shows them.
	ListSettings func(*root.State, *metadata.Topic) []*v1.KafkaSetting
}

// describeKafka returns a partitioned topic as Kafka clients see it. described are ranges whose
// primaries the call has already asked.
func (s *Service) describeKafka(ctx context.Context, t *metadata.Topic, described []*v1.Range) *v1.KafkaTopic {
	bySeq := map[uint32]*v1.Range{}
	for _, r := range described {
		bySeq[r.GetSeq()] = r
	}
	partitions := make([]metadata.Partition, t.Partitions.Count)
	var missing []*metadata.Range
	for i := range partitions {
		partitions[i] = t.Partition(int32(i))
		if head := partitions[i].Head(); bySeq[head.ID.Seq] == nil {
			missing = append(missing, head)
		}
	}
	for _, r := range s.rangesOf(ctx, t, missing) {
		bySeq[r.GetSeq()] = r
	}
	out := &v1.KafkaTopic{}
	for i, p := range partitions {
		out.Partitions = append(out.Partitions, s.describePartition(t, int32(i), p, bySeq[p.Head().ID.Seq]))
	}
	// The settings have values of the policy, so they need more than knowing the topic.
	if admission.From(ctx).Permits(access.Need{Actions: access.ToDescribeConfigs, Name: t.Name}) {
		state := s.deps.ControlPlane.CachedState()
		policy, _ := state.PolicyOf(t)
		out.Settings, out.Replicas = s.deps.Kafka.ListSettings(state, t), int32(policy.ReplicationFactor)
	}
	return out
}

func (s *Service) describePartition(
	t *metadata.Topic, number int32, p metadata.Partition, head *v1.Range,
) *v1.KafkaPartition {
	out := &v1.KafkaPartition{
		Partition: number, StartOffset: p.Start(), RangeSeq: head.GetSeq(), BlockedBy: head.GetBlockedBy(),
	}
	if head.CommittedEnd != nil {
		out.EndOffset = new(head.GetKafkaBaseOffset() + int64(head.GetCommittedEnd()))
	}
	if leader, address := s.deps.Kafka.FindLeader(t, number); leader != 0 {
		out.Leader, out.LeaderNodeId, out.LeaderAddress = leader.String(), leader.NodeID(), address
	}
	return out
}
