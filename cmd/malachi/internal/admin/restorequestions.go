package admin

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/cmd/malachi/internal/users"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// restoreQuestions holds the choices that the operator has left open, and can make on a terminal.
// A restore of a whole bucket asks them only if the backup lacks what would decide them.
type restoreQuestions struct{ users, rewind bool }

const (
	explainUsers = `The restore brings back no users. To import them now, and to enforce their
grants, name a file from "malachi user export".`
	explainRewind = `The last records of some topics may be lost. A consumer group that writes its
results to a topic would then skip the input whose output is lost. A rewind prevents
that, but repeats some output. It cannot be added after the restore.`
)

// askRestoreQuestions asks the questions that matter for a plan, and stores the answers in f. It
// returns the plan that follows from them.
func askRestoreQuestions(
	ctx context.Context, s *session.Session, f *restoreFlags, plan *v1.PlanRestoreResponse, std terminal.Streams,
) (_ *v1.PlanRestoreResponse, err error) {
	isRestorable := func(t *v1.RestorableTopic) bool { return t.GetNotRestorable() == "" }
	if !slices.ContainsFunc(plan.GetTopics(), isRestorable) {
		return plan, nil
	}
	if f.asks.users && plan.GetUsers() == nil {
		if err := offerUsers(ctx, s, plan, std); err != nil {
			return nil, err
		}
	}
	rewindsByDefault := f.rewindsKnown && plan.GetRewindTime() != nil
	if f.asks.rewind && !rewindsByDefault && maySkipInput(plan, *f) {
		terminal.Say(std.Err, explainRewind)
		if f.rewindGroups, err = flags.Ask(ctx, std, "Rewind the consumer groups (--rewind-groups)?"); err != nil {
			return nil, err
		}
	}
	if f.asks.rewind && f.rewindGroups {
		f.rewindsKnown = false
		return planSelected(ctx, s, *f, std)
	}
	return plan, nil
}

// maySkipInput reports whether a plan has groups that can be rewound, and may lack their output.
func maySkipInput(plan *v1.PlanRestoreResponse, f restoreFlags) bool {
	hasGroups := false
	// The plan of one topic says nothing about the topics that have the output.
	mayLackOutput := f.topic != "" || len(plan.GetMissingTopics()) > 0
	for _, t := range plan.GetTopics() {
		if t.GetDeleted() {
			continue
		}
		isRestorable := t.GetNotRestorable() == ""
		hasGroups = hasGroups || (isRestorable && !t.GetAlreadyRestored() && t.GetGroups() > 0)
		mayLackOutput = mayLackOutput || !isRestorable || t.GetEndsWithGap() || len(t.GetHoles()) > 0
	}
	return hasGroups && mayLackOutput && plan.GetCompleteTime() != nil
}

// offerUsers imports users and enforces access control before any topic is readable.
func offerUsers(
	ctx context.Context, s *session.Session, plan *v1.PlanRestoreResponse, std terminal.Streams,
) error {
	me, err := session.Call(ctx, s, "read the caller's grants", s.Access().WhoAmI, &v1.WhoAmIRequest{})
	if err != nil {
		return err
	}
	if me.GetGrants().GetCluster() != v1.ClusterRole_ADMIN {
		return nil // the caller would be locked out; the plan's warning says how to get an admin key
	}
	lacksUsers := plan.GetOpensProtectedData()
	if me.GetMode() == v1.AccessMode_ENFORCE { // as after a bootstrap with admin_keys
		listed, err := session.Call(ctx, s, "list users", s.Access().ListUsers, &v1.ListUsersRequest{AcceptDeny: true})
		if err != nil {
			return err
		}
		lacksUsers = len(listed.GetUsers()) == 0
	}
	if !lacksUsers {
		return nil
	}
	for _, notice := range plan.GetNotices() { // one of them can say which key opens their backup
		terminal.Say(std.Err, "%s", notice)
	}
	terminal.Say(std.Err, explainUsers)
	path, err := flags.Prompt(ctx, std, "File of users, or nothing to skip:")
	if err != nil || path == "" {
		return err
	}
	if err := users.Import(ctx, s, std, path, false); err != nil {
		return fmt.Errorf("nothing was restored, because the import of users failed: %w", err)
	}
	if err := users.SetMode(ctx, s, std, v1.AccessMode_ENFORCE, false); err != nil {
		return fmt.Errorf("nothing was restored, because access control is not enforced: %w", err)
	}
	plan.OpensProtectedData = false
	return nil
}
