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
	"google.golang.org/protobuf/proto"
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
The broker scans the topic, and erases each encoding of the key. --key-base64
erases exactly the given bytes, without a scan.

In a mirror, the records that were copied so far are erased without a tombstone.

The command waits until all encodings are found, and exits with 7 if it cannot
erase them all. The erasure continues if the command is interrupted. "malachi
topic describe" shows when it is complete, when the tombstone expires, and which
copies it cannot reach.`,
		Example:           "  malachi topic erase profiles --key user-42 --wait",
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	fl := cmd.Flags()
	text := fl.String("key", "", "the key to erase")
	encoded := fl.String("key-base64", "", "the key in base64, for a binary or empty key")
	keyType := fl.String("key-type", "", "full `NAME` of the key's record or message, if several types have this key")
	acceptUndecoded := fl.Bool("accept-undecoded", false,
		"erase even if some keys, which may be this key, lack their schema or are spelled differently")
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
		case *text == "" && *keyType != "":
			return exit.Usage("--key-type needs --key")
		case *text != "":
			key = []byte(*text)
		}
		if err := flags.MustConfirm(std, *yes || *dryRun); err != nil {
			return err
		}
		req := &v1.EraseKeyRequest{Topic: args[0], Key: codec.Data(key)}
		if *text != "" {
			req = &v1.EraseKeyRequest{
				Topic: args[0], DecodedKey: codec.Data(key), KeyType: *keyType, AcceptUndecoded: *acceptUndecoded,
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
	// isPlanned means that a dry run has printed the warnings.
	isPlanned bool
}

// call prints the warnings of a request, unless a dry run has.
func (e *eraser) call(ctx context.Context, req *v1.EraseKeyRequest) (*v1.EraseKeyResponse, error) {
	if err := e.session.Check(ctx, e.topic, session.CallTimeout); err != nil { // a scan has no short timeout
		return nil, err
	}
	timeout, stop := sealTimeout, func() {}
	if req.GetDecodedKey() != nil {
		timeout = codec.ScanTimeout
		stop = showElapsed(e.std, func() string { return "searching for encodings (--key-base64 needs no scan)" })
	}
	res, err := session.CallWithTimeout(ctx, e.session, timeout, "erase key", e.session.Compaction().EraseKey, req)
	stop()
	hints := codec.Hints{
		v1.KeyProblem_UNDECODED:       "--accept-undecoded leaves those records",
		v1.KeyProblem_SEVERAL_TYPES:   "--key-type chooses a type",
		v1.KeyProblem_SHARED_BYTES:    "--key-base64 erases stored bytes",
		v1.KeyProblem_OTHER_ENCODINGS: "--key erases them all",
	}
	if !e.isPlanned {
		hints.Warn(e.std.Err, res.GetWarnings())
		if n := len(res.GetForms()); n > 1 {
			terminal.Say(e.std.Err, "the key can be stored in %d encodings, and each needs an erasure", n)
		}
	}
	return res, hints.Explain("nothing was erased", err)
}

// plan makes a dry run of a request.
func (e *eraser) plan(ctx context.Context, req *v1.EraseKeyRequest) (*v1.EraseKeyResponse, error) {
	req = proto.CloneOf(req)
	req.DryRun = true
	plan, err := e.call(ctx, req)
	e.isPlanned = true
	return plan, err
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
	if plan.GetHasSearch() {
		terminal.Say(e.std.Out, "would search the topic for other encodings, and erase them too")
	}
	return nil
}

// start asks after a dry run, whose UID protects a topic that takes over the name. Without a
// question, only stored bytes need one, for the header of their marker.
func (e *eraser) start(ctx context.Context, req *v1.EraseKeyRequest, yes bool) (*v1.EraseKeyResponse, error) {
	if !yes || req.GetKey() != nil {
		plan, err := e.plan(ctx, req)
		if err != nil {
			return nil, err
		}
		question := fmt.Sprintf("Erase all records of the key %.200q in topic %s? This cannot be undone.",
			e.key, e.topic)
		if err := flags.Confirm(ctx, e.std, yes, question); err != nil {
			return nil, err
		}
		req.Uid = plan.GetUid()
		if req.GetKey() != nil {
			req.KeySchemaHeader = plan.GetForms()[0].GetKeySchemaHeader()
		}
	}
	started, err := e.call(ctx, req)
	if err == nil {
		terminal.Say(e.std.Err, "started erasure %d of topic %s", started.GetErasureId(), e.topic)
	}
	return started, err
}

// await reports the state of an erasure, and returns the topic's status with it. It always waits
// for the end of a search, which decides whether the erasure fails.
func (e *eraser) await(
	ctx context.Context, started *v1.EraseKeyResponse, wait bool,
) (*v1.GetCompactionResponse, error) {
	if started.GetHasSearch() {
		terminal.Say(e.std.Err, "searching the rest of the topic for other encodings of the key")
	}
	st, err := awaitCompaction(ctx, e.session, e.std,
		&v1.GetCompactionRequest{Topic: e.topic, Uid: started.GetUid(), ErasureId: started.GetErasureId()},
		func(st *v1.GetCompactionResponse) bool { return hasEnded(st) || (!wait && !isSearching(st)) })
	if err != nil {
		return nil, err
	}
	erasure := st.GetErasures()[0]
	if !hasEnded(st) {
		terminal.Say(e.std.Err, "the records are not erased yet: see `malachi topic describe %s`", e.topic)
	} else if checkReached(st) == nil {
		terminal.Say(e.std.Err, "erasure %d of topic %s is complete", erasure.GetId(), e.topic)
		if erasure.RemovedRecords != nil {
			terminal.Say(e.std.Err, "it has removed %s", terminal.Count(erasure.GetRemovedRecords(), "record"))
		}
	}
	terminal.Say(e.std.Err, "%s", terminal.Lines(describeOutOfReach(st.GetOutOfReach())))
	switch erasure.GetMarker() {
	case v1.Erasure_KEPT:
		terminal.Say(e.std.Err, "The key itself stays in a tombstone, until retention or the policy's "+
			"--tombstone-retention removes that.")
	case v1.Erasure_EXPIRING:
		terminal.Say(e.std.Err, "The key itself stays in a tombstone, until that expires: "+
			"`malachi topic describe %s` shows when.", e.topic)
	}
	return st, nil
}

func hasUnreachedBuckets(e *v1.Erasure) bool { return e.GetUnreachedBuckets() > 0 }

// checkReached returns exit.ErrPartly if an erasure has ended without reaching every encoding and
// every bucket.
func checkReached(st *v1.GetCompactionResponse) error {
	if slices.ContainsFunc(st.GetErasures(), hasFailed) {
		return fmt.Errorf("%w: the search could not finish the erasure safely: repeat the command. If that names "+
			"another key with the same bytes, write its current value again, if it has one", exit.ErrPartly)
	}
	if slices.ContainsFunc(st.GetErasures(), hasUnreachedBuckets) {
		return fmt.Errorf("%w: a bucket that the topic may once have used could not be searched: see "+
			"`malachi tiering status`, and erase the key again when that bucket is available", exit.ErrPartly)
	}
	return nil
}

func hasFailed(e *v1.Erasure) bool { return e.GetState() == v1.Erasure_FAILED }

func isSearching(st *v1.GetCompactionResponse) bool {
	return slices.ContainsFunc(st.GetErasures(), func(e *v1.Erasure) bool {
		return e.GetState() == v1.Erasure_SEARCHING
	})
}

func hasEnded(st *v1.GetCompactionResponse) bool {
	return slices.ContainsFunc(st.GetErasures(), func(e *v1.Erasure) bool {
		return e.GetState() == v1.Erasure_COMPLETE || hasFailed(e)
	})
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
