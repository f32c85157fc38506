package manifests

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// ownerNote is the content of the OWNER object, a notice for people who browse the bucket.
const ownerNote = "Malachi, cluster %s. This prefix holds its records. " +
	"Do not change or delete objects here, manually or with a lifecycle rule.\n"

// protectedNote is the content of the PROTECTED object. Only its presence matters: a restore warns
// before it opens the records to everyone. It is never deleted.
const protectedNote = "Malachi, cluster %s, has enforced access control. " +
	"Restore its records only into a cluster that does too.\n"

// brokerAddresses returns the brokers' RPC addresses, omitting this broker's if it is ephemeral.
func (s *Service) brokerAddresses(st *root.State) (out []string) {
	for _, b := range st.Brokers {
		if a := b.Addresses["rpc"]; a != "" && (b.ID != s.topics.Self || !s.cfg.EphemeralAddress) &&
			!slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	slices.Sort(out)
	return out
}

// syncCluster writes the cluster manifest, broker list and rights to the default bucket if they
// changed, and every RewriteInterval. Only the leader of the first metadata shard does so.
func (s *Service) syncCluster(ctx context.Context) error {
	st := s.topics.CachedState()
	last := s.syncer.cluster
	done := manifestState{version: st.PolicyVersion, to: st.Location(s.topics.Bucket), at: time.Now()}
	if s.topics.Bucket == "" || !s.topics.LeadsCluster() {
		return nil
	}
	isCurrent := last.version == done.version && last.to == done.to && s.syncer.access >= st.Access.UsersVersion() &&
		slices.Equal(s.syncer.brokers, s.brokerAddresses(st)) && s.isRecent(last.at)
	if isCurrent && s.syncer.access == st.Access.Version() {
		return nil
	}
	b, err := s.buckets.Get(ctx, s.topics.Bucket)
	if err != nil {
		return err
	}
	if b.ClusterManifests.IsOpen(time.Now()) || s.buckets.ClaimLost(b.URL) {
		return nil
	}
	brokers := s.syncer.brokers
	if isCurrent { // only subjects have been revoked, which changes nothing but the rights
		done = last
	} else if brokers, err = s.writeBrokers(ctx, b); err == nil {
		err = s.putCluster(ctx, b, st)
	}
	if err == nil && st.Access.Version() > 0 {
		err = s.writeRights(ctx, b)
	}
	b.ClusterManifests.Observe(time.Now(), err)
	s.failures.observe(backup{kind: ofPolicies, in: done.to}, err)
	if err != nil {
		return err
	}
	s.syncer.cluster, s.syncer.brokers, s.syncer.access = done, brokers, st.Access.Version()
	return nil
}

// otherBuckets returns the URLs of the buckets that the cluster has claimed, except the default.
func (s *Service) otherBuckets(st *root.State) (out []string) {
	for _, b := range st.Buckets {
		if b.Claim.Epoch > 0 && b.MovedTo == "" && st.Location(b.URL) != st.Location(s.topics.Bucket) {
			out = append(out, b.URL)
		}
	}
	return out
}

// syncOtherBuckets writes the cluster manifest to the other buckets when it is due. A restore may
// start from any of them, and needs the policies to know what each topic kept.
func (s *Service) syncOtherBuckets(ctx context.Context) (failed error) {
	st := s.topics.CachedState()
	for _, url := range s.otherBuckets(st) {
		at := st.Location(url)
		last, want := s.syncer.others[at], clusterState{
			st.PolicyVersion,
			st.Access.Mode() == access.Enforce,
			time.Now(),
		}
		isCurrent := last.version == want.version && last.enforced == want.enforced && s.isRecent(last.at)
		if isCurrent || !s.topics.LeadsCluster() || s.checkAvailable(ctx, at) != nil {
			continue
		}
		b, err := s.buckets.Get(ctx, url)
		if err == nil {
			callCtx, cancel := context.WithTimeout(ctx, formerBucketTimeout)
			err = s.putCluster(callCtx, b, st)
			cancel()
			b.FormerTopics.Observe(time.Now(), err)
		}
		s.failures.observe(backup{kind: ofPolicies, in: at}, err)
		failed = errors.Join(failed, err)
		if err == nil {
			s.syncer.others[at] = want
		}
	}
	return failed
}

// clusterState identifies what putCluster has written, and when.
type clusterState struct {
	version  uint64
	enforced bool
	at       time.Time
}

// isRecent reports whether a backup that was verified at a time needs no check yet.
func (s *Service) isRecent(verified time.Time) bool {
	since := time.Since(verified)
	return since >= 0 && since < s.cfg.RewriteInterval
}

// writeBrokers writes the brokers' addresses to a bucket and returns them.
func (s *Service) writeBrokers(ctx context.Context, b *buckets.Bucket) ([]string, error) {
	// The object is overwritten, so a deposed leader must not use cached state.
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	brokers := s.brokerAddresses(st)
	return brokers, manifest.WriteBrokers(ctx, b, s.buckets.Cluster, brokers)
}

// repairBrokers writes the broker list if it is missing or corrupt. A restore needs it to find out
// whether the source is still running.
func (s *Service) repairBrokers(ctx context.Context, b *buckets.Bucket) error {
	_, err := manifest.ReadBrokers(ctx, b, s.buckets.Cluster)
	if errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, storage.ErrCorrupt) {
		_, err = s.writeBrokers(ctx, b)
	}
	return err
}

