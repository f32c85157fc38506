package diagnosis

import (
	"cmp"
	"fmt"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
)

// checkCommits reports the committed transactions that are not published in time. Other causes can
// explain them, but do not say that consumers see only a part of a transaction.
func (a *assessment) checkCommits() {
	var oldest *transaction.Record
	stuck := 0
	for r := range a.Transactions.Unfinished("") {
		if r.State == transaction.Committing && a.Now-r.Decided > maxCommitSeconds*1e9 {
			stuck++
			if oldest == nil || r.Decided < oldest.Decided {
				oldest = r
			}
		}
	}
	if stuck == 0 {
		return
	}
	c := a.add("MalachiTransactionStuck", "Publication is stuck for %s, starting with %.100q, committed %s ago.",
		count(stuck, "committed transaction"), oldest.ID, formatSeconds(int64(a.Now-oldest.Decided)/1e9))
	c.Detail = fmt.Sprintf("Cause: %s. Run `malachi transaction describe %s`.",
		cmp.Or(oldest.Cause, "none is recorded, so it may only be large"), quoteArgument(oldest.ID))
}

// quoteArgument returns an ID as a shell argument. Clients choose IDs, and an operator pastes them.
func quoteArgument(id string) string {
	quoted := "'" + strings.ReplaceAll(id, "'", `'\''`) + "'"
	switch {
	case strings.ContainsFunc(id, func(r rune) bool { return r < ' ' || r > '~' || r == '`' }):
		return "ID"
	case strings.HasPrefix(id, "-"):
		return "-- " + quoted
	}
	return quoted
}

// linkTopic sets the topic of a cause, unless it is the staging topic, which cannot be described.
func linkTopic(c *v1.HealthCause, topic string) {
	if topic != transaction.StagingTopic {
		c.Topic = topic
	}
}
