package broker

import (
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// segmentMaxBytes is the size at which segments of a topic are closed.
func (b *Broker) segmentMaxBytes(topic storage.TopicUID) int64 {
	t, ok := b.cp.CachedTopicByUID(topic)
	if !ok {
		return 0
	}
	p, _ := b.cp.CachedPolicyOf(t)
	return int64(p.SegmentMaxBytes)
}

// previewTiering is what would be done with a topic's closed segments if it were kept by a policy.
func (b *Broker) previewTiering(t *metadata.Topic, p root.Policy) tiering.Plan {
	return b.tier.Topics.Preview(t, tiersOf(p))
}
