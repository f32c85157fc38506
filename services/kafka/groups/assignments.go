package groups

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
)

// authorizeAssignments checks that a leader may commit in each topic that it assigns, because an
// assignment makes the group appear in that topic.
func authorizeAssignments(ctx context.Context, c *kafka.Call, name string, assignments map[string]string) error {
	for _, assignment := range assignments {
		for _, topic := range listAssignedTopics(assignment) {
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

// listAssignedTopics reads as much of a consumer's assignment as is well-formed, as
// classic.Record.ListConsumers does.
func listAssignedTopics(rest string) (topics []string) {
	take := func(n int64) (s string) {
		if n > int64(len(rest)) {
			rest, n = "", 0
		}
		s, rest = rest[:n], rest[n:]
		return s
	}
	takeNumber := func(size int64) (n int64) {
		for _, b := range []byte(take(size)) {
			n = n<<8 | int64(b)
		}
		return n
	}
	take(2) // the version
	for n := takeNumber(4); n > 0 && rest != ""; n-- {
		topic := take(takeNumber(2))
		if take(4*takeNumber(4)) != "" && metadata.ValidTopicName(topic) == nil {
			topics = append(topics, topic)
		}
	}
	return topics
}
