package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

func newTiering(std terminal.Streams) *cobra.Command {
	return flags.Group("tiering", "Manage tiered storage",
		newTieringStatus(std), newTieringFlush(std), newTieringMove(std), newTieringReclaim(std),
		newTieringPause(std, true), newTieringPause(std, false))
}

func newTieringStatus(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{Use: "status", Short: "Show the upload backlog and bucket health", Args: flags.NoArgs}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		resp, err := session.CallAdmin(cmd, "tiering status", api.GetTieringStatus, &v1.GetTieringStatusRequest{})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("paused", resp.GetPaused())
			row("stored", terminal.Count(resp.GetStoredSegments(), "segment")+", "+terminal.Count(resp.GetStoredBytes(),
				"byte"))
			showAdoption(resp, row)
			if resp.GetFoldedSegments() > 0 {
				row("folded", terminal.Count(resp.GetFoldedSegments(), "segment"))
				row("folded audit age", resp.GetFoldedAuditAge().AsDuration().Round(time.Second))
			}
			row("waiting", terminal.Count(resp.GetWaitingSegments(),
				"segment")+", "+terminal.Count(resp.GetWaitingBytes(), "byte"))
			row("upload lag", resp.GetOldestWaiting().AsDuration().Round(time.Second))
			if at := resp.GetCompleteTime(); at != nil {
				row("complete until", formatBackupTime(at))
				row("backup age", resp.GetBackupAge().AsDuration().Round(time.Second))
			}
			if why := explainOldBackup(cmd, resp); why != "" {
				row("failing backup", why)
			}
			if interval := resp.GetBackupInterval(); interval != nil && len(resp.GetBuckets()) > 0 {
				row("backup interval", interval.AsDuration())
			}
			if users := resp.GetUsersBackup(); users != nil {
				row("users backup", describeUsersBackup(users))
			}
			if resp.GetMissingObjects() > 0 {
				row("missing objects", resp.GetMissingObjects())
			}
			for _, p := range resp.GetBadPages() {
				row("bad page", p.GetKey()+" in "+p.GetBucket()+": "+p.GetProblem())
			}
			if resp.GetClock() != "" {
				row("clock", resp.GetClock())
			}
			for _, b := range resp.GetBuckets() {
				state := "works"
				if b.GetFailing() != "" {
					state = "failing: " + b.GetFailing()
				}
				if b.GetFault() != "" { // this also explains failing uploads
					state = "FAULT: " + b.GetFault() + "; for details, run malachi doctor bucket " +
						terminal.Quote(b.GetUrl())
				}
				if fault := b.GetReadFault(); fault != "" {
					state += "; the last read failed: " + fault
					if !b.GetReadThrottled() {
						state += "; if the bucket has moved, run malachi tiering move"
					}
				}
				row("bucket "+b.GetUrl(), state)
			}
		})
	}
	return cmd
}

// showAdoption adds no row once no topic needs the source of a restore.
func showAdoption(status *v1.GetTieringStatusResponse, row func(...any)) {
	if status.GetStale() {
		row("adoption", "unknown, because the broker cannot read all metadata")
	} else if n := status.GetAdoptingTopics(); n > 0 {
		row("adoption", "unfinished in "+terminal.Count(n, "topic"))
	}
	var foreign []string
	if n := status.GetForeignSegments(); n > 0 {
		foreign = append(foreign, terminal.Count(n, "segment"))
	}
	if n := status.GetForeignBytes(); n > 0 {
		foreign = append(foreign, terminal.Count(n, "byte"))
	}
	if n := status.GetUnadoptedDeletions(); n > 0 {
		foreign = append(foreign, terminal.Count(n, "deleted topic"))
	}
	if len(foreign) > 0 {
		row("not adopted", strings.Join(foreign, ", "))
	}
}

func describeUsersBackup(b *v1.UsersBackupStatus) string {
	switch b.GetState() {
	case v1.UsersBackupStatus_CURRENT:
		return "current, and opened by the admin key " + strings.Join(b.GetKeyIds(), " or ")
	case v1.UsersBackupStatus_OLD:
		return "OLD, from " + formatBackupTime(b.GetTime()) + ": " + b.GetProblem()
	case v1.UsersBackupStatus_MISSING:
		return "MISSING: " + b.GetProblem()
	}
	return "unknown: " + b.GetProblem()
}

