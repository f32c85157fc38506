package admin

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// lookupTimeout limits the search for a key before it is erased.
const lookupTimeout = 5 * time.Second

// newTopicErase returns the command `topic erase`.
func newTopicErase(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "erase TOPIC", SuggestFor: []string{"forget", "delete-key"},
		Short: "Erase all records of a key",
		Long: `Remove all records of a key from the brokers and the bucket, and leave a
tombstone, which holds the key until the policy's tombstone_retention removes
it. This cannot be undone, and needs confirmation or --yes. The topic needs a
bucket, but not compaction.

--key takes the key as consume --decode shows it, and a string needs no quotes.
If the topic's keys have schemas, or with --scan, the command scans the topic,
and starts an erasure for each encoding of the key.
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
	wait := fl.Bool("wait", false, "wait until the erasure is complete")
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
		if err := flags.MustConfirm(std, *yes); err != nil {
			return err
		}
		return session.With(cmd, func(s *session.Session) error {
			if err := s.Check(cmd.Context(), args[0], session.CallTimeout); err != nil { // a scan retries for minutes
				return err
			}
			e := &eraser{
				session: s, std: std, topic: args[0], key: key, keyType: *keyType, acceptUndecoded: *acceptUndecoded,
				scan: *scan || *keyType != "",
			}
			forms, err := e.findForms(cmd.Context(), *text == "")
			if err != nil {
				return err
			}
			started, err := e.start(cmd.Context(), forms, *yes)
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
	session         *session.Session
	std             terminal.Streams
	topic           string
	key             []byte
	keyType         string
	acceptUndecoded bool
	scan            bool
}

// findForms returns at least one form to erase. isStored means that the key is given as its bytes.
func (e *eraser) findForms(ctx context.Context, isStored bool) ([]codec.Form, error) {
	if e.scan {
		return e.resolveKey(ctx)
	}
	switch probe := codec.ProbeKeys(ctx, e.session, e.topic); {
	case probe.IsEncoded && !isStored:
		return e.resolveKey(ctx)
	case probe.IsEncoded:
		terminal.Say(e.std.Err, "warning: --key-base64 leaves any other encodings of the key: --key erases them all")
	case probe.IsPartial && !isStored:
		terminal.Say(e.std.Err, "%s: --scan finds all", codec.PartialWarning)
	}
	lookup, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	switch last, found, err := e.session.Get(lookup, e.topic, e.key); {
	case err != nil: // the caller may lack the grant to read
		if !isStored {
			terminal.Say(e.std.Err, "warning: topic %s cannot be read, so the key is taken to have no schema", e.topic)
		}
	case !isStored && codec.HasEncodedKey(&last):
		return e.resolveKey(ctx)
	case codec.HasEncodedKey(&last):
		return []codec.Form{{Key: e.key, Headers: codec.CopyKeyHeaders(&last)}}, nil
	case !found:
		e.warnOfAbsence()
		if !isStored {
			terminal.Say(e.std.Err, "if some of the topic's keys have a schema, pass --scan")
		}
	}
	return []codec.Form{{Key: e.key}}, nil
}

// warnOfAbsence is no refusal, because expired records can still need the erasure.
func (e *eraser) warnOfAbsence() {
	terminal.Say(e.std.Err, "warning: topic %s has no record with this key: check its spelling", e.topic)
}

// resolveKey fails unless the forms hold all records of the key, and no others.
func (e *eraser) resolveKey(ctx context.Context) ([]codec.Form, error) {
	resolver := codec.NewResolver(ctx, e.session, e.topic, e.key)
	resolver.Type = e.keyType
	stop := showElapsed(e.std, func() string { return "scanning for encodings (--key-base64 needs no scan)" })
	forms, err := resolver.FindForms(ctx, false)
	stop()
	if err == nil && len(forms) == 0 {
		e.warnOfAbsence()
	}
	var notes []string
	if err == nil {
		forms, notes, err = resolver.AddHiddenForms(ctx, forms)
	}
	if err == nil && len(forms) == 0 {
		if e.keyType != "" {
			return nil, exit.Usage("nothing was erased: the key fits no type with the full name %s", e.keyType)
		}
		forms = []codec.Form{{Key: e.key}}
	}
	if err == nil {
		err = resolver.CheckExclusive(ctx, forms)
	}
	if errors.Is(err, codec.ErrSeveralTypes) {
		return nil, fmt.Errorf("nothing was erased (--key-type chooses a type): %w", err)
	} else if err != nil {
		return nil, fmt.Errorf("nothing was erased (--key-base64 erases stored bytes without a scan): %w", err)
	}
	if err := resolver.CheckComplete(); err != nil && !e.acceptUndecoded {
		return nil, fmt.Errorf("nothing was erased, because %w: make the schema available, or pass "+
			"--accept-undecoded to leave those records", err)
	} else if err != nil {
		terminal.Say(e.std.Err, "warning: %v", err)
	}
	for _, note := range notes {
		terminal.Say(e.std.Err, "%s", note)
	}
	return forms, nil
}

// start asks only after a dry run, whose UID protects a topic that takes over the name.
func (e *eraser) start(ctx context.Context, forms []codec.Form, yes bool) (started []*v1.EraseKeyResponse, _ error) {
	uid := ""
	warnOfHeader := sync.OnceFunc(func() {
		terminal.Say(e.std.Err, "warning: the broker is too old to put the key's schema ID in the tombstone's header, "+
			"so consumers that deserialize keys fail on it: erase the key after an upgrade")
	})
	erase := func(f *codec.Form, dryRun bool) (*v1.EraseKeyResponse, error) {
		var header []byte
		if len(f.Headers) > 0 {
			header = f.Headers[len(f.Headers)-1].Value
		}
		resp, err := session.CallWithTimeout(ctx, e.session, sealTimeout, "erase key", e.session.Compaction().EraseKey,
			&v1.EraseKeyRequest{
				Topic: e.topic, Uid: uid, Key: &v1.Payload{Form: &v1.Payload_Data{Data: f.Key}}, DryRun: dryRun,
				KeySchemaHeader: header,
			})
		if err == nil && len(header) > 0 && !resp.GetHasKeySchemaHeader() {
			warnOfHeader()
		}
		uid = resp.GetUid()
		return resp, err
	}
	if len(forms) > 1 {
		terminal.Say(e.std.Err, "the key can be stored in %d encodings, and each needs an erasure", len(forms))
	}
	if !yes {
		withHeader := slices.IndexFunc(forms, func(f codec.Form) bool { return len(f.Headers) > 0 })
		if _, err := erase(&forms[max(withHeader, 0)], true); err != nil {
			return nil, err
		}
		question := fmt.Sprintf("Erase all records of the key %.200q in topic %s? This cannot be undone.",
			e.key, e.topic)
		if err := flags.Confirm(ctx, e.std, false, question); err != nil {
			return nil, err
		}
	}
	for _, f := range forms {
		resp, err := erase(&f, false)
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
		}
		all = append(all, st.GetErasures()...)
	}
	if !isComplete {
		terminal.Say(e.std.Err, "the records are not erased yet: see `malachi topic describe %s`", e.topic)
	}
	terminal.Say(e.std.Err, "%s", terminal.Lines(describeOutOfReach(st.GetOutOfReach())))
	until := "until that expires: `malachi topic describe " + e.topic + "` shows when"
	for _, one := range all {
		isFromOlderBroker := one.GetMarker() == v1.Erasure_MARKER_UNSPECIFIED && one.GetRequestTime() != nil
		if isFromOlderBroker || one.GetMarker() == v1.Erasure_KEPT {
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
