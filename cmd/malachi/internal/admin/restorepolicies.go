package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// restorePolicies also restores the users, if the topics would otherwise be open to everyone.
func restorePolicies(
	ctx context.Context, s *session.Session, f restoreFlags, plan *v1.PlanRestoreResponse, std terminal.Streams,
) (*v1.RestorePoliciesResponse, error) {
	resp, err := session.Call(ctx, s, "restore policies", s.Admin().RestorePolicies, &v1.RestorePoliciesRequest{
		From: f.from, Cluster: plan.GetCluster(), DeferUsers: plan.GetUsers() != nil,
	})
	if err != nil {
		return nil, err
	}
	if len(resp.GetKept()) > 0 {
		terminal.Say(std.Err, "existing policies were not changed: %s", strings.Join(resp.GetKept(), ", "))
	}
	reportUsers(resp, plan.GetNotices(), std)
	if plan.GetUsers().GetEnforced() && !resp.GetUsers().GetEnforced() {
		return resp, checkEnforced(ctx, s)
	}
	return resp, nil
}

// restoreDeferredUsers repeats the call that has returned earlier.
func restoreDeferredUsers(
	ctx context.Context, s *session.Session, f restoreFlags, plan *v1.PlanRestoreResponse,
	earlier *v1.RestorePoliciesResponse, std terminal.Streams,
) error {
	resp, err := session.Call(ctx, s, "restore users", s.Admin().RestorePolicies,
		&v1.RestorePoliciesRequest{From: f.from, Cluster: plan.GetCluster()})
	if err != nil {
		return err
	}
	reportUsers(resp, slices.Concat(plan.GetNotices(), earlier.GetNotices()), std)
	if resp.GetUsers() != nil {
		return nil
	}
	// An earlier try of that call may have restored them.
	listed, err := session.Call(ctx, s, "list users", s.Access().ListUsers,
		&v1.ListUsersRequest{Page: &v1.PageRequest{PageSize: 1}, AcceptDeny: true, WithRestoredVersion: true})
	if err == nil && listed.RestoredVersion == nil {
		return errors.New("the cluster or the bucket has changed since the plan")
	}
	return err
}

// reportUsers prints the notices that have not been shown, and the restored users.
func reportUsers(resp *v1.RestorePoliciesResponse, shown []string, std terminal.Streams) {
	for _, notice := range resp.GetNotices() {
		if !slices.Contains(shown, notice) {
			terminal.Say(std.Err, "%s", notice)
		}
	}
	if users := resp.GetUsers(); users != nil {
		terminal.Say(std.Err, "restored %s", countUsers(users))
	}
}

// checkEnforced stops a restore whose plan has promised access control, and whose call has not
// confirmed it. An earlier try of that call may have restored the users.
func checkEnforced(ctx context.Context, s *session.Session) error {
	me, err := session.Call(ctx, s, "read the access mode", s.Access().WhoAmI, &v1.WhoAmIRequest{})
	if err == nil && me.GetMode() != v1.AccessMode_ENFORCE {
		return fmt.Errorf("no topic was restored, because access control is not enforced as planned: repeat the "+
			"command to see the new plan: %w", storage.ErrConflict)
	}
	return err
}

func countUsers(u *v1.RestoredUsers) string {
	text := terminal.Count(u.GetUsers(), "user")
	if u.GetAcls() > 0 {
		text += " and " + terminal.Count(u.GetAcls(), "Kafka ACL")
	}
	return text + ", as of " + formatBackupTime(u.GetBackupTime())
}

func describeUsers(plan *v1.PlanRestoreResponse) []string {
	switch users := plan.GetUsers(); {
	case users == nil:
		return nil
	case users.GetEnforced():
		return []string{"The restore brings back " + countUsers(users) + ". Access control is enforced."}
	default:
		return []string{"The restore brings back " + countUsers(users) + ". Access control is not enforced."}
	}
}
