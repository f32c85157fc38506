package admin

import (
	"cmp"
	"context"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// maxConcurrentEnds limits the partitions of a request whose ends are read at a time.
const maxConcurrentEnds = 32

// deleteRecords trims partitions, and returns the resulting log start offsets.
func (s service) deleteRecords(
	ctx context.Context, c *kafka.Call, req *kmsg.DeleteRecordsRequest, res *kmsg.DeleteRecordsResponse,
) error {
	ctx, cancel := withTimeout(ctx, req.TimeoutMillis)
	defer cancel()
	arrived := noteArrival(s, c, req.Topics, func(t kmsg.DeleteRecordsRequestTopic) string { return t.Topic })
	for _, requested := range req.Topics {
		out := kmsg.DeleteRecordsResponseTopic{Topic: requested.Topic}
		refusals := make([]error, len(requested.Partitions))
		t, topicErr := s.trimTopic(ctx, c, arrived, requested, refusals)
		for i, p := range requested.Partitions {
			result := kmsg.DeleteRecordsResponseTopicPartition{Partition: p.Partition, LowWatermark: -1}
			var trimmed metadata.Partition
			err := cmp.Or(refusals[i], topicErr)
			if err == nil {
				trimmed, err = kafka.FindPartition(t, p.Partition)
			}
			result.ErrorCode, _ = c.Report(ctx, err)
			if err == nil {
				result.LowWatermark = trimmed.Start()
			} else if result.ErrorCode == kerr.PolicyViolation.Code { // the response has no message
				c.Warn(ctx, "refused to delete records for a Kafka client", "topic", requested.Topic, "error", err)
			}
			out.Partitions = append(out.Partitions, result)
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// trimTopic returns the topic after the trim, and stores the errors of single partitions in
// refusals.
func (s service) trimTopic(
	ctx context.Context, c *kafka.Call, arrived arrival, requested kmsg.DeleteRecordsRequestTopic, refusals []error,
) (*metadata.Topic, error) {
	t, err := s.readTopicToChange(ctx, c, arrived, requested.Topic, access.TopicDelete)
	if err != nil {
		return nil, err
	}
	state, err := s.ControlPlane.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	if completeOverrides(state, t).Cleanup&override.Delete == 0 {
		return nil, kafka.Fail(kerr.PolicyViolation, "the topic is compacted: add delete to its cleanup.policy")
	}
	offsets, resolved := map[int32]int64{}, make([]int64, len(requested.Partitions))
	each.Run(len(resolved), maxConcurrentEnds, func(i int) {
		resolved[i], refusals[i] = s.resolveOffset(ctx, t, requested.Partitions[i])
	})
	for i, p := range requested.Partitions {
		if refusals[i] == nil {
			offsets[p.Partition] = resolved[i]
		}
	}
	if len(offsets) == 0 {
		return t, nil
	}
	req := &v1.TrimTopicRequest{Topic: t.Name, Uid: t.UID.String(), BeforeKafkaOffsets: offsets, BucketOptional: true}
	if _, err := kafka.CallNative(ctx, c, api.AdminServiceTrimTopicProcedure, s.Native.TrimTopic, req); err != nil {
		return nil, err
	}
	return s.Server.ReadTopic(ctx, t.Name)
}

// resolveOffset replaces -1 by the end. It refuses an offset past the end, which may belong to
// another topic of this name.
func (s service) resolveOffset(
	ctx context.Context, t *metadata.Topic, requested kmsg.DeleteRecordsRequestTopicPartition,
) (int64, error) {
	if p := t.Partition(requested.Partition); p != nil && requested.Offset >= 0 && requested.Offset <= p.SealedEnd() {
		return requested.Offset, nil
	}
	end, err := s.Server.ReadEnd(ctx, t, requested.Partition)
	if err != nil || requested.Offset == -1 {
		return end, err
	}
	if requested.Offset < 0 || requested.Offset > end {
		return 0, kerr.OffsetOutOfRange
	}
	return requested.Offset, nil
}
