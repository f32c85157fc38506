package kafka

import (
	"context"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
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
	const transaction, text = 1, "Malachi does not support this kind of Kafka group: use a classic consumer group"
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
