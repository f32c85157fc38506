package admin

import (
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
)

func newClusterLevel(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "level [N]", Short: "Raise the cluster's feature level, or postpone its automatic raise",
		Long: `Raise the cluster's feature level to N. Every broker, including any that is
offline, must support the new level. This cannot be undone, and prevents a
downgrade to versions without that level.

The level also rises automatically, a day after the last broker has started with
a new version. To keep a downgrade possible for longer, use --postpone with a
broker that runs the new version.`,
		Args: flags.ArgsBetween(0, 1),
	}
	var postpone time.Duration
	cmd.Flags().Var(flags.Duration(&postpone, 0), "postpone",
		"do not raise the level automatically for this long from now, such as 7d; 0 ends a postponement")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if cmd.Flags().Changed("postpone") == (len(args) == 1) {
			return exit.Usage("give either a level or --postpone")
		}
		req := &v1.RaiseLevelRequest{Postpone: durationpb.New(postpone)}
		if len(args) == 1 {
			n, err := values.Count[int32](args[0])
			if err != nil || n == 0 {
				return exit.Usage("level %q: want a positive integer", args[0])
			}
			req = &v1.RaiseLevelRequest{Level: n}
		}
		res, err := session.CallAdmin(cmd, "cluster level", api.RaiseLevel, req)
		if err != nil && req.GetPostpone() != nil && strings.Contains(err.Error(), "level 0:") {
			// The last release ignores the postponement, and refuses the missing level.
			return exit.Usage("this broker is not upgraded yet: use --server with one that runs the new version")
		}
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "the cluster is at feature level %d%s", res.GetLevel(), describeNextRaise(res))
		return nil
	}
	return cmd
}

func describeNextRaise(res *v1.RaiseLevelResponse) string {
	switch rises, postponed := res.GetLevelRisesAt(), res.GetLevelPostponedUntil(); {
	case rises != nil:
		return ", and raises it automatically at " + rises.AsTime().Format(time.RFC3339)
	case postponed != nil:
		return ", and keeps it at least until " + postponed.AsTime().Format(time.RFC3339) +
			". Only upgraded brokers store that, so repeat the command if you replace all of them"
	}
	return ""
}
