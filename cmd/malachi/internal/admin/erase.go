package admin

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// newTopicErase returns the command `topic erase`.
func newTopicErase(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "erase TOPIC", SuggestFor: []string{"forget", "delete-key"},
		Short: "Erase all records of a key",
		Long: `Remove all records of a key from the brokers and the bucket, and leave a
tombstone. That holds the key for a week, unless --marker-retention or the
policy's tombstone_retention gives another time. The erasure cannot be undone,
and needs confirmation or --yes. The topic needs a bucket, but not compaction.

--key takes the key as consume --decode shows it, and a string needs no quotes.
If the topic's keys have schemas, or with --scan, the broker scans the topic,
and each encoding of the key gets an erasure.
--key-base64 erases exactly the given bytes, without a scan.

The erasure continues if the command is interrupted. "malachi topic describe"
shows when it is complete, when the tombstone expires, and which copies it
cannot reach.`,
		Example:           "  malachi topic erase profiles --key user-42 --wait",
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	fl := cmd.Flags()
	text := fl.String("key", "", "the key to erase")
	encoded := fl.String("key-base64", "", "the key in base64, for a binary or empty key")
	keyType := fl.String("key-type", "", "full `NAME` of the key's record or message, if several types have this key")
	acceptUndecoded := fl.Bool("accept-undecoded", false, "erase even if the schemas of some keys are not available")
	scan := fl.Bool("scan", false, "scan for encodings of the key even if the topic seems to have plain keys")
	var retention time.Duration
	fl.Var(flags.Duration(&retention, 0), "marker-retention",
		"how long the tombstone stays, instead of the policy's tombstone_retention")
	wait := fl.Bool("wait", false, "wait until the erasure is complete")
	dryRun := fl.Bool("dry-run", false, "check the request and list the key's encodings, but erase nothing")
	yes := fl.BoolP("yes", "y", false, "skip the confirmation")
	out := flags.Output(cmd, "output format", "none", "json", "yaml")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		key, err := base64.StdEncoding.DecodeString(*encoded)
		switch {
		case err != nil:
			return exit.Usage("--key-base64: %w", err)
		case (*text != "") == fl.Changed("key-base64"): // an unset shell variable must not look like success
			return exit.Usage("pass either a non-empty --key or --key-base64")
		case *text == "" && (*keyType != "" || *scan):
			return exit.Usage("--key-type and --scan need --key")
		case *text != "":
			key = []byte(*text)
		}
		if err := flags.MustConfirm(std, *yes || *dryRun); err != nil {
			return err
		}
		req := &v1.EraseKeyRequest{Topic: args[0], Key: codec.Data(key), DryRun: true}
		if *text != "" {
			req = &v1.EraseKeyRequest{
				Topic: args[0], DecodedKey: codec.Data(key), DryRun: true,
				KeyType: *keyType, Scan: *scan, AcceptUndecoded: *acceptUndecoded,
			}
		}
		if fl.Changed("marker-retention") {
			req.MarkerRetention = durationpb.New(retention)
		}
		return session.With(cmd, func(s *session.Session) error {
			e := &eraser{session: s, std: std, topic: args[0], key: key}
			if *dryRun {
				return e.preview(cmd.Context(), req, out.Value)
			}
			started, err := e.start(cmd.Context(), req, *yes)
			if err != nil {
				return err
			}
			st, err := e.await(cmd.Context(), started, *wait)
			if err == nil && out.Value != "none" {
				err = terminal.Show(std.Out, out.Value, st, nil)
			}
			return cmp.Or(err, checkReached(st))
		})
	}
	return cmd
}

// eraser erases one key.
type eraser struct {
	session *session.Session
	std     terminal.Streams
	topic   string
	key     []byte
}

// plan makes a dry run, and prints its warnings.
func (e *eraser) plan(ctx context.Context, req *v1.EraseKeyRequest) (*v1.EraseKeyResponse, error) {
	if err := e.session.Check(ctx, e.topic, session.CallTimeout); err != nil { // a scan has no short timeout
		return nil, err
	}
	stop := showElapsed(e.std, func() string { return "searching for encodings (--key-base64 needs no scan)" })
	plan, err := session.CallWithTimeout(ctx, e.session, codec.ScanTimeout, "erase key",
		e.session.Compaction().EraseKey, req)
	stop()
	hints := codec.Hints{
		v1.KeyProblem_PARTIAL:         "--scan finds all",
		v1.KeyProblem_NOT_SCANNED:     "--scan finds all",
		v1.KeyProblem_UNDECODED:       "--accept-undecoded leaves those records",
		v1.KeyProblem_SEVERAL_TYPES:   "--key-type chooses a type",
		v1.KeyProblem_SHARED_BYTES:    "--key-base64 erases stored bytes",
		v1.KeyProblem_OTHER_ENCODINGS: "--key erases them all",
		v1.KeyProblem_PLAIN_REMAINS:   "erase those with --key-base64=" + base64.StdEncoding.EncodeToString(e.key),
	}
	hints.Warn(e.std.Err, plan.GetWarnings())
	return plan, hints.Explain("nothing was erased", err)
}

