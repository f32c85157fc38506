package restore

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// planNewest is planTopic, but follows a topic that has moved to another of the source's buckets.
// Only that bucket has its last segments and positions, and url may have missed its deletion. With
// isRenamed, such a deletion is ignored, because the operator asks for a new topic.
func (s *Service) planNewest(
	ctx context.Context, url string, ref manifest.Ref, newUID storage.TopicUID, want Options, isRenamed bool,
) (Restorable, error) {
	first, err := s.planTopic(ctx, url, ref, newUID, want)
	if err != nil || first.Plan == nil || ref.Cluster == s.buckets.Cluster || first.isFromCopy(url) {
		return first, err
	}
	newest, err := s.findNewerBucket(ctx, url, &first, want)
	if err != nil || newest == "" {
		return first, err
	}
	ref.Version = 0
	if want.history, err = s.readHistory(ctx, newest, ref.Cluster, want); err != nil {
		return first, err
	}
	moved, err := s.planTopic(ctx, newest, ref, newUID, want)
	if moved.Deleted && !want.WithDeleted && isRenamed {
		return first, err
	}
	// The source can be lost before it writes a backup there. Rewound groups need none.
	if moved.Plan != nil && !moved.hasGroupBackup && len(moved.Plan.Groups) == 0 {
		moved.Plan.Groups = first.Plan.Groups
	}
	return moved, err
}

// isFromCopy reports whether url has objects that the source wrote elsewhere. A copy of a bucket is
// restored as it is: it may be old on purpose, and its original may be in a lost region.
func (r *Restorable) isFromCopy(url string) bool {
	isHere := func(named string) bool { return bucketurl.SameLocation(named, url) }
	return slices.ContainsFunc(bucketsOf(r.Plan.State), isHere) && !slices.ContainsFunc(bucketsOf(r.source), isHere)
}

// findNewerBucket returns the bucket with a later manifest than r, which is from url, or "".
// Former buckets get a topic's manifests too, so a tie goes to the bucket of its policy.
func (s *Service) findNewerBucket(
	ctx context.Context, url string, r *Restorable, want Options,
) (newest string, _ error) {
	m := r.source
	src, err := s.readPolicies(ctx, url, m.Cluster)
	if errors.Is(err, storage.ErrCorrupt) {
		return newest, nil // Topic reports it
	} else if err != nil {
		return newest, err
	}
	for _, named := range slices.Compact(slices.Sorted(slices.Values(append(src.otherBuckets(url), bucketsOf(m)...)))) {
		if bucketurl.SameLocation(named, url) {
			continue
		}
		b, readOnly, err := s.secondaryOpener(want)(ctx, named)
		if err != nil {
			continue // Gather and Summarize report the buckets that cannot be read
		}
		// Unlike a listing, this request fails fast if the bucket's server no longer exists.
		// Only the source's default bucket has the owner object.
		_, err = b.Head(ctx, tiering.OwnerKey(m.Cluster))
		isDefault := err == nil
		if !isDefault && !errors.Is(err, objectstore.ErrNotFound) {
			continue
		}
		other, _, err := manifest.NewestReadable(ctx, b, m.Cluster, m.UID)
		if errors.Is(err, objectstore.ErrUnavailable) {
			return newest, err // it has just responded, so a retry can find the later state
		}
		if errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrNewerFormat) {
			r.addNote("it may have a later state in " + named + ", where its manifests are unreadable")
		}
		// The version of an outdated tombstone is high, but its state is not later than a deletion.
		if err != nil || (r.Deleted && other.IsOutdatedTombstone()) {
			continue
		}
		p, known := src.state.NamedPolicy(other.Policy)
		isCurrent := known && ((p.TieringBucket == "" && isDefault) || bucketurl.SameLocation(p.TieringBucket, named))
		if other.MetaVersion > m.MetaVersion || (other.MetaVersion == m.MetaVersion && isCurrent) {
			m, newest = other, readOnly
		}
	}
	return newest, ctx.Err()
}

// findCurrentBucket returns the URL of the bucket to which the topics of a policy were last
// written, or "" if that is unknown. own is the brokers' default bucket.
func (s *Survey) findCurrentBucket(policy, own string) string {
	st := s.survivor.Root
	if s.newerPolicies() != nil {
		st = newSourcePolicies(s.cluster).state
	}
	if p, known := st.NamedPolicy(cmp.Or(policy, root.DefaultPolicy)); known {
		return s.survivor.Root.Location(cmp.Or(p.TieringBucket, own)).URL
	}
	return ""
}

// dropDeletedGroups removes the consumer groups that the backup in a topic's current bucket does
// not list. Former buckets keep the backup from before the move, and never learn of deletions.
func (s *Survey) dropDeletedGroups(uid storage.TopicUID, own string) {
	found := s.topics[uid]
	if len(found.groupsByBucket) < 2 {
		return
	}
	policy := found.newestState(s.survivor.Root.Cluster, s.findOwnTopic(uid)).Policy
	current, hasBackup := found.groupsByBucket[s.findCurrentBucket(policy, own)]
	if !hasBackup {
		return
	}
	listed := map[string]bool{}
	for _, g := range current {
		listed[g.Name] = true
	}
	found.groups = slices.DeleteFunc(found.groups, func(g manifest.GroupPosition) bool { return !listed[g.Name] })
}