func (s *Service) putCluster(ctx context.Context, b *buckets.Bucket, st *root.State) error {
	var err error
	if b.URL == s.topics.Location(s.topics.Bucket).URL { // a restore recognizes the default bucket by it
		err = s.putNote(ctx, b, tiering.OwnerKey(s.buckets.Cluster), ownerNote)
	}
	if err == nil && st.Access.Mode() == access.Enforce {
		err = s.putNote(ctx, b, tiering.ProtectedKey(s.buckets.Cluster), protectedNote)
	}
	if err != nil {
		return err
	}
	return manifest.WriteOrRepair(ctx, b, clusterManifest(s.buckets.Cluster, st))
}

// putNote writes a notice unless it exists.
func (s *Service) putNote(ctx context.Context, b *buckets.Bucket, key, format string) error {
	// A refused put costs a connection. S3 may deny the request for a key that does not exist.
	_, err := b.Head(ctx, key)
	if !errors.Is(err, objectstore.ErrNotFound) && !errors.Is(err, objectstore.ErrDenied) {
		return err
	}
	_, err = b.Put(ctx, key, objectstore.ContentOf(fmt.Appendf(nil, format, s.buckets.Cluster)),
		objectstore.PutOptions{IfAbsent: true, Metadata: true})
	if objectstore.Exists(err) {
		return nil
	}
	return err
}

// clusterManifest converts the cluster state to its manifest form.
func clusterManifest(cluster storage.ClusterID, st *root.State) *manifest.Cluster {
	m := &manifest.Cluster{
		Cluster:       cluster,
		Version:       st.PolicyVersion,
		Level:         st.Level,
		BuiltInFactor: st.BuiltInFactor(),
	}
	if st.Level >= storage.LevelConfluentBytes {
		m.RawBytesTime = st.RawBytesTime()
	}
	for _, p := range st.Policies {
		out := manifest.Policy{Name: p.Name, Version: p.Version, Held: p.Held()}
		for _, t := range p.Settings.Texts() {
			out.Settings = append(out.Settings, manifest.Setting{Key: t.Name, Text: t.Text, Off: t.Off})
		}
		slices.SortFunc(out.Settings, func(a, b manifest.Setting) int { return strings.Compare(a.Key, b.Key) })
		m.Policies = append(m.Policies, out)
	}
	return m
}

// WriteCluster makes sure that a bucket has the current policies and schemas. It asks the bucket,
// which may have lost what this broker wrote earlier (INV-L5).
func (s *Service) WriteCluster(ctx context.Context, url string) error {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return buckets.ClusterError{Err: err}
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	if err := s.putCluster(ctx, b, st); err != nil {
		return err
	}
	t, err := s.deps.ControlPlane.ReadSchemas(ctx)
	if err != nil {
		return buckets.ClusterError{Err: err}
	}
	if t.Version() == 0 {
		return nil
	}
	return s.schemasIn(b).Write(ctx, t)
}