// preview prints the result of a dry run.
func (e *eraser) preview(ctx context.Context, req *v1.EraseKeyRequest, format string) error {
	plan, err := e.plan(ctx, req)
	if err != nil {
		return err
	}
	if format != "none" {
		return terminal.Show(e.std.Out, format, plan, nil)
	}
	for _, f := range plan.GetForms() {
		terminal.Say(e.std.Out, "would erase the stored key %q", f.GetKey())
	}
	return nil
}

// start erases the forms of a dry run, so that the topic is scanned only once. The dry run's UID
// protects a topic that takes over the name.
func (e *eraser) start(
	ctx context.Context, dryRun *v1.EraseKeyRequest, yes bool,
) (started []*v1.EraseKeyResponse, _ error) {
	plan, err := e.plan(ctx, dryRun)
	if err != nil {
		return nil, err
	}
	if n := len(plan.GetForms()); n > 1 {
		terminal.Say(e.std.Err, "the key can be stored in %d encodings, and each needs an erasure", n)
	}
	question := fmt.Sprintf("Erase all records of the key %.200q in topic %s? This cannot be undone.", e.key, e.topic)
	if err := flags.Confirm(ctx, e.std, yes, question); err != nil {
		return nil, err
	}
	for _, f := range plan.GetForms() {
		resp, err := session.CallWithTimeout(ctx, e.session, sealTimeout, "erase key", e.session.Compaction().EraseKey,
			&v1.EraseKeyRequest{
				Topic: e.topic, Uid: plan.GetUid(), Key: codec.Data(f.GetKey()),
				KeySchemaHeader: f.GetKeySchemaHeader(), MarkerRetention: dryRun.GetMarkerRetention(),
			})
		if err != nil && len(started) > 0 {
			return nil, fmt.Errorf("repeat the command for the other encodings: %w: %w", exit.ErrPartly, err)
		} else if err != nil {
			return nil, err
		}
		terminal.Say(e.std.Err, "started erasure %d of topic %s", resp.GetErasureId(), e.topic)
		if resp.GetIsBackupPending() {
			terminal.Say(e.std.Err, "warning: the bucket does not record it yet, so repeat it after a restore")
		}
		started = append(started, resp)
	}
	return started, nil
}

// await reports the state of the erasures, and returns the topic's status with all of them.
func (e *eraser) await(
	ctx context.Context, started []*v1.EraseKeyResponse, wait bool,
) (st *v1.GetCompactionResponse, err error) {
	var all []*v1.Erasure
	isComplete := true
	for _, one := range started {
		st, err = awaitCompaction(ctx, e.session, e.std,
			&v1.GetCompactionRequest{Topic: e.topic, Uid: one.GetUid(), ErasureId: one.GetErasureId()},
			func(st *v1.GetCompactionResponse) bool { return !wait || isErased(st) })
		if err != nil {
			return nil, err
		}
		if !isErased(st) {
			isComplete = false
		} else if checkReached(st) == nil {
			terminal.Say(e.std.Err, "erasure %d of topic %s is complete", one.GetErasureId(), e.topic)
			if removed := st.GetErasures()[0].RemovedRecords; removed != nil {
				terminal.Say(e.std.Err, "it has removed %s", terminal.Count(*removed, "record"))
			}
		}
		all = append(all, st.GetErasures()...)
	}
	if !isComplete {
		terminal.Say(e.std.Err, "the records are not erased yet: see `malachi topic describe %s`", e.topic)
	}
	terminal.Say(e.std.Err, "%s", terminal.Lines(describeOutOfReach(st.GetOutOfReach())))
	until := "until that expires: `malachi topic describe " + e.topic + "` shows when"
	for _, one := range all {
		if one.GetMarker() == v1.Erasure_KEPT {
			until = "until retention or the policy's --tombstone-retention removes that"
		}
	}
	terminal.Say(e.std.Err, "The key itself stays in a tombstone, %s.", until)
	st.Erasures = all
	return st, nil
}

func hasUnreachedBuckets(e *v1.Erasure) bool { return e.GetUnreachedBuckets() > 0 }

// checkReached returns exit.ErrPartly if an erasure has ended without searching every bucket.
func checkReached(st *v1.GetCompactionResponse) error {
	if slices.ContainsFunc(st.GetErasures(), hasUnreachedBuckets) {
		return fmt.Errorf("%w: a bucket that the topic may once have used could not be searched: see "+
			"`malachi tiering status`, and erase the key again when that bucket is available", exit.ErrPartly)
	}
	return nil
}

func isErased(st *v1.GetCompactionResponse) bool {
	return len(st.GetErasures()) == 1 && st.GetErasures()[0].GetState() == v1.Erasure_COMPLETE
}

// isOtherErasure reports whether two responses for one ID describe different erasures. A topic that
// is restored to an earlier state gives out IDs again.
func isOtherErasure(a, b *v1.GetCompactionResponse) bool {
	if len(a.GetErasures()) == 0 || len(b.GetErasures()) == 0 {
		return false
	}
	was, now := a.GetErasures()[0].GetRequestTime(), b.GetErasures()[0].GetRequestTime()
	return now != nil && !now.AsTime().Equal(was.AsTime())
}

func describeOutOfReach(places []string) string {
	return "An erasure cannot reach copies in:\n  - " + strings.Join(places, "\n  - ")
}
