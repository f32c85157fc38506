package diskspace

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering"
)

// reclaimInterval gives retention and eviction the time to free the segments of one round of seals.
const reclaimInterval = 5 * time.Second

// sealReclaimable requests the seals that let a short or full disk free some space. Retention and
// eviction apply only to sealed segments. A seal deletes nothing, so the cache is enough.
func (s *Service) sealReclaimable(ctx context.Context, report *space.Report) {
	if s.deps.Paused() {
		return
	}
	ids := report.ChooseSeals(s.listReclaimable())
	for _, id := range ids {
		s.deps.RequestSeal(id)
	}
	if len(ids) > 0 {
		s.deps.Logger.InfoContext(ctx, "sealing segments early, so that retention or eviction can free disk space",
			"segments", len(ids), "free_bytes", report.Free)
	}
}

// listReclaimable returns the local replicas of the open segments that a trim has reached, or that
// satisfy isReclaimable.
func (s *Service) listReclaimable() (open []space.OpenSegment) {
	uploads := s.judgeUploads()
	for _, id := range s.deps.Store.Live() {
		t, ok := s.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
		if !ok || t.IsStaging() { // see sealFinishedStaging
			continue
		}
		seg := t.Segment(id)
		if seg == nil || seg.State != metadata.SegmentOpen {
			continue
		}
		age := max(time.Since(time.Unix(0, int64(seg.CreateTime))), 0)
		isTrimmed := t.Range(id.Range).Trimmed > seg.Base
		if isTrimmed || isReclaimable(s.deps.Policy(t), uploads[t.UID], age) {
			open = append(open, space.OpenSegment{ID: id, Bytes: s.deps.Store.CountLiveBytes(id, seg.Base)})
		}
	}
	return open
}

// isReclaimable reports whether an open segment of some age may have records that stay on the disk
// only because it is not sealed.
func isReclaimable(p tiering.Policy, uploads space.Uploads, age time.Duration) bool {
	mayEvict := p.Tiering && p.Bucket != "" && uploads != space.Stalled && age >= p.Delay
	// No broker knows the size of all open segments of a topic, so any size limit may be exceeded.
	mayExpire := p.RetentionBytes.On || (p.RetentionAge.On && age >= p.RetentionAge.Value)
	return p.Resolved && (mayEvict || mayExpire)
}
