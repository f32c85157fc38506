package broker

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// segmentMaxBytes returns the size at which a topic's segments are sealed.
func (b *Broker) segmentMaxBytes(topic storage.TopicUID) int64 {
	t, ok := b.cp.CachedTopicByUID(topic)
	if !ok {
		return 0
	}
	p, _ := b.cp.CachedPolicyOf(t)
	return int64(p.SegmentMaxBytes)
}

// previewTiering returns what tiering would do with a topic under a policy.
func (b *Broker) previewTiering(ctx context.Context, t *metadata.Topic, p root.Policy) (tiering.Plan, error) {
	return b.tier.Retention.Preview(ctx, t, tiersOf(p))
}
