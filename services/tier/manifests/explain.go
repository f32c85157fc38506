package manifests

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Explain returns nil once a manifest is durable in a bucket from which a restore learns what an object of a segment is: until then nothing of it may be stored there.
// What else an object needs to be brought back stands in itself, unless a part of the segment was given up. Whoever uploads sees to it, so that it waits for no other
// broker; mostly the topic's leader has done so long before.
func (s *Service) Explain(ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment) error {
	if seg.Loss() == nil && b.Explained.Has(seg.ID.Range) {
		return nil
	}
	now, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err != nil {
		return err
	}
	if now.Range(seg.ID.Range) == nil {
		return fmt.Errorf("manifest of topic %s: the name is another topic's now: %w", t.Name, storage.ErrTopicNotFound)
	}
	err = s.writeTo(ctx, b, now)
	if errors.Is(err, storage.ErrNewerFormat) {
		return nil // a newer build has written this very state
	}
	if err != nil { // whatever it is, it is no fault of the copy, and no other upload's success
		return fmt.Errorf("its topic has no manifest that names it: %w: %s", storage.ErrUnavailable, err.Error())
	}
	return nil
}

// writeTo writes the manifest of a topic, which was read behind everything that was decided before, into a bucket.
func (s *Service) writeTo(ctx context.Context, b *buckets.Bucket, t *metadata.Topic) error {
	m := Of(s.buckets.Cluster, t)
	if !slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool { return b.Explained.Has(r.ID) }) {
		beyond, err := manifest.Beyond(ctx, b, m.Ref())
		if err != nil {
			return err
		}
		if err := s.overruled(ctx, b, t, beyond); err != nil {
			return err
		}
	}
	err := manifest.Write(ctx, b, m)
	if errors.Is(err, storage.ErrConflict) {
		return errors.Join(err, s.overruled(ctx, b, t, t.MetaVersion+1))
	}
	if err == nil {
		b.Explained.Add(t)
	}
	return err
}

// overruled gives a bucket up that has a manifest of a version which the topic does not have yet: this cluster was set back to an earlier state. Restores believe the highest
// version, so that nothing written from now on would count. Claims alone do not show it if no broker had started since.
func (s *Service) overruled(ctx context.Context, b *buckets.Bucket, t *metadata.Topic, version uint64) error {
	if version <= t.MetaVersion {
		return nil
	}
	now, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err != nil || now.UID != t.UID || now.MetaVersion >= version { // it has changed since it was read
		return err
	}
	b.GiveUp()
	s.log.ErrorContext(ctx, "nothing is written to the bucket any more", "bucket", b.URL, "topic", t.Name, "version", now.MetaVersion, "there", version, "reason", claim.ErrTaken, "what_to_do", claim.Help)
	return claim.Taken(b.URL)
}

// Contradicted gives a bucket up again in which another copy of this cluster has written later states of its topics than this one has: the next manifest of one would find
// that out, and a person who has taken the bucket back is to know at once. Errors: storage.ErrConflict, storage.ErrUnavailable.
func (s *Service) Contradicted(ctx context.Context, b *buckets.Bucket) error {
	there := map[storage.TopicUID]uint64{}
	err := objectstore.Each(ctx, b, manifest.Prefix(s.buckets.Cluster), func(o objectstore.Info) error {
		if r, err := manifest.ParseKey(s.buckets.Cluster, o.Key); err == nil && !r.Topic.IsZero() {
			there[r.Topic] = max(there[r.Topic], r.Version)
		}
		return nil
	})
	if err != nil {
		return buckets.Error(err)
	}
	for uid, version := range there {
		t := s.topics.Active(uid)
		if t == nil {
			continue
		}
		if err := s.overruled(ctx, b, t, version); errors.Is(err, claim.ErrTaken) {
			return fmt.Errorf("topic %s has a later state in %s than in this cluster, so the bucket stays the other copy's: %w", t.Name, b.URL, err)
		} else if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
			return err
		}
	}
	return nil
}
