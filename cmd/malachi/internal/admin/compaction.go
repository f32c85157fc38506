package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

const (
	compactionPollInterval = 500 * time.Millisecond
	// statusTimeout keeps `topic describe` quick while the root group has no leader.
	statusTimeout = 5 * time.Second
)

// newTopicCompact returns the command `topic compact`.
func newTopicCompact(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "compact TOPIC", Short: "Compact a topic now",
		Long: `Seal a topic's open segments, and delete all but the last record of each key.
The topic's policy must have compaction on, which also starts passes by itself.
The pass continues if the command is interrupted.`,
		Example:           "  malachi topic compact prices --wait",
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	wait := cmd.Flags().Bool("wait", false, "wait until the records are compacted")
	out := flags.Output(cmd, "output format", "none", "json", "yaml")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		resp, err := session.CallWithTimeout(ctx, s, sealTimeout, "compact topic", s.Compaction().CompactTopic,
			&v1.CompactTopicRequest{Topic: args[0]})
		if err != nil {
			return err
		}
		st, err := awaitCompaction(ctx, s, std, &v1.GetCompactionRequest{Topic: args[0], Uid: resp.GetUid()},
			func(st *v1.GetCompactionResponse) bool { return !*wait || !st.GetPassRequested() || !st.GetEnabled() })
		switch {
		case err != nil:
			return err
		case !st.GetPassRequested():
			terminal.Say(std.Err, "compacted topic %s to %s", args[0], terminal.Size(st.GetCompactedBytes()))
		case !st.GetEnabled():
			return fmt.Errorf("compaction of topic %s was turned off before it finished: %w", args[0],
				storage.ErrConflict)
		default:
			terminal.Say(std.Err, "requested a pass; `malachi topic describe %s` shows its progress", args[0])
		}
		if out.Value == "none" {
			return nil
		}
		return terminal.Show(std.Out, out.Value, st, nil)
	})
	return cmd
}

// awaitCompaction polls a topic's status until isDone accepts it. It reports each new obstacle, and
// continues through outages.
func awaitCompaction(
	ctx context.Context, s *session.Session, std terminal.Streams, req *v1.GetCompactionRequest,
	isDone func(*v1.GetCompactionResponse) bool,
) (*v1.GetCompactionResponse, error) {
	var latest atomic.Pointer[v1.GetCompactionResponse]
	defer watchBuckets(ctx, s, &std).stop()
	defer showElapsed(std, func() string { return cmp.Or(describePass(latest.Load()), "waiting") })()
	reported := ""
	for {
		st, err := session.Call(ctx, s, "read the progress", s.Compaction().GetCompaction, req)
		obstacle := cmp.Or(st.GetError(), st.GetWaitsFor())
		if e, ok := errors.AsType[*client.Error](err); ok && e.Temporary() && latest.Load() != nil {
			obstacle = "the cluster does not respond"
		} else if req.GetErasureId() != 0 && isOtherErasure(latest.Load(), st) {
			return nil, fmt.Errorf("topic %s was restored or recovered without this erasure: erase the key again: %w",
				req.GetTopic(), storage.ErrConflict)
		} else if err != nil || isDone(st) {
			return st, err
		}
		if obstacle != "" && obstacle != reported {
			reported = obstacle
			sayAboveProgress(std.Err, "waiting: "+obstacle)
		}
		latest.Store(cmp.Or(st, latest.Load()))
		_ = pause.For(ctx, compactionPollInterval) // the next call reports a cancellation
	}
}

// describePass returns the progress of the running pass, or "".
func describePass(st *v1.GetCompactionResponse) string {
	p := st.GetProgress()
	if p == nil {
		return ""
	}
	return fmt.Sprintf("a pass is %d%% done", min(99, 100*p.GetDoneBytes()/max(1, p.GetTotalBytes())))
}

// addCompactionRows adds nothing for a topic without compaction or erasures.
func addCompactionRows(ctx context.Context, s *session.Session, topic string, row func(...any)) {
	// The caller may lack the grant.
	st, _ := session.CallWithTimeout(ctx, s, statusTimeout, "describe compaction", s.Compaction().GetCompaction,
		&v1.GetCompactionRequest{Topic: topic})
	if !st.GetEnabled() && st.GetLastPassTime() == nil && len(st.GetErasures()) == 0 {
		return
	}
	setting, activity := "off", cmp.Or(describePass(st), st.GetError(), st.GetWaitsFor())
	if st.GetEnabled() {
		setting = "on"
		if st.GetPassRequested() {
			activity = cmp.Or(activity, "a pass is requested")
		}
	}
	row()
	row("COMPACTION", "COMPACTED", "DIRTY", "LAST PASS", "STATUS")
	row(setting, terminal.Size(st.GetCompactedBytes()), terminal.Size(st.GetDirtyBytes()),
		st.GetLastPassTime(), activity)
	if len(st.GetErasures()) == 0 {
		return
	}
	row()
	row("ERASURE", "STATE", "REQUESTED", "COMPLETED", "MARKER", "EXPIRES", "REMOVED")
	for _, e := range st.GetErasures() {
		var state any = e.GetState()
		if hasUnreachedBuckets(e) {
			state = "unverified"
		}
		var removed any = ""
		if e.RemovedRecords != nil {
			removed = e.GetRemovedRecords()
		}
		row(e.GetId(), state, e.GetRequestTime(), e.GetCompleteTime(), e.GetMarker(), e.GetMarkerExpireTime(), removed)
	}
	row()
	for line := range strings.SplitSeq(describeOutOfReach(st.GetOutOfReach()), "\n") {
		row(line)
	}
}

// addCompactionEstimates describes the topics for which a change turns compaction on.
func addCompactionEstimates(row func(...any), effects []*v1.PolicyEffect) {
	first := true
	for _, t := range effects {
		e := t.GetCompaction()
		if e == nil {
			continue
		}
		if first {
			first = false
			row()
			row("TOPIC", "DELETED BY COMPACTION (ESTIMATE)")
		}
		switch n, superseded := e.GetSampledRecords(), e.GetSupersededRecords(); {
		case e.GetComplete():
			row(t.GetTopic(), fmt.Sprintf("%d of %s", superseded, terminal.Count(n, "record")))
		case n == 0:
			row(t.GetTopic(), "unknown: retry with --topic, and with the grant to read it")
		default:
			row(t.GetTopic(),
				fmt.Sprintf("at least %d%% of a sample of %s", 100*superseded/n, terminal.Count(n, "record")))
		}
	}
}
