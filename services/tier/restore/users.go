package restore

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/userbackup"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// RestoredUsers is the result of restoring a source's users.
type RestoredUsers struct {
	// Version is that of the access state with the users. If it is 0, none are restored, and only
	// Notices is set.
	Version     uint64
	Users, ACLs int
	BackupTime  storage.Time
	Enforced    bool
	Notices     []string
}

// skippedUsers says why a restore leaves out the users, and goes on without them.
type skippedUsers struct{ why string }

func (e skippedUsers) Error() string { return e.why }

func skipUsers(format string, args ...any) error { return skippedUsers{fmt.Sprintf(format, args...)} }

// Users gives a cluster without users those of a source, if the caller's admin key opens their
// backup. secret is nil unless the caller has presented a key that this broker lists. A dry run
// changes nothing. Errors: storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (s *Service) Users(
	ctx context.Context, url string, cluster storage.ClusterID, secret *access.AdminSecret, isDryRun bool,
) (RestoredUsers, error) {
	for {
		out, cmd, err := s.planUsers(ctx, url, cluster, secret)
		if skipped, ok := errors.AsType[skippedUsers](err); ok {
			return RestoredUsers{Notices: []string{"the source's users are not restored, because " + skipped.why}}, nil
		}
		if err != nil || cmd == nil || isDryRun {
			return out, err
		}
		err = s.deps.ControlPlane.RestoreUsers(ctx, *cmd)
		// A conflict can be with an earlier proposal of the same command.
		if errors.Is(err, storage.ErrConflict) && s.topics.CachedState().RestoredAccessVersion != out.Version {
			continue
		}
		if err != nil && !errors.Is(err, storage.ErrConflict) {
			return RestoredUsers{}, fmt.Errorf("restore the users: %w", err)
		}
		s.log.InfoContext(ctx, "users restored", "from", url, "users", out.Users, "acls", out.ACLs,
			"backup_time", time.Unix(0, int64(out.BackupTime)).UTC(), "enforced", out.Enforced)
		return out, nil
	}
}

// planUsers returns no command if there is nothing to restore. Errors: skippedUsers, and those of
// Users.
func (s *Service) planUsers(
	ctx context.Context, url string, cluster storage.ClusterID, secret *access.AdminSecret,
) (out RestoredUsers, _ *root.RestoreUsers, _ error) {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil || cluster == s.buckets.Cluster || st.RestoredAccessVersion != 0 {
		return out, nil, err
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return out, nil, err
	}
	backup, err := manifests.ReadUsers(ctx, b, cluster)
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
		// A cluster that enforces access control itself would get no other warning.
		isProtected, err := s.IsProtected(ctx, url, cluster)
		if err != nil || !isProtected || !st.AcceptsUsers() {
			return out, nil, err
		}
		return out, nil, skipUsers("this bucket has no backup of them: see `malachi user import`")
	case err != nil:
		return out, nil, explainUnreadable("their backup", err)
	case !st.AcceptsUsers():
		return out, nil, skipUsers("this cluster has its own")
	}
	users, err := openUsers(backup, cluster, secret)
	if err != nil {
		return out, nil, err
	}
	if st.Level < users.Level {
		return out, nil, skipUsers("%v", &controlplane.LevelError{Needs: users.Level, Cluster: st.Level})
	}
	// The source's grants would reach this cluster's records, and its mode lock out their clients.
	if isInUse, err := s.hasOwnRecords(ctx); err != nil || isInUse {
		return out, nil, cmp.Or(err, skipUsers("this cluster has records of its own: see `malachi user import`"))
	}
	cmd := &root.RestoreUsers{ExpectVersion: st.Access.Version()}
	if cmd.Backup, out.Notices, err = restrictUsers(ctx, b, cluster, users.Access); err != nil {
		return out, nil, err
	}
	if proto.Size(cmd.Backup.Record()) > root.MaxRestoredUsersBytes {
		return out, nil, skipUsers("they exceed %d MiB: use `malachi user import`", root.MaxRestoredUsersBytes>>20)
	}
	next, res := st.DryRun(cmd)
	if res.Outcome != root.OutcomeOK {
		return out, nil, skipUsers("%s", res.Detail)
	}
	out.Version, out.BackupTime = next.Access.Version(), users.Time
	out.Users, out.ACLs = len(next.Access.Users("")), len(next.Access.ACLs())
	out.Enforced = next.Access.Mode() == access.Enforce
	return out, cmd, nil
}

// explainUnreadable returns a skippedUsers, unless a retry can read the object.
func explainUnreadable(what string, err error) error {
	switch {
	case errors.Is(err, storage.ErrNewerFormat):
		return skipUsers("a newer version has written %s", what)
	case isUnusable(err), errors.Is(err, objectstore.ErrDenied):
		return skipUsers("%s is missing, corrupt or inaccessible", what)
	}
	return fmt.Errorf("read the users: %w", buckets.ToStorageError(err))
}

func openUsers(
	backup userbackup.Backup, cluster storage.ClusterID, secret *access.AdminSecret,
) (userbackup.Users, error) {
	keys := strings.Join(backup.KeyIDs(), " or ")
	if secret == nil {
		return userbackup.Users{}, skipUsers("the call has no key of this broker's admin_keys: list the source's "+
			"admin key %s there, and run the restore with it", keys)
	}
	users, err := backup.Open(cluster, secret.DeriveSealingKey(cluster))
	if errors.Is(err, userbackup.ErrWrongKey) {
		return users, skipUsers("this admin key does not open their backup, which is damaged or needs the key %s", keys)
	}
	if err != nil {
		return users, explainUnreadable("their backup", err)
	}
	return users, nil
}

// restrictUsers returns what a restore may take of a source's users, with a new token secret.
func restrictUsers(
	ctx context.Context, b objectstore.Bucket, cluster storage.ClusterID, saved access.State,
) (_ access.State, notices []string, _ error) {
	var fresh access.Secret
	_, _ = rand.Read(fresh[:]) // it never fails
	// The rights are written first, and need no admin key, so they can have later revocations.
	rights, err := manifests.ReadRights(ctx, b, cluster)
	if err != nil {
		return saved, nil, explainUnreadable("the record of revocations", err)
	}
	users := saved
	// A logout changes only the rights. It needs no repetition, because the new secret ends all
	// tokens.
	if rights.Version > saved.Version() && !rights.DiffersOnlyInTokens(&saved) {
		var changed []string
		// Anyone who can write to the bucket can forge the rights, so they must only take away.
		if users, changed, err = rights.Restrict(saved, fresh); err != nil || !users.KeepsDenials(&saved) {
			return saved, nil, skipUsers("their backup is outdated, and the later changes cannot be repeated safely")
		}
		notices = append(notices, "the backup of the users lacks their last changes, of which only revocations "+
			"and DENY ACLs are repeated")
		if len(changed) > 0 {
			notices = append(notices,
				"these users are deleted, or lose credentials, grants or ACLs: "+listSome(changed))
		}
	}
	// Without enforcement, nobody has seen what these rights allow. Only the sealed mode counts.
	if saved.Mode() != access.Enforce {
		var hadAny bool
		if users, hadAny, err = users.WithoutAnonymous(); err != nil {
			return saved, nil, err
		}
		if hadAny {
			notices = append(notices, "the rights of anonymous callers are not restored, because the source did not "+
				"enforce access control")
		}
	}
	users, err = users.Apply(access.Change{ExpectVersion: users.Version(), Secret: fresh})
	return users, notices, err
}