// explainOldBackup returns what the cluster fails to back up, or "". Only the broker that writes
// the watermarks knows, so it takes the cause from the cluster's health.
func explainOldBackup(cmd *cobra.Command, status *v1.GetTieringStatusResponse) string {
	const watermarkDelay, timeout = 2 * time.Minute, 5 * time.Second
	isRecent := status.GetCompleteTime() != nil &&
		status.GetBackupAge().AsDuration() <= status.GetBackupInterval().AsDuration()+watermarkDelay
	if isRecent || len(status.GetBuckets()) == 0 {
		return ""
	}
	var cluster *v1.GetClusterStatusResponse
	// The rest of the status is useful even if this call fails.
	_ = session.With(cmd, func(s *session.Session) (err error) {
		cluster, err = session.CallWithTimeout(cmd.Context(), s, timeout, "cluster status", s.Admin().GetClusterStatus,
			&v1.GetClusterStatusRequest{IncludeHealth: true})
		return err
	})
	for _, cause := range cluster.GetHealth().GetCauses() {
		if cause.GetAlert() == "MalachiBackupIncomplete" {
			return cause.GetDetail()
		}
	}
	return ""
}

func newTieringFlush(std terminal.Streams) *cobra.Command {
	var timeout time.Duration
	cmd := &cobra.Command{
		Use: "flush [TOPIC]", Short: "Upload all acknowledged records now", ValidArgsFunction: session.CompleteTopic,
		Long: `Seal the open segments of one or all topics, and wait until the bucket has every
acknowledged record. Missing objects are uploaded again from local copies.
Without TOPIC, also wait until the buckets have the users, all deletions of
topics, and the last records of deleted topics.

Of a topic's folded segments, a flush checks only the metadata pages, the oldest
object, and objects that are known to be missing. A background audit checks the
others, and "malachi tiering status" reports what it finds.

Exit code 6 means that --timeout expired, or that a topic made no progress for
30 minutes.`,
		Args: flags.ArgsBetween(0, 1),
	}
	cmd.Flags().Var(flags.Duration(&timeout, 0),
		"timeout", "total `TIME` limit, such as 10m; 0 waits while there is progress")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		if timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, timeout)
			defer cancel()
		}
		return session.With(cmd, func(s *session.Session) (err error) {
			defer watchBuckets(ctx, s, &std).stop()
			names, left := args, error(nil) // one failing topic does not stop the others
			if len(args) == 0 {
				if names, left, err = tieredTopics(ctx, s); err != nil {
					return err
				}
			}
			done, failed, err := flushTopics(ctx, s, std, names)
			left = errors.Join(left, failed)
			if err != nil {
				return errors.Join(left, err)
			}
			if len(args) == 0 {
				left = errors.Join(left, flushMetadata(ctx, s, std))
			}
			if done > 0 || left == nil {
				terminal.Say(std.Err, "flushed %s", terminal.Count(done, "topic"))
			}
			return left
		})
	}
	return cmd
}

// flushTopics flushes several topics at a time. failed has the errors that concern only one topic,
// and err is one that ends the command.
func flushTopics(
	ctx context.Context, s *session.Session, std terminal.Streams, names []string,
) (done int, failed, err error) {
	flushes := objectstore.NewPipeline(ctx)
	defer flushes.Stop()
	for i := 0; err == nil && i < len(names); i++ {
		err = flushes.Add(objectstore.TopicBytes, func(ctx context.Context) func() error {
			err := flushTopic(ctx, s, std, names[i])
			return func() error {
				if err == nil {
					done++
				} else if exit.Code(err) == exit.Check || errors.Is(err, errStalled) {
					failed, err = errors.Join(failed, err), nil
				}
				return err
			}
		})
	}
	if err == nil {
		err = flushes.Wait()
	}
	return done, failed, err
}

// flushCallTimeout adds the time for which a broker tries to write the watermark of a flush.
const flushCallTimeout = session.CallTimeout + 5*time.Second

// flushTopic repeats FlushTopic, which returns periodically with the remaining work.
func flushTopic(ctx context.Context, s *session.Session, std terminal.Streams, topic string) error {
	req := &v1.FlushTopicRequest{Topic: topic}
	return repeatFlush(ctx, std, func() error {
		_, err := session.CallWithTimeout(ctx, s, flushCallTimeout, "flush topic "+topic, s.Admin().FlushTopic, req)
		if e, ok := errors.AsType[*client.Error](err); ok && e.Metadata["cursor"] != "" {
			req.Cursor = e.Metadata["cursor"] // do not wait for newer records
		}
		return err
	})
}

func flushMetadata(ctx context.Context, s *session.Session, std terminal.Streams) error {
	return repeatFlush(ctx, std, func() error {
		req := &v1.FlushMetadataRequest{}
		_, err := session.CallWithTimeout(ctx, s, flushCallTimeout, "flush the deletions", s.Admin().FlushMetadata, req)
		return err
	})
}

