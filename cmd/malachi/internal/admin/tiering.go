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
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

func newTiering(std terminal.Streams) *cobra.Command {
	return flags.Group("tiering", "Show, flush, pause and resume what goes to buckets, and say where they are",
		newTieringStatus(std), newTieringFlush(std), newTieringMove(std), newTieringReclaim(std), newTieringPause(std, true), newTieringPause(std, false))
}

func newTieringStatus(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{Use: "status", Short: "Show what is in buckets, and what should be and is not", Args: flags.NoArgs}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		resp, err := session.Call(cmd, "tiering status", api.GetTieringStatus, &v1.GetTieringStatusRequest{})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("paused", resp.GetPaused())
			row("stored", terminal.Count(resp.GetStoredSegments(), "segment")+", "+terminal.Count(resp.GetStoredBytes(), "byte"))
			row("waiting", terminal.Count(resp.GetWaitingSegments(), "segment")+", "+terminal.Count(resp.GetWaitingBytes(), "byte"))
			row("oldest not stored", resp.GetOldestWaiting().AsDuration().Round(time.Second))
			if resp.GetMissingObjects() > 0 {
				row("missing objects", resp.GetMissingObjects())
			}
			if resp.GetClock() != "" {
				row("clock", resp.GetClock())
			}
			for _, b := range resp.GetBuckets() {
				state := "works"
				if b.GetFailing() != "" {
					state = "fails: " + b.GetFailing()
				}
				if b.GetFault() != "" { // it says why uploads fail, too, in words
					state = "AT FAULT: " + b.GetFault() + "; more by malachi doctor bucket"
				}
				if b.GetReadFault() != "" {
					state += "; the last read failed: " + b.GetReadFault() + "; if the bucket lies elsewhere now: malachi tiering move"
				}
				row("bucket "+b.GetUrl(), state)
			}
		})
	}
	return cmd
}

func newTieringFlush(std terminal.Streams) *cobra.Command {
	var most time.Duration
	cmd := &cobra.Command{
		Use: "flush [TOPIC]", Short: "Bring everything acknowledged into the bucket", ValidArgsFunction: session.CompleteTopic,
		Long: "Close the open segments of a topic, or of all, and return once the bucket shows everything that was acknowledged: from then on it alone\n" +
			"can bring it back. What it has lost goes there again, as long as a broker has a copy. It ends with exit code 6 once --timeout is over, or\n" +
			"when nothing of a topic has got there for half an hour.",
		Args: cobra.MaximumNArgs(1),
	}
	cmd.Flags().Var(flags.Duration(&most, 0), "timeout", "give up after this `TIME` in all, such as 10m; 0: as long as something moves")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		if most > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, most)
			defer cancel()
		}
		s, err := session.Open(cmd, client.Config{})
		if err != nil {
			return err
		}
		defer s.Quit()
		names, left := args, error(nil) // what cannot be brought there keeps no other topic from it
		if len(args) == 0 {
			if names, left, err = tieredTopics(ctx, s); err != nil {
				return err
			}
		}
		done := 0
		for _, name := range names {
			err := flushTopic(ctx, s, std, name)
			switch {
			case err == nil:
				done++
			case exit.Code(err) == exit.Check, errors.Is(err, errStalled):
				left = errors.Join(left, err)
			default:
				return errors.Join(left, err)
			}
		}
		if done > 0 || left == nil {
			terminal.Say(std.Err, "in the bucket: %s", terminal.Count(done, "topic"))
		}
		return left
	}
	return cmd
}

// flushTopic repeats the call until the topic is in its bucket, or nothing has moved for too long: each returns after a while with what is left.
func flushTopic(ctx context.Context, s *session.Session, std terminal.Streams, topic string) error {
	req := &v1.FlushTopicRequest{Topic: topic}
	for p := (progress{at: time.Now()}); ; {
		_, err := session.Ask(ctx, s, "flush topic "+topic, api.FlushTopic, req)
		if err == nil || exit.Code(err) != exit.Unavailable || ctx.Err() != nil {
			return err
		}
		if e, ok := errors.AsType[*client.Error](err); ok && e.Metadata["cursor"] != "" {
			req.Cursor = e.Metadata["cursor"] // what is written meanwhile is not waited for
		}
		if p.isStalled(exit.Message(err), time.Now()) {
			return fmt.Errorf("%w: %w", errStalled, err)
		}
		terminal.Say(std.Err, "waiting: %s", exit.Message(err))
		if pause.For(ctx, time.Second) != nil {
			return err
		}
	}
}

