package admin

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

func newRestoreAdopt(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "adopt [TOPIC]",
		Short: "Copy restored topics into this cluster's own bucket",
		Long: `Copy restored topics into this cluster's own bucket, and wait for the copies.
The cluster does so by itself, unless the restore had --adopt=false.`,
		Args:              flags.ArgsBetween(0, 1),
		ValidArgsFunction: session.CompleteTopic,
	}
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		if len(args) > 0 {
			return adoptTopics(ctx, s, std, args)
		}
		all, err := listTopics(ctx, s, "") // regardless of their policies
		if err != nil {
			return err
		}
		for _, t := range all {
			args = append(args, t.GetName())
		}
		if err := adoptTopics(ctx, s, std, args); err != nil {
			return err
		}
		return awaitDeletedAdoptions(ctx, s, std)
	})
	return cmd
}

// maxStalePolls is how often in a row a broker may fail to read the metadata, at one poll a second.
const maxStalePolls = 30

// awaitDeletedAdoptions returns nil once no deleted topic needs the source of a restore. It waits
// only while some topic is draining, and every drain has a deadline.
func awaitDeletedAdoptions(ctx context.Context, s *session.Session, std terminal.Streams) error {
	sayWaiting := sync.OnceFunc(func() { terminal.Say(std.Err, "waiting for the adoption of deleted topics") })
	for stalePolls, hasDrain := 0, true; ; {
		status, err := session.Call(ctx, s, "read the status", s.Admin().GetTieringStatus,
			&v1.GetTieringStatusRequest{})
		switch {
		case err != nil:
			return err
		case status.GetStale():
			if stalePolls++; stalePolls == maxStalePolls {
				return fmt.Errorf("the broker cannot read all metadata, so keep the source: %w", storage.ErrUnavailable)
			}
		case status.GetUnadoptedDeletions() > 0:
			return fmt.Errorf("%w: an undelete of %s needs the source: keep it, or see `malachi topic list --deleted`",
				exit.ErrPartly, terminal.Count(status.GetUnadoptedDeletions(), "deleted topic"))
		case status.GetAdoptingTopics() == 0:
			return nil
		case status.GetPaused():
			return fmt.Errorf("nothing is adopted while tiering is paused: run `malachi tiering resume`: %w",
				storage.ErrConflict)
		case !hasDrain:
			return fmt.Errorf("%w: another topic was restored meanwhile: repeat the command", exit.ErrPartly)
		default:
			sayWaiting()
			deleted, err := readDeletedTopics(ctx, s, "")
			if err != nil {
				return err
			}
			isDraining := func(t *v1.DeletedTopic) bool { return t.GetDrainDeadline() != nil }
			stalePolls, hasDrain = 0, slices.ContainsFunc(deleted.GetTopics(), isDraining)
		}
		if err := pause.For(ctx, time.Second); err != nil {
			return err
		}
	}
}
