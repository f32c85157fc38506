package groups

import (
	"context"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// newUncommitted stands for a Kafka group that its topic does not store yet.
func newUncommitted() *group.Group { return &group.Group{Offsets: group.Offsets{{Next: -1}}} }

// findUncommitted returns a Kafka group without commits if members of that name are assigned
// partitions of t, or else nil. A subscription does not count, because it needs no grant on t.
func (s *Service) findUncommitted(ctx context.Context, t *metadata.Topic, name string) (g *group.Group, _ error) {
	if t.Partitions.Count == 0 {
		return g, nil
	}
	record, err := s.deps.Records.ReadKafkaGroup(ctx, name)
	if slices.ContainsFunc(record.ListConsumers(t.Name), hasPartitions) {
		g = newUncommitted()
	}
	return g, err
}

// explainUncommitted fails if a group that cannot be deleted is listed nevertheless.
func (s *Service) explainUncommitted(ctx context.Context, t *metadata.Topic, name string) error {
	g, err := s.findUncommitted(ctx, t, name)
	if g == nil {
		return err
	}
	return rpc.Fail(v1.Reason_GROUP_NOT_FOUND, nil, "group %.250q has committed no offset in topic %s, so there is "+
		"nothing to delete. It is listed until you stop its Kafka consumers", name, t.Name)
}

func hasPartitions(c classic.Consumer) bool { return len(c.Partitions) > 0 }

// checkUnassigned fails if findUncommitted finds a group, or may do so after a rebalance. force
// overrides the latter, because the subscribers can belong to another tenant.
func (s *Service) checkUnassigned(ctx context.Context, t *metadata.Topic, name string, force bool) error {
	if t.Partitions.Count == 0 {
		return nil
	}
	record, err := s.deps.Records.ReadKafkaGroup(ctx, name)
	switch consumers := record.ListConsumers(t.Name); {
	case slices.ContainsFunc(consumers, hasPartitions):
		return membersError("group " + name + " has Kafka consumers but no committed offset: to set its position, " +
			"stop them first")
	case len(consumers) > 0 && record.Unassigned && !force:
		return membersError("Kafka consumers are joining group " + name + ": stop them first, or force the reset")
	}
	return err
}

// listUncommitted is findUncommitted for all groups and topics, from the cache.
func (s *Service) listUncommitted() (out []controlplane.NamedGroup) {
	seen := map[metadata.GroupID]bool{}
	for name, record := range s.deps.Records.CachedKafkaGroups {
		for _, topic := range record.ListAssigned() {
			t, ok := s.deps.Records.CachedTopic(topic)
			if !ok {
				continue
			}
			if id := (metadata.GroupID{Topic: t.UID, Name: name}); !seen[id] && s.isUncommitted(t, name) {
				seen[id] = true
				out = append(out, controlplane.NamedGroup{Name: name, Topic: t, Group: newUncommitted()})
			}
		}
	}
	return out
}

// isUncommitted reports whether a Kafka group that is assigned partitions of t has no commit there.
func (s *Service) isUncommitted(t *metadata.Topic, name string) bool {
	return t.Partitions.Count > 0 && s.deps.Records.CachedGroup(metadata.GroupID{Topic: t.UID, Name: name}) == nil
}