// errStalled: nothing has moved for stallTimeout.
var errStalled = fmt.Errorf("nothing has moved for %v", stallTimeout)

const stallTimeout = 30 * time.Minute

// progress is what was last left, and since when.
type progress struct {
	left string
	at   time.Time
}

// isStalled reports whether an answer has said the same for too long. What is left stands before the first semicolon; what follows says why, in words that change.
func (p *progress) isStalled(said string, now time.Time) bool {
	if left, _, _ := strings.Cut(said, ";"); left != p.left {
		p.left, p.at = left, now
	}
	return now.Sub(p.at) >= stallTimeout
}

// listTopics are all topics.
func listTopics(ctx context.Context, s *session.Session) (all []*v1.Topic, err error) {
	for page := (&v1.PageRequest{PageSize: listPage}); ; {
		resp, err := session.Ask(ctx, s, "list topics", api.ListTopics, &v1.ListTopicsRequest{Page: page})
		if err != nil {
			return nil, err
		}
		all = append(all, resp.GetTopics()...)
		if page.PageToken = resp.GetNextPageToken(); page.PageToken == "" {
			return all, nil
		}
	}
}

// tieredTopics are the topics whose policy has tiering on. Those whose policy is not there are named by left.
func tieredTopics(ctx context.Context, s *session.Session) (names []string, left, err error) {
	all, err := listTopics(ctx, s)
	if err != nil {
		return nil, nil, err
	}
	tiered, missing := map[string]bool{}, map[string]bool{}
	for _, t := range all {
		name := t.GetPolicy()
		if _, known := tiered[name]; !known {
			p, err := session.Ask(ctx, s, "describe policy "+name, api.DescribePolicy, &v1.DescribePolicyRequest{Name: name})
			tiered[name] = p.GetPolicy().GetEffective().GetTiering()
			if missing[name] = exit.Code(err) == exit.NotFound; err != nil && !missing[name] {
				return nil, nil, err
			}
		}
		if tiered[name] {
			names = append(names, t.GetName())
		}
		if missing[name] {
			left = errors.Join(left, fmt.Errorf("%w: topic %s stays where it is: there is no policy %s", exit.ErrPartly, t.GetName(), name))
		}
	}
	return names, left, nil
}

func newTieringReclaim(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "reclaim [BUCKET-URL]", Short: "Take a bucket back from another copy of this cluster", Args: cobra.MaximumNArgs(1),
		Long: "A cluster gives its bucket up when another copy of it, such as a backup that was tried out, has used it. If that copy is gone for good, this takes the\n" +
			"bucket back. A copy that is still at work objects, and one that has written other records keeps the bucket: then this cluster needs another one.",
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &v1.ReclaimBucketRequest{}
		if len(args) > 0 {
			req.Url = bucketurl.Absolute(args[0])
		}
		_, err := session.CallFor(cmd, session.LongCall, "reclaim bucket", api.ReclaimBucket, req)
		if err == nil {
			terminal.Say(std.Err, "the bucket is this cluster's again")
		}
		return err
	}
	return cmd
}

