package sweep

import (
	"context"

	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// sweepRun is sweepSegment for a run of the key index. A run can be built again, and a lookup that
// misses one scans instead, so there is no grace period.
func (s *sweeper) sweepRun(ctx context.Context, o objectstore.Info) error {
	n, ok := tiering.ParseRunKey(s.o.Cluster, o.Key)
	if !ok {
		s.out.Unparsable.Add(Item{Key: o.Key, Bytes: o.Size})
		return nil
	}
	return s.applyVerdict(ctx, objectstore.Info{Key: o.Key, Size: o.Size}, s.o.ClassifyRun(n))
}

// classifyRun is classifyObject for a run.
func (s *Service) classifyRun(n tiering.RunName) verdict {
	if v := s.classifyTopic(n.Range.Topic); v.DeleteReason != "" {
		return verdict{DeleteReason: v.DeleteReason}
	}
	t, ok := s.topics.CachedTopicByUID(n.Range.Topic)
	if !ok || t.Range(n.Range) == nil {
		return verdict{}
	}
	keys := t.Range(n.Range).Keys
	if keys.IsObsolete(n.Version, n.Nonce) {
		return verdict{DeleteReason: "superseded key index"}
	}
	return verdict{Live: n.Version <= keys.Version+1}
}