// repeatFlush calls flush until it succeeds, fails permanently or stalls.
func repeatFlush(ctx context.Context, std terminal.Streams, flush func() error) error {
	for p := (progress{at: time.Now()}); ; {
		err := flush()
		if err == nil || exit.Code(err) != exit.Unavailable || ctx.Err() != nil {
			return err
		}
		if p.isStalled(err, time.Now()) {
			return fmt.Errorf("%w: %w", errStalled, err)
		}
		terminal.Say(std.Err, "waiting: %s", exit.Message(err))
		if pause.For(ctx, time.Second) != nil {
			return err
		}
	}
}

var errStalled = fmt.Errorf("no progress for %v", stallTimeout)

const stallTimeout = 30 * time.Minute

// progress tracks the remaining work of a flush, and when it last changed.
type progress struct {
	left string
	at   time.Time
}

// isStalled reports whether the remaining work has been unchanged for stallTimeout.
func (p *progress) isStalled(err error, now time.Time) bool {
	left := ""
	if e, ok := errors.AsType[*client.Error](err); ok {
		left = e.Metadata["remaining"]
	}
	if left != p.left {
		p.left, p.at = left, now
	}
	return now.Sub(p.at) >= stallTimeout
}

// listTopics returns the topics whose names start with prefix.
func listTopics(ctx context.Context, s *session.Session, prefix string) (all []*v1.Topic, _ error) {
	req := &v1.ListTopicsRequest{Prefix: prefix, Page: &v1.PageRequest{PageSize: listPage}}
	for page, err := range session.Pages(ctx, s, "list topics", s.Admin().ListTopics, req) {
		if err != nil {
			return nil, err
		}
		all = append(all, page.GetTopics()...)
	}
	return all, nil
}

// tieredTopics returns the topics with tiering enabled. The error skipped names those whose policy
// is missing.
func tieredTopics(ctx context.Context, s *session.Session) (names []string, skipped, err error) {
	all, err := listTopics(ctx, s, "")
	if err != nil {
		return nil, nil, err
	}
	tiered, missing := map[string]bool{}, map[string]bool{}
	for _, t := range all {
		name := t.GetPolicy()
		if _, known := tiered[name]; !known {
			p, err := session.Call(ctx, s, "describe policy "+name, s.Admin().DescribePolicy,
				&v1.DescribePolicyRequest{Name: name})
			tiered[name] = p.GetPolicy().GetEffective().GetTiering()
			if missing[name] = exit.Code(err) == exit.NotFound; err != nil && !missing[name] {
				return nil, nil, err
			}
		}
		if tiered[name] {
			names = append(names, t.GetName())
		}
		if missing[name] {
			skipped = errors.Join(skipped, fmt.Errorf("%w: topic %s was not flushed: its policy %s does not exist",
				exit.ErrPartly, t.GetName(), name))
		}
	}
	return names, skipped, nil
}

func newTieringReclaim(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "reclaim [BUCKET-URL]",
		Short: "Take a bucket back from a clone of this cluster",
		Args:  flags.ArgsBetween(0, 1),
		Long: `Resume writing to a bucket that a clone of this cluster has claimed, for example
during a test of disk snapshots.

The command is refused if the clone is still running or has uploaded its own
records. In the latter case, configure another bucket or prefix.`,
	}
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		req := &v1.ReclaimBucketRequest{}
		if len(args) > 0 {
			req.Url = bucketurl.Absolute(args[0])
		}
		_, err := session.CallWithTimeout(ctx, s, session.LongCall, "reclaim bucket", s.Admin().ReclaimBucket, req)
		if err == nil {
			terminal.Say(std.Err, "reclaimed the bucket")
		}
		return err
	})
	return cmd
}

func newTieringMove(std terminal.Streams) *cobra.Command {
	req := &v1.MoveBucketRequest{}
	cmd := &cobra.Command{
		Use: "move FROM-URL TO-URL", Short: "Record a bucket's new URL", Args: flags.ArgsBetween(2, 2),
		Long: `Record that a bucket has a new path, endpoint or provider. This copies nothing:
pause tiering, copy the whole bucket, run this command, then resume.

If an object is missing at the new URL, nothing changes. Otherwise the old URL
becomes an alias of the new one, in policies and configuration files too. To
undo the move, swap the URLs.`,
		Example: `  malachi tiering pause
  malachi tiering move dir:/old/bucket 's3://my-logs?region=eu-central-1'
  malachi tiering resume`,
	}
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "check the objects without recording the move")
	cmd.Flags().BoolVar(&req.WithoutMissing, "without-missing", false,
		"accept missing objects; those without a local copy become unreadable")
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		req.From, req.To = args[0], bucketurl.Absolute(args[1])
		resp, err := session.CallWithTimeout(ctx, s, session.LongCall, "move bucket", s.Admin().MoveBucket, req)
		if err != nil {
			return err
		}
		missing := resp.GetMissing()
		if err := terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("WHAT", "OBJECTS", "BYTES", "NAME", "WHY")
			row("expected", resp.GetSegments(), resp.GetBytes(), "", "")
			row("missing", missing.GetCount(), missing.GetBytes(), "", "")
			for _, o := range missing.GetObjects() {
				row("", "", o.GetBytes(), o.GetKey(), o.GetWhy())
			}
		}); err != nil {
			return err
		}
		switch {
		case resp.GetMoved():
			terminal.Say(std.Err, "%s now refers to %s; run malachi tiering resume", req.GetFrom(), req.GetTo())
		case missing.GetCount() > 0:
			return fmt.Errorf("%w: %s missing in %s: copy the listed objects, or see --without-missing",
				exit.ErrPartly, terminal.Count(missing.GetCount(), "object"), req.GetTo())
		}
		return nil
	})
	return cmd
}

