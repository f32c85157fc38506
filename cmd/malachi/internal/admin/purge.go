package admin

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// purgeTimeout leaves time to delete millions of objects.
const purgeTimeout = time.Hour

func newTopicPurge(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "purge TOPIC",
		Short: "Remove a deleted topic's records from the bucket",
		Long: `End the grace period of a deleted topic, and delete its records from the
cluster's buckets. This cannot be undone, and needs confirmation or --yes. It is
refused while an undeleted or restored topic of this cluster needs the objects.

To empty a topic that still exists, use "malachi topic trim".`,
		Example: "  malachi topic list --deleted\n  malachi topic purge orders --uid UID",
		Args:    flags.OneArg("topic"),
	}
	uid := cmd.Flags().String("uid", "", "the `UID` of the deleted topic; required")
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *uid == "" {
			return exit.Usage("pass the --uid from `malachi topic list --deleted`; " +
				"to empty a topic that still exists, use `malachi topic trim`")
		}
		question := fmt.Sprintf("Purge the deleted topic %s? It can then no longer be undeleted.", args[0])
		if err := flags.Confirm(cmd.Context(), std, *yes, question); err != nil {
			return err
		}
		return session.With(cmd, func(s *session.Session) error {
			resp, err := session.CallWithTimeout(cmd.Context(), s, purgeTimeout, "purge topic", s.Admin().PurgeTopic,
				&v1.PurgeTopicRequest{Name: args[0], Uid: *uid})
			if err != nil {
				return err
			}
			terminal.Say(std.Err, "purged topic %s: deleted %s with %s",
				args[0], terminal.Count(resp.GetObjects(), "object"), terminal.Size(resp.GetBytes()))
			for _, other := range resp.GetRemainingCopies() {
				terminal.Say(std.Err, "warning: another deleted topic shares records with it, because of an undelete: "+
					"to delete all records of that topic too, run `malachi topic purge %s --uid %s`",
					other.GetName(), other.GetUid())
			}
			return nil
		})
	}
	return cmd
}
