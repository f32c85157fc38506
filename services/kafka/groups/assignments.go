package groups

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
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
			err := requireOffsets(ctx, c, topic, name, toCommit...)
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

// countAssignedBytes is kafka.API.CountOpaqueBytes for SyncGroup.
func countAssignedBytes(req kmsg.Request, body []byte) (n int, _ error) {
	in := &kafka.Walker{Reader: kbin.Reader{Src: body}, Flexible: req.IsFlexible()}
	in.SkipString() // the group
	in.Int32()      // the generation
	in.SkipString() // the member
	if req.GetVersion() >= 3 {
		in.SkipString() // the instance
	}
	if req.GetVersion() >= 5 {
		in.SkipString() // the protocol's type
		in.SkipString() // and its name
	}
	for members := in.Length(); members > 0 && in.Ok(); members-- {
		n += in.SkipString() + in.SkipBytes()
		in.SkipTags()
	}
	if !in.Ok() {
		return 0, kafka.ErrMalformed
	}
	return n, nil
}