func newTieringMove(std terminal.Streams) *cobra.Command {
	req := &v1.MoveBucketRequest{}
	cmd := &cobra.Command{
		Use: "move FROM-URL TO-URL", Short: "Say that a bucket lies elsewhere now", Args: cobra.ExactArgs(2),
		Long: "Record that what is in one bucket lies in another place now: its folder, host, port or provider has changed. First every object on record there is\n" +
			"looked for in the new place; if one is missing, nothing changes. From then on the old URL means the new place, also in policies and configurations.\n" +
			"This copies nothing. Pause tiering, copy the whole bucket, move, resume. The way back is the same command with the URLs exchanged.",
		Example: "  malachi tiering pause\n  malachi tiering move dir:/old/bucket 's3://my-logs/malachi?region=eu-central-1'\n  malachi tiering resume",
	}
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "only look what is in the new place")
	cmd.Flags().BoolVar(&req.WithoutMissing, "without-missing", false, "give up what is missing there and on all brokers; what they have is uploaded again")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req.From, req.To = args[0], bucketurl.Absolute(args[1])
		resp, err := session.CallFor(cmd, session.LongCall, "move bucket", api.MoveBucket, req)
		if err != nil {
			return err
		}
		missing := resp.GetMissing()
		if err := terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("WHAT", "OBJECTS", "BYTES", "NAME", "WHY")
			row("on record", resp.GetSegments(), resp.GetBytes(), "", "")
			row("missing", missing.GetCount(), missing.GetBytes(), "", "")
			for _, o := range missing.GetObjects() {
				row("", "", o.GetBytes(), o.GetKey(), o.GetWhy())
			}
		}); err != nil {
			return err
		}
		switch {
		case resp.GetMoved():
			terminal.Say(std.Err, "%s means %s from now on; go on with malachi tiering resume", req.GetFrom(), req.GetTo())
		case missing.GetCount() > 0:
			return fmt.Errorf("%w: %s missing in %s: copy what is listed, or see --without-missing", exit.ErrPartly, terminal.Count(missing.GetCount(), "object"), req.GetTo())
		}
		return nil
	}
	return cmd
}

func newTieringPause(std terminal.Streams, pause bool) *cobra.Command {
	cmd := &cobra.Command{Use: "resume", Short: "Resume uploads, evictions and retention", Args: flags.NoArgs}
	if pause {
		cmd.Use, cmd.Short = "pause", "Stop uploads, evictions and retention of the whole cluster; reads go on"
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		_, err := session.Call(cmd, cmd.Use+" tiering", api.SetTieringPaused, &v1.SetTieringPausedRequest{Paused: pause})
		switch {
		case err != nil:
		case pause:
			terminal.Say(std.Err, "uploads, evictions and retention are paused, until malachi tiering resume")
		default:
			terminal.Say(std.Err, "uploads, evictions and retention go on")
		}
		return err
	}
	return cmd
}

func newTopicStorage(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "storage TOPIC", Short: "Show where each segment of a topic is, and why", Args: flags.OneArg("topic"), ValidArgsFunction: session.CompleteTopic,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		all, err := listClusterSegments(cmd, args[0])
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
			row("SEGMENT", "STATE", "BYTES", "COPIES", "OBJECT", "SEALED", "DIGEST", "WAITS FOR")
			for _, g := range all.GetSegments() {
				object := g.GetObject().GetKey()
				if g.GetObject().GetForeign() {
					object += " (restored, not adopted)"
				}
				row(g.GetId(), g.GetState(), g.Bytes, fmt.Sprintf("%d of %d", len(g.GetReplicas()), g.GetCopiesWanted()), object, g.GetSealTime(), g.GetDigest(), g.GetWaitsFor())
			}
		})
	}
	return cmd
}

func newSweep(std terminal.Streams) *cobra.Command {
	var dry bool
	cmd := &cobra.Command{
		Use: "sweep", Short: "Delete from the buckets what recorded facts condemn", Args: flags.NoArgs,
		Long: "Look through the cluster's buckets and delete what is left of uploads that were given up, of deleted segments and of deleted topics, once\n" +
			"its grace is over. The cluster does so by itself every hour. What no record speaks of is listed and stays.",
	}
	cmd.Flags().BoolVar(&dry, "dry-run", false, "delete nothing, only tell")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		resp, err := session.CallFor(cmd, session.LongCall, "sweep", api.SweepBuckets, &v1.SweepBucketsRequest{DryRun: dry})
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
				}{{"live", b.GetLive()}, {removed, b.GetRemoved()}, {"within the grace", b.GetWaiting()}, {"unknown", b.GetUnknown()}, {"strange", b.GetStrange()}, {"failed", b.GetFailed()}} {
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
	}
	return cmd
}

type restoreFlags struct {
	from, cluster, topic, as string
	plan, yes                bool
	withoutUnreachable       bool
}

