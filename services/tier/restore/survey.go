package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Survey is what a cluster's buckets hold, as read for a cluster recovery.
type Survey struct {
	survivor recovery.Metadata
	buckets  []surveyedBucket
	cluster  *manifest.Cluster // the newest; nil if there is none
	topics   map[storage.TopicUID]*backup
	schemas  []*registry.Table // all backups
	notes    []string

	rights      manifests.Rights // the newest
	freshSecret access.Secret    // replaces a revoked token secret
}

type surveyedBucket struct {
	url   string
	claim tiering.Claim // the last one in the bucket
	err   error         // why it was not read completely
}

// backup is what the buckets hold of one topic.
type backup struct {
	manifest *manifest.Topic // the newest; nil if none is readable
	more     []rebuild.Object
	groups   []manifest.GroupPosition
	// groupsByBucket has the same groups, for each bucket with a readable backup of them.
	groupsByBucket map[string][]manifest.GroupPosition
	// unfolded is the newest state with plain entries wherever the merge needs them, or nil.
	unfolded *manifest.Topic
}

// OpenFunc opens a bucket for reading. The bucket stays the opener's to close.
type OpenFunc func(ctx context.Context, url string) (objectstore.Bucket, error)

// SurveyBuckets reads the broker's own bucket (empty: none), those that the
// survivor knows, and those that policies in them name. It writes nothing.
// Merge reports the buckets that could not be read.
func SurveyBuckets(ctx context.Context, survivor recovery.Metadata, own string, open OpenFunc) *Survey {
	s := &Survey{survivor: survivor, topics: map[storage.TopicUID]*backup{}}
	open = openOnce(open)
	add := func(url string) {
		url = survivor.Root.Location(url).URL
		if url != "" && !slices.ContainsFunc(s.buckets, func(b surveyedBucket) bool { return b.url == url }) {
			s.buckets = append(s.buckets, surveyedBucket{url: url})
		}
	}
	for _, b := range survivor.Root.Buckets {
		if b.Claim.Epoch > 0 {
			add(b.URL)
		}
	}
	add(own)
	for _, p := range survivor.Root.Policies {
		add(p.TieringBucket)
	}
	for i := 0; i < len(s.buckets); i++ {
		s.buckets[i].err = s.readBucket(ctx, &s.buckets[i], open)
		for _, p := range s.newerPolicies() {
			add(BucketOf(p))
		}
	}
	for _, uid := range slices.SortedFunc(maps.Keys(s.topics), func(a, b storage.TopicUID) int {
		return bytes.Compare(a[:], b[:])
	}) {
		s.dropDeletedGroups(uid, own)
		s.unfoldForMerge(ctx, uid, open)
	}
	return s
}

// openOnce returns an OpenFunc that remembers the results of open.
func openOnce(open OpenFunc) OpenFunc {
	opened, failed := map[string]objectstore.Bucket{}, map[string]error{}
	return func(ctx context.Context, url string) (objectstore.Bucket, error) {
		if _, tried := failed[url]; !tried {
			opened[url], failed[url] = open(ctx, url)
		}
		return opened[url], failed[url]
	}
}

// newerPolicies returns the buckets' policies, unless the survivor's are newer.
func (s *Survey) newerPolicies() []manifest.Policy {
	if s.cluster == nil || s.cluster.Version < s.survivor.Root.PolicyVersion {
		return nil
	}
	return s.cluster.Policies
}

func (s *Survey) readBucket(ctx context.Context, at *surveyedBucket, open OpenFunc) error {
	cluster, known := s.survivor.Root.Cluster, s.survivor.Root.Claim(at.url)
	b, err := open(ctx, at.url)
	if err == nil {
		at.claim, err = claim.Latest(ctx, b, cluster, known)
	}
	if errors.Is(err, objectstore.ErrNoBucket) && known.Epoch == 0 {
		return nil // configured, but never written to
	}
	if err != nil {
		return err
	}
	c, err := manifest.NewestCluster(ctx, b, cluster)
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
	case errors.Is(err, storage.ErrCorrupt):
		s.notes = append(s.notes, "policies: "+err.Error())
	case err != nil:
		return err
	case c.Level > storage.CurrentLevel:
		return fmt.Errorf("the cluster reached feature level %d: %w", c.Level, storage.ErrNewerFormat)
	case s.cluster == nil || c.Version > s.cluster.Version:
		s.cluster = c
	}
	if err := s.readSchemas(ctx, b); err != nil {
		return err
	}
	if err := s.readRights(ctx, b); err != nil {
		return err
	}
	uids, _, err := manifest.Topics(ctx, b, cluster)
	if err != nil {
		return err
	}
	reads := objectstore.NewPipeline(ctx)
	defer reads.Stop()
	for _, uid := range uids {
		earlier := s.topics[uid]
		if err := reads.Add(objectstore.TopicBytes, func(ctx context.Context) func() error {
			// The reads run concurrently, and do not modify the survey. The pipeline calls the
			// returned functions one at a time, so those need no lock.
			found, notes, err := s.readTopic(ctx, Source{Bucket: b, URL: at.url}, uid, earlier)
			return func() error {
				s.notes = append(s.notes, notes...)
				if found != nil {
					s.topics[uid] = found
				}
				return err
			}
		}); err != nil {
			return err
		}
	}
	return reads.Wait()
}

// readTopic returns what earlier buckets hold of a topic, which may be nil, together with what src
// holds. It changes neither that nor the survey.
func (s *Survey) readTopic(
	ctx context.Context, src Source, uid storage.TopicUID, earlier *backup,
) (_ *backup, notes []string, _ error) {
	cluster := s.survivor.Root.Cluster
	m, note, err := manifest.NewestReadable(ctx, src.Bucket, cluster, uid)
	if errors.Is(err, storage.ErrCorrupt) {
		notes = append(notes, err.Error())
	} else if err != nil {
		return nil, nil, err
	}
	found := *cmp.Or(earlier, &backup{})
	if m != nil && (found.manifest == nil || m.MetaVersion > found.manifest.MetaVersion) {
		found.manifest = m
	}
	if m = found.newestState(cluster, s.findOwnTopic(uid)); m == nil || m.State == manifest.TopicDeleting {
		return &found, notes, nil
	}
	objects, err := listObjects(ctx, src, m, interval{})
	if err != nil {
		return &found, notes, err
	}
	r := Restorable{Note: note}
	groups, err := readGroups(ctx, src.Bucket, m, &r)
	found.more, found.groups = slices.Concat(found.more, objects.unlisted), slices.Concat(found.groups, groups)
	if r.hasGroupBackup {
		byBucket := map[string][]manifest.GroupPosition{src.URL: groups}
		maps.Copy(byBucket, found.groupsByBucket)
		found.groupsByBucket = byBucket
	}
	if r.Note != "" {
		notes = append(notes, "topic "+m.Name+": "+r.Note)
	}
	return &found, notes, err
}

// findOwnTopic returns the survivor's state of a topic, or nil.
func (s *Survey) findOwnTopic(uid storage.TopicUID) (own *metadata.Topic) {
	for _, v := range s.survivor.Vnodes {
		if t := v.TopicByUID(uid); t != nil {
			own = t
		}
	}
	return own
}

// newestState returns the later of the survivor's state and the manifest. Both
// are states of one Raft log, so the later one includes the earlier.
func (b *backup) newestState(cluster storage.ClusterID, own *metadata.Topic) *manifest.Topic {
	if own == nil || (b.manifest != nil && b.manifest.MetaVersion > own.MetaVersion) {
		return b.manifest
	}
	return manifests.FromTopic(cluster, own)
}
