package kafka

import (
	"context"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/access"
)

// refuseTransaction returns an authorization error, because some clients retry any other until
// they time out.
func (c *Call) refuseTransaction(ctx context.Context) error {
	const text = "Malachi does not support Kafka transactions: remove transactional.id, and use at-least-once delivery"
	c.Warn(ctx, text)
	return Fail(kerr.TransactionalIDAuthorizationFailed, text)
}

// RefuseCoordinator serves FindCoordinator for a kind of coordinator that does not exist.
func RefuseCoordinator(
	ctx context.Context,
	c *Call,
	req *kmsg.FindCoordinatorRequest,
	res *kmsg.FindCoordinatorResponse,
) error {
	const transaction, text = 1, "Malachi does not support this kind of Kafka group: consume with a Malachi client"
	err := Fail(kerr.GroupAuthorizationFailed, text)
	if req.CoordinatorType == transaction {
		err = c.refuseTransaction(ctx)
	} else {
		c.Warn(ctx, text)
	}
	res.NodeID, res.Port = -1, -1
	res.ErrorCode, res.ErrorMessage = c.Report(ctx, err)
	return nil
}

// refuseRead returns the code for a read of a topic. The response has no message, so the cause is
// logged.
func (c *Call) refuseRead(ctx context.Context, topic string, refusal error) int16 {
	_, err := c.FindTopic(ctx, topic, access.Read)
	if err == nil {
		c.Warn(ctx, "a Kafka consumer cannot read an elastic topic: consume with a Malachi client", "topic", topic)
		err = refusal
	}
	code, _ := c.Report(ctx, err)
	return code
}

func refuseFetch(ctx context.Context, c *Call, req *kmsg.FetchRequest, res *kmsg.FetchResponse) error {
	for _, topic := range req.Topics {
		out, entry := kmsg.FetchResponseTopic{Topic: topic.Topic}, kmsg.NewFetchResponseTopicPartition()
		entry.ErrorCode = c.refuseRead(ctx, topic.Topic, kerr.InvalidTopicException)
		entry.HighWatermark, entry.RecordBatches = -1, []byte{}
		for _, p := range topic.Partitions {
			entry.Partition = p.Partition
			out.Partitions = append(out.Partitions, entry)
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

func refuseListOffsets(
	ctx context.Context,
	c *Call,
	req *kmsg.ListOffsetsRequest,
	res *kmsg.ListOffsetsResponse,
) error {
	for _, topic := range req.Topics {
		out, entry := kmsg.ListOffsetsResponseTopic{Topic: topic.Topic}, kmsg.NewListOffsetsResponseTopicPartition()
		// The Java consumer would retry INVALID_TOPIC_EXCEPTION without end.
		entry.ErrorCode = c.refuseRead(ctx, topic.Topic, kerr.TopicAuthorizationFailed)
		for _, p := range topic.Partitions {
			entry.Partition = p.Partition
			out.Partitions = append(out.Partitions, entry)
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}
