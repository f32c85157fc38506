package restore

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// explainDeleted returns why the deleted topic of the tombstone m is not restored, or "". Without
// consent, only a state that has every trim and erasure is restored (INV-B20).
func (s *Service) explainDeleted(
	ctx context.Context, b objectstore.Bucket, url string, m *manifest.Topic, want Options,
) (why string, _ error) {
	const consent = "add --accept-older-state, which can return trimmed or erased records"
	switch {
	case !want.WithDeleted:
		return fmt.Sprintf("topic %s was deleted, and is restored only on request", m.Name), nil
	case want.RewindGroups:
		return "it was deleted, so its groups resume as of the deletion: omit --rewind-groups", nil
	case want.AcceptOlderState:
		return "", nil
	case m.IsOutdatedTombstone():
		return "the bucket has missed its last changes before the deletion: " + consent, nil
	case len(s.listOwnSources(url, m.Ref(), nil)) > 0:
		// This cluster's metadata can have a later state, and an undelete keeps the sweep away.
		return fmt.Sprintf("it was deleted in this cluster: run `malachi topic undelete %s`; if that is refused, %s",
			m.Name, consent), nil
	}
	all, _, err := manifest.Topics(ctx, b, m.Cluster)
	if err != nil {
		return "", err
	}
	i := slices.IndexFunc(all, func(uid storage.TopicUID) bool { return metadata.IsUndeletedFrom(uid, m.UID) })
	if i >= 0 {
		return fmt.Sprintf("it was undeleted as the topic with UID %s: restore that topic, or %s", all[i], consent), nil
	}
	return "", nil
}

// finishDeleted completes the plan of a deleted topic. The watermarks no longer have the topic, so
// only its manifest shows whether records can be missing at the end.
func (r *Restorable) finishDeleted(in Input) (err error) {
	if r.Plan.Segments == 0 && len(r.Plan.Holes) > 0 {
		r.Plan, r.Why = nil, "it was deleted, and the bucket has none of its objects: use an older copy of the bucket"
		return nil
	}
	m := in.Manifest
	hasOpenSegment := slices.ContainsFunc(m.Ranges, func(r manifest.Range) bool {
		return len(r.Segments) > 0 && r.Segments[len(r.Segments)-1].State == manifest.SegmentOpen
	})
	if !hasOpenSegment && !m.IsOutdatedTombstone() {
		return nil
	}
	r.addNote("its newest records can be missing, because the bucket does not show where it ended")
	in.EndsWithGap = r.Plan.countEntries()+len(m.Ranges) <= metadata.MaxSegments
	r.Plan, err = Plan(in)
	return err
}