func newRestore(std terminal.Streams) *cobra.Command {
	var f restoreFlags
	cmd := &cobra.Command{
		Use: "restore --from URL", Short: "Bring topics back from a bucket", Args: flags.Subcommand,
		Long: "Bring back what another cluster has uploaded: policies, topics, and all records that are in the bucket. The bucket is only read. First the\n" +
			"plan is shown, with what cannot come back. Restored topics read from that bucket until `restore adopt` has copied them.",
		Example: "  malachi restore --from s3://my-logs/malachi?region=eu-central-1\n  malachi restore --from dir:/backup --topic orders --as orders-old",
	}
	fl := cmd.Flags()
	fl.StringVar(&f.from, "from", "", "`URL` of the bucket")
	fl.StringVar(&f.cluster, "cluster", "", "`ID` of the cluster, if the bucket has several")
	fl.StringVar(&f.topic, "topic", "", "only the `TOPIC` of this name")
	fl.StringVar(&f.as, "as", "", "give that topic another `NAME`; it is copied at once")
	fl.BoolVar(&f.plan, "plan", false, "show the plan and stop")
	fl.BoolVar(&f.withoutUnreachable, "without-unreachable", false, "bring topics back without what lies in other buckets that do not answer")
	fl.BoolVarP(&f.yes, "yes", "y", false, "do not ask")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			return flags.Subcommand(cmd, args)
		}
		if f.from == "" {
			return exit.Usage("--from is missing: name the bucket, such as dir:/backup or s3://my-logs/malachi?region=eu-central-1")
		}
		if f.as != "" && f.topic == "" {
			return exit.Usage("--as renames one topic: name it with --topic")
		}
		f.from = bucketurl.Absolute(f.from)
		return runRestore(cmd, f, out.Value, std)
	}
	cmd.AddCommand(newRestoreAdopt(std))
	return cmd
}

func runRestore(cmd *cobra.Command, f restoreFlags, format string, std terminal.Streams) error {
	plan, err := session.CallFor(cmd, session.LongCall, "plan restore", api.PlanRestore, &v1.PlanRestoreRequest{From: f.from, Cluster: f.cluster, WithoutPolicies: f.topic != "", Topic: f.topic,
		WithoutUnreachable: f.withoutUnreachable})
	if err != nil {
		return err
	}
	switch {
	case f.topic != "" && len(plan.GetTopics()) == 0:
		return fmt.Errorf("topic %s is not in the bucket: %w", f.topic, storage.ErrTopicNotFound)
	case len(plan.GetTopics())+len(plan.GetPolicies()) == 0:
		return fmt.Errorf("nothing of cluster %s is in the bucket but perhaps records without a manifest: %w", plan.GetCluster(), storage.ErrTopicNotFound)
	}
	if err := terminal.Show(std.Out, format, plan, func(row func(...any)) { restoreTable(plan, row) }); err != nil || f.plan {
		return err
	}
	if err := flags.Confirm(cmd.Context(), std, f.yes, fmt.Sprintf("Restore this from cluster %s?", plan.GetCluster())); err != nil {
		return err
	}
	var faults []error
	if f.topic == "" {
		resp, err := session.Call(cmd, "restore policies", api.RestorePolicies, &v1.RestorePoliciesRequest{From: f.from, Cluster: plan.GetCluster()})
		if err != nil {
			return err
		}
		if len(resp.GetKept()) > 0 {
			terminal.Say(std.Err, "policies that are here already stay as they are: %s", strings.Join(resp.GetKept(), ", "))
		}
		for _, p := range resp.GetFailed() {
			faults = append(faults, fmt.Errorf("policy %s is not here: %s", p.GetName(), p.GetWhy()))
		}
	}
	if faults = append(faults, restoreTopics(cmd, f, plan, std)...); len(faults) > 0 {
		for _, f := range faults {
			terminal.Say(std.Err, "%s", exit.Message(f))
		}
		return fmt.Errorf("%w: %s above", exit.ErrPartly, terminal.Count(len(faults), "fault"))
	}
	return nil
}

func restoreTable(plan *v1.PlanRestoreResponse, row func(...any)) {
	row("TOPIC", "RECORDS", "BYTES", "SEGMENTS", "HOLES", "KEPT", "NOTE")
	for _, t := range plan.GetTopics() {
		row(cmp.Or(t.GetName(), t.GetUid()), t.GetRecords(), t.GetBytes(), t.GetSegments(), len(t.GetHoles()), t.GetKept(), cmp.Or(t.GetNotRestorable(), t.GetNote()))
		if n := t.GetGroups(); n > 0 {
			row("", "", "", "", "", "", "with "+terminal.Count(n, "consumer group"))
		}
		for _, h := range t.GetHoles() {
			row("", "", "", "", "", "", fmt.Sprintf("lost: %d to %d of range %s: %s", h.GetFrom(), h.GetTo(), h.GetRange(), h.GetWhy()))
		}
	}
}