func newTieringPause(std terminal.Streams, pause bool) *cobra.Command {
	cmd := &cobra.Command{Use: "resume", Short: "Resume uploads, evictions and retention", Args: flags.NoArgs}
	if pause {
		cmd.Use, cmd.Short = "pause", "Pause uploads, evictions and retention in the whole cluster"
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		_, err := session.CallAdmin(cmd, cmd.Use+" tiering", api.SetTieringPaused,
			&v1.SetTieringPausedRequest{Paused: pause})
		switch {
		case err != nil:
		case pause:
			terminal.Say(std.Err, "uploads, evictions and retention are paused until malachi tiering resume")
		default:
			terminal.Say(std.Err, "uploads, evictions and retention have resumed")
		}
		return err
	}
	return cmd
}

func newTopicStorage(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:               "storage TOPIC",
		Short:             "Show the replicas and upload state of a topic's segments",
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		all, err := listClusterSegments(cmd, args[0])
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
			row("SEGMENT", "STATE", "BYTES", "REPLICAS", "OBJECT", "SEALED", "DIGEST", "WAITS FOR")
			for _, g := range all.GetSegments() {
				object := g.GetObject().GetKey()
				if g.GetCompacted() {
					object += " (compacted)"
				}
				if g.GetObject().GetForeign() {
					object += " (restored, not adopted)"
				}
				row(g.GetId(), g.GetState(), g.Bytes, fmt.Sprintf("%d of %d",
					len(g.GetReplicas()), g.GetCopiesWanted()), object, g.GetSealTime(), g.GetDigest(), g.GetWaitsFor())
			}
		})
	}
	return cmd
}

func newSweep(std terminal.Streams) *cobra.Command {
	var dry bool
	cmd := &cobra.Command{
		Use: "sweep", Short: "Garbage-collect obsolete objects in the buckets", Args: flags.NoArgs,
		Long: `Delete the objects of superseded uploads, expired segments and deleted topics
whose grace period has ended. The cluster does this automatically every hour.
Objects that the metadata does not mention are listed but never deleted.`,
	}
	cmd.Flags().BoolVar(&dry, "dry-run", false, "list objects without deleting them")
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		watch := watchBuckets(ctx, s, &std)
		stop := showElapsed(std, func() string { return "sweeping" })
		resp, err := session.CallWithTimeout(ctx, s, session.LongCall, "sweep", s.Admin().SweepBuckets,
			&v1.SweepBucketsRequest{DryRun: dry})
		stop()
		watch.stop()
		if err != nil {
			return err
		}
		removed := "removed"
		if dry {
			removed = "to be removed"
		}
		err = terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("BUCKET", "WHAT", "COUNT", "BYTES", "OBJECT", "WHY")
			for _, b := range resp.GetBuckets() {
				for _, s := range []struct {
					what string
					sum  *v1.ObjectSum
				}{
					{"live", b.GetLive()},
					{removed, b.GetRemoved()},
					{"in grace period", b.GetWaiting()},
					{"unknown", b.GetUnknown()},
					{"unrecognized key", b.GetStrange()},
					{"failed", b.GetFailed()},
				} {
					row(b.GetBucket(), s.what, s.sum.GetCount(), s.sum.GetBytes(), "", "")
					for _, o := range s.sum.GetObjects() {
						row("", "", "", o.GetBytes(), o.GetKey(), o.GetWhy())
					}
				}
			}
		})
		var fault error
		for _, b := range resp.GetBuckets() {
			if b.GetFault() != "" {
				fault = errors.Join(fault, fmt.Errorf("%w: bucket %s: %s", exit.ErrPartly, b.GetBucket(), b.GetFault()))
			}
		}
		return cmp.Or(err, fault)
	})
	return cmd
}
