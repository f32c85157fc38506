package groups

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage/group/classic"
)

// authorizeAssignments checks that a leader may commit in each topic that it assigns, because an
// assignment makes the group appear in that topic.
func authorizeAssignments(ctx context.Context, c *kafka.Call, name string, in classic.Sync) error {
	if in.ProtocolType != "" && in.ProtocolType != classic.ConsumerType { // Sync verifies the type
		return nil
	}
	for _, encoded := range in.Assignments {
		for topic := range classic.Assigned(encoded) {
			if metadata.ValidTopicName(topic) != nil { // as in the assignments of other protocols
				continue
			}
			err := authorizeOffsets(ctx, c, topic, name, access.Manage)
			if denial, ok := errors.AsType[*access.Denial](err); ok { // clients expect no topic error here
				return kafka.Fail(kerr.GroupAuthorizationFailed, "%s", denial.Text)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}
