package restore

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// A transaction that commits after the deletion of one of its topics skips that topic. Aborting it
// instead would lose the other topics' records of a sink such as Flink, which cannot repeat a
// commit that it has promised. So the publisher records the skip, and the undelete needs consent
// (INV-U1).

// lateCommitWait is how long after a deletion a request can still begin a transaction with the
// topic, because it has looked the topic up before. Until then, the table need not show it.
const lateCommitWait = transaction.NativeTimeoutMS * time.Millisecond

// checkWhole refuses an undelete that can tear a transaction, unless want accepts that. isSaved
// means that the topic returns with all records and groups that it had at its deletion.
func (u *Undeleter) checkWhole(
	ctx context.Context, d metadata.Deletion, roles topicconfig.Roles, isSaved bool, want Options,
) error {
	if roles == 0 || consent.Allows(want.Accept, consent.Torn) {
		return nil
	}
	var err error
	cause := "its deletion did not save everything"
	if isSaved {
		cause, err = u.findSkip(ctx, d)
	}
	if cause == "" || err != nil {
		return err
	}
	loss := fmt.Sprintf("topic %s can lack its part of committed transactions, because %s", d.Name, cause)
	return consent.Check(want.Accept, consent.Need{Word: consent.Torn, Loss: loss})
}

// findSkip returns why a transaction may skip a deleted topic, or "" if none has and none will.
func (u *Undeleter) findSkip(ctx context.Context, d metadata.Deletion) (cause string, _ error) {
	const skipped = "a commit has overlapped or followed its deletion, or that is unknown, as after a " +
		"deletion below feature level 24 or a cluster recovery"
	if !d.Drain.HasAllCommits {
		return skipped, nil
	}
	if err := u.awaitLateCommits(ctx, d); err != nil {
		return "", err
	}
	table, err := u.deps.ReadTransactions(ctx)
	if err != nil {
		return "", err
	}
	for r := range table.Unfinished("") {
		if r.Uses(d.UID) {
			return "an unfinished transaction uses it: abort that first, if `malachi transaction list` " +
				"shows it as open", nil
		}
	}
	all, err := u.deps.ControlPlane.ReadAll(ctx) // second, because a commit ends after its skip
	if err == nil {
		d, err = selectDeletion(all.ListDeletions(), d.Name, d.UID)
	}
	if err != nil || d.Drain.HasAllCommits {
		return "", err
	}
	return skipped, nil
}

func (u *Undeleter) awaitLateCommits(ctx context.Context, d metadata.Deletion) error {
	wait := min(lateCommitWait, lateCommitWait-time.Duration(u.topics.Now()-d.Time))
	if wait <= 0 {
		return nil
	}
	deadline, hasDeadline := ctx.Deadline()
	if (hasDeadline && time.Until(deadline) < 2*wait) || pause.For(ctx, wait) != nil {
		return fmt.Errorf("a transaction that overlaps its deletion can still commit: retry in %v: %w",
			wait.Truncate(time.Second)+time.Second, storage.ErrUnavailable)
	}
	return nil
}
