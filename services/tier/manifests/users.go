package manifests

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/userbackup"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// usersState identifies what writeUsers has written.
type usersState struct {
	version uint64
	keys    string // the IDs of the admin keys
	to      root.Location
}

// findUsersBucket returns the bucket that gets the users, or "" if they are not backed up.
func (s *Service) findUsersBucket(st *root.State) string {
	if st.Access.Version() == 0 {
		return ""
	}
	return cmp.Or(s.topics.Bucket, st.Policy.TieringBucket)
}

// listSealingKeys returns the stored keys whose admin keys this broker lists. A key that has been
// removed thus opens no later backup, even while a broker that is down keeps it from being dropped.
func (s *Service) listSealingKeys(st *root.State) []access.SealingKey {
	return dropFrom(st.SealingKeys, func(k access.SealingKey) bool {
		return !slices.Contains(s.cfg.AdminKeys, k.Admin)
	})
}

func (s *Service) describeUsers(st *root.State) usersState {
	out := usersState{version: st.Access.UsersVersion(), to: st.Location(s.findUsersBucket(st))}
	for _, k := range s.listSealingKeys(st) {
		out.keys += k.Admin.ID()
	}
	return out
}

// syncUsers writes the users if they or their keys have changed, and every RewriteInterval. Only
// the leader of the first metadata shard does so.
func (s *Service) syncUsers(ctx context.Context) error {
	st := s.topics.CachedState()
	url, want := s.findUsersBucket(st), s.describeUsers(st)
	isCurrent := s.syncer.users == want && s.isRecent(s.syncer.usersAt)
	// The default bucket gets the revoked subjects from syncCluster.
	hasRights := url == s.topics.Bucket || s.syncer.usersAccess == st.Access.Version()
	if url == "" || !s.topics.LeadsCluster() || (isCurrent && hasRights) {
		return nil
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	if s.syncer.usersRetry.IsOpen(time.Now()) || s.buckets.ClaimLost(b.URL) {
		return nil
	}
	if isCurrent {
		err = s.writeRights(ctx, b)
	} else {
		err = s.writeUsers(ctx, b)
	}
	s.syncer.usersRetry.Observe(time.Now(), err)
	s.failures.observe(backup{kind: ofUsers, in: want.to}, err)
	if err != nil {
		return err
	}
	s.syncer.usersAccess = st.Access.Version()
	if !isCurrent {
		s.syncer.users, s.syncer.usersAt = want, time.Now()
	}
	return nil
}

// writeUsers writes the users to their bucket, and then to each other bucket that has had them. A
// restore from there would otherwise bring back revoked keys. Such a bucket may no longer exist, so
// its failure is only logged, and the next write tries again.
func (s *Service) writeUsers(ctx context.Context, b *buckets.Bucket) error {
	if err := s.putUsers(ctx, b); err != nil {
		return err
	}
	st := s.topics.CachedState()
	for _, url := range s.otherBuckets(st) {
		if at := st.Location(url); at.URL != b.URL && s.checkAvailable(ctx, at) == nil {
			s.warn(ctx, syncFailure, "users", s.updateFormerUsers(ctx, url))
		}
	}
	return nil
}

// updateFormerUsers writes the users to a bucket only if it has a backup of them.
func (s *Service) updateFormerUsers(ctx context.Context, url string) error {
	ctx, cancel := context.WithTimeout(ctx, trimTimeout)
	defer cancel()
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	// S3 may deny the request for a key that does not exist.
	_, err = b.Head(ctx, userbackup.Key(s.buckets.Cluster))
	if errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, objectstore.ErrDenied) {
		return nil
	}
	if err == nil {
		err = s.putUsers(ctx, b)
	}
	b.FormerTopics.Observe(time.Now(), err)
	return err
}

// putUsers overwrites the sealed users, and continues as writeRights does. Without a sealing key,
// the last backup stays, and a restore removes from it what the rights show to be revoked.
func (s *Service) putUsers(ctx context.Context, b *buckets.Bucket) error {
	// The default bucket has got the rights already.
	if b.URL != s.topics.Location(s.topics.Bucket).URL {
		if err := s.writeRights(ctx, b); err != nil {
			return err
		}
	}
	for written := (usersState{}); ; {
		st, err := s.deps.ControlPlane.ReadState(ctx)
		if err != nil {
			return err
		}
		keys := s.listSealingKeys(st)
		if len(keys) == 0 || s.describeUsers(st) == written {
			return nil
		}
		users := userbackup.Users{Time: s.topics.Now(), Level: st.Level, Access: st.Access}
		file, err := userbackup.Seal(s.buckets.Cluster, users, keys)
		if err != nil {
			return err
		}
		_, err = b.Put(ctx, userbackup.Key(s.buckets.Cluster), objectstore.ContentOf(file),
			objectstore.PutOptions{Metadata: true})
		if err != nil {
			return err
		}
		written = s.describeUsers(st)
	}
}

