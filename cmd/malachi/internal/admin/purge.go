package admin

import (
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
If an undelete has left the records in several deleted topics, name all of them.

To empty a topic that still exists, use "malachi topic trim".`,
		Example: "  malachi topic list --deleted\n  malachi topic purge orders --uid UID",
		Args:    flags.OneArg("topic"),
	}
	uids := cmd.Flags().StringArray("uid", nil,
		"the `UID` of the deleted topic; required; repeat it for deleted topics with the same records")
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(*uids) == 0 {
			return exit.Usage("pass the --uid from `malachi topic list --deleted`; " +
				"to empty a topic that still exists, use `malachi topic trim`")
		}
		req := &v1.PurgeTopicRequest{Name: args[0], Uid: (*uids)[0], OtherUids: (*uids)[1:]}
		subject := "topic " + args[0]
		if n := len(req.GetOtherUids()); n > 0 {
			subject += " and " + terminal.Count(n, "other deleted topic")
		}
		question := "Purge the deleted " + subject + "? No undelete can return the records afterwards."
		if err := flags.Confirm(cmd.Context(), std, *yes, question); err != nil {
			return err
		}
		return session.With(cmd, func(s *session.Session) error {
			resp, err := session.CallWithTimeout(cmd.Context(), s, purgeTimeout, "purge topic",
				s.Admin().PurgeTopic, req)
			if err != nil {
				return err
			}
			terminal.Say(std.Err, "purged %s: deleted %s with %s",
				subject, terminal.Count(resp.GetObjects(), "object"), terminal.Size(resp.GetBytes()))
			return nil
		})
	}
	return cmd
}