// restoreTopics brings back one after the other, and returns what did not come, or not whole.
func restoreTopics(cmd *cobra.Command, f restoreFlags, plan *v1.PlanRestoreResponse, std terminal.Streams) (faults []error) {
	done := 0
	for _, t := range plan.GetTopics() {
		if t.GetNotRestorable() != "" {
			if !t.GetDeleted() {
				faults = append(faults, fmt.Errorf("topic %s does not come back: %s", cmp.Or(t.GetName(), t.GetUid()), t.GetNotRestorable()))
			}
			continue
		}
		resp, err := session.CallFor(cmd, session.LongCall, "restore topic "+t.GetName(), api.RestoreTopic, &v1.RestoreTopicRequest{
			From: f.from, Cluster: plan.GetCluster(), Uid: t.GetUid(), As: f.as, WithoutUnreachable: f.withoutUnreachable,
		})
		if err != nil {
			faults = append(faults, fmt.Errorf("topic %s is not restored: %s", t.GetName(), explainRestoreError(err, f.as)))
			continue
		}
		done++
		came := resp.GetTopic()
		if n := len(came.GetHoles()); n > 0 {
			faults = append(faults, fmt.Errorf("topic %s has %s: see the plan", t.GetName(), terminal.Count(n, "hole")))
		}
		if note := cmp.Or(came.GetNote(), t.GetNote()); note != "" {
			faults = append(faults, fmt.Errorf("topic %s: %s", t.GetName(), note))
		}
		groups := ""
		if n := came.GetGroups(); n > 0 {
			groups = terminal.Count(n, "consumer group") + ", "
		}
		terminal.Say(std.Err, "restored %s: up to %s, %s, %skept %s", t.GetName(), terminal.Count(came.GetRecords(), "record"), terminal.Count(came.GetBytes(), "byte"), groups, came.GetKept())
	}
	if f.topic != "" && done == 0 && len(faults) == 0 {
		faults = append(faults, fmt.Errorf("topic %s does not come back: the bucket knows that it was deleted; a copy of the bucket from before may bring it back", f.topic))
	}
	terminal.Say(std.Err, "%s restored", terminal.Count(done, "topic"))
	if done > 0 && f.as == "" {
		terminal.Say(std.Err, "They are read from %s until `malachi restore adopt` has copied them.", f.from)
	}
	return faults
}

// explainRestoreError is the reason why one topic did not come back, under another name if as is not empty.
func explainRestoreError(err error, as string) string {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Reason == v1.Reason_TOPIC_EXISTS {
		if as != "" {
			return "there is a topic " + as + " already; choose another name with --as"
		}
		return "it is here already; bring it back beside that with --topic and --as"
	}
	return exit.Message(err)
}

func newRestoreAdopt(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "adopt [TOPIC]", Short: "Copy restored topics into this cluster's own bucket", Args: cobra.MaximumNArgs(1), ValidArgsFunction: session.CompleteTopic,
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		s, err := session.Open(cmd, client.Config{})
		if err != nil {
			return err
		}
		defer s.Quit()
		if len(args) == 0 { // whatever their policies say, and whether they are there
			all, err := listTopics(cmd.Context(), s)
			if err != nil {
				return err
			}
			for _, t := range all {
				args = append(args, t.GetName())
			}
		}
		var faults []error
		var copied uint64
		for _, name := range args {
			resp, err := session.AskFor(cmd.Context(), s, session.LongCall, "adopt topic "+name, api.AdoptTopic, &v1.AdoptTopicRequest{Topic: name})
			if err == nil && resp.GetSegments() > 0 {
				terminal.Say(std.Err, "%s: copied %s, %s", name, terminal.Count(resp.GetSegments(), "segment"), terminal.Count(resp.GetBytes(), "byte"))
			}
			copied += resp.GetSegments()
			faults = append(faults, err)
		}
		err = errors.Join(faults...)
		if err == nil && copied == 0 {
			terminal.Say(std.Err, "nothing to copy: no segment lies in another cluster's bucket")
		}
		return err
	}
	return cmd
}