// ReadUsers returns the backup of a cluster's users. Errors: those of userbackup.Parse and
// objectstore.
func ReadUsers(ctx context.Context, b objectstore.Bucket, c storage.ClusterID) (userbackup.Backup, error) {
	file, err := readWhole(ctx, b, userbackup.Key(c), userbackup.MaxBytes)
	if err != nil {
		return userbackup.Backup{}, err
	}
	return userbackup.Parse(file)
}

// UsersBackup describes the backup of the users in the cluster's bucket.
type UsersBackup struct {
	// Exists means that a stored sealing key has opened it. Time and KeyIDs are then set.
	Exists bool
	Time   storage.Time
	KeyIDs []string
	// IsUnknown means that the bucket cannot be read.
	IsUnknown bool
	// Problem is empty if the backup has every change.
	Problem string
}

// checkedUsers is a current backup, for as long as its object and the access state are unchanged.
type checkedUsers struct {
	UsersBackup
	of       usersState
	size     int64
	modified time.Time
}

// ExplainUnsealed returns why this cluster cannot back up its users, or "". It does no I/O.
func (s *Service) ExplainUnsealed() string {
	st := s.topics.CachedState()
	switch {
	case s.findUsersBucket(st) == "" || st.Access.IsEmpty() || len(s.listSealingKeys(st)) > 0:
		return ""
	case len(s.cfg.AdminKeys) == 0:
		return "no admin key seals it: set admin_keys, and run `malachi whoami` with that key"
	}
	return "no admin key seals it yet: run `malachi whoami` with a key of admin_keys"
}

// usersCheckTimeout keeps a bucket that hangs from delaying the status.
const usersCheckTimeout = 2 * time.Second

// CheckUsers reads and authenticates the backup of the users. It returns nil if the cluster has no
// users or no bucket.
func (s *Service) CheckUsers(ctx context.Context) *UsersBackup {
	st := s.topics.CachedState()
	if s.findUsersBucket(st) == "" || st.Access.IsEmpty() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, usersCheckTimeout)
	defer cancel()
	out, err := s.checkUsers(ctx, st)
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
		out.Problem = cmp.Or(s.ExplainUnsealed(), "the bucket does not have it: run `malachi tiering flush`")
	case errors.Is(err, userbackup.ErrWrongKey), errors.Is(err, storage.ErrCorrupt),
		errors.Is(err, storage.ErrNewerFormat):
		out.Problem = cmp.Or(s.ExplainUnsealed(), "no admin key opens it: run `malachi tiering flush`")
	case err != nil:
		out.IsUnknown, out.Problem = true, "the bucket cannot be read: "+storage.Text(err)
	}
	return &out
}

func (s *Service) checkUsers(ctx context.Context, st *root.State) (out UsersBackup, _ error) {
	b, err := s.buckets.Get(ctx, s.findUsersBucket(st))
	if err != nil {
		return out, err
	}
	if _, err := b.Head(ctx, rightsKey(s.buckets.Cluster)); err != nil { // a restore needs both
		return out, err
	}
	info, err := b.Head(ctx, userbackup.Key(s.buckets.Cluster))
	if err != nil {
		return out, err
	}
	now := checkedUsers{of: s.describeUsers(st), size: info.Size, modified: info.Modified}
	if last := s.checkedUsers.Load(); last != nil && last.of == now.of && last.size == now.size &&
		last.modified.Equal(now.modified) {
		return last.UsersBackup, nil
	}
	backup, err := ReadUsers(ctx, b, s.buckets.Cluster)
	if err != nil {
		return out, err
	}
	users, err := userbackup.Users{}, userbackup.ErrWrongKey
	for _, k := range s.listSealingKeys(st) {
		if errors.Is(err, userbackup.ErrWrongKey) {
			users, err = backup.Open(s.buckets.Cluster, k.Key)
		}
	}
	if err != nil {
		return out, err
	}
	now.UsersBackup = UsersBackup{Exists: true, Time: users.Time, KeyIDs: backup.KeyIDs()}
	if users.Access.Version() < st.Access.UsersVersion() {
		now.Problem = "it lacks the last changes: run `malachi tiering flush`"
	} else if strings.Join(now.KeyIDs, "") == now.of.keys { // otherwise it is about to be replaced
		s.checkedUsers.Store(&now)
	}
	return now.UsersBackup, nil
}
