package admin

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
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
tombstone, which holds the key. This cannot be undone, and needs confirmation or
--yes. The topic needs a bucket, but not compaction.

A key that is stored with a schema needs --key-base64. With --key, the command
then erases nothing, and prints the arguments to use. Each version of the schema
gives the key other bytes, and a warning names those that also have records.

The erasure continues if the command is interrupted. "malachi topic describe"
shows when it is complete, and which copies it cannot reach.`,
		Example:           "  malachi topic erase profiles --key user-42 --wait",
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	fl := cmd.Flags()
	text := fl.String("key", "", "the key to erase")
	encoded := fl.String("key-base64", "", "the key in base64, for a binary or empty key")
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
		case *text != "":
			key = []byte(*text)
		}
		if err := flags.MustConfirm(std, *yes); err != nil {
			return err
		}
		s, err := session.Open(cmd, client.Config{})
		if err != nil {
			return err
		}
		defer s.Quit()
		if *text == "" {
			warnOfOtherForms(cmd.Context(), s, std, args[0], key)
		} else if err := checkNotEncoded(cmd.Context(), s, std, args[0], key); err != nil {
			return err
		}
		started, err := startErasure(cmd.Context(), s, std, *yes, args[0], key)
		if err != nil {
			return err
		}
		name := fmt.Sprintf("erasure %d of topic %s", started.GetErasureId(), args[0])
		terminal.Say(std.Err, "started %s", name)
		st, err := awaitCompaction(cmd.Context(), s, std,
			&v1.GetCompactionRequest{Topic: args[0], Uid: started.GetUid(), ErasureId: started.GetErasureId()},
			func(st *v1.GetCompactionResponse) bool { return !*wait || isErased(st) })
		switch {
		case err != nil:
			return err
		case isErased(st):
			terminal.Say(std.Err, "%s is complete", name)
		default:
			terminal.Say(std.Err, "the records are not erased yet: see `malachi topic describe %s`", args[0])
		}
		terminal.Say(std.Err, "%s", terminal.Lines(describeOutOfReach(st.GetOutOfReach())))
		if out.Value == "none" {
			return nil
		}
		return terminal.Show(std.Out, out.Value, st, nil)
	}
	return cmd
}

// checkNotEncoded refuses a key that the topic may store with a schema. An erasure matches bytes,
// so that of the text would complete and leave the records.
func checkNotEncoded(ctx context.Context, s *session.Session, std terminal.Streams, topic string, text []byte) error {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	forms, err := codec.EncodeKeys(ctx, s, topic, text)
	if e, ok := errors.AsType[*client.Error](err); err != nil && (!ok || e.Code != connect.CodeUnimplemented) {
		terminal.Say(std.Err, "warning: if the topic's keys have a schema, they need --key-base64: %s",
			exit.Message(err))
	}
	if forms.IsPartial {
		codec.WarnOfUnknownKeyForms(std.Err, topic)
	}
	if len(forms.Prefixed) == 0 {
		return nil
	}
	var options []string
	isEncoded := false
	for _, key := range slices.Concat(forms.Prefixed, forms.Bare) {
		if _, found, err := s.Get(ctx, topic, key); found || err != nil { // the caller may lack the grant to read
			options = append(options, formatKeyFlag(key))
			isEncoded = isEncoded || !bytes.Equal(key, text)
		}
	}
	if !isEncoded {
		return nil
	}
	return exit.Usage("nothing was erased, because the subject %s-key gives this key other bytes: "+
		"instead of --key, pass %s", topic, strings.Join(options, ", and then "))
}

func formatKeyFlag(key []byte) string {
	return "--key-base64=" + base64.StdEncoding.EncodeToString(key)
}

// warnOfOtherForms names the other bytes under which the topic has records of a stored key.
func warnOfOtherForms(ctx context.Context, s *session.Session, std terminal.Streams, topic string, key []byte) {
	if !codec.HasKeySubject(ctx, s, topic) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	stored, _, unread := findValue(ctx, s, topic, key)                    // a header can name its schema
	if stored.Key = key; unread != nil && !codec.HasEncodedKey(&stored) { // it can be text or a payload
		codec.WarnOfUnknownKeyForms(std.Err, topic)
		return
	}
	forms, err := codec.ReencodeKey(ctx, s, topic, stored)
	var options []string
	verb := "has"
	for _, other := range slices.Concat(forms.Prefixed, forms.Bare) {
		if bytes.Equal(other, key) {
			continue
		}
		_, found, err := findValue(ctx, s, topic, other)
		if err != nil { // the caller may lack the grant to read
			verb = "may have"
		}
		if found || err != nil {
			options = append(options, formatKeyFlag(other))
		}
	}
	if len(options) > 0 {
		terminal.Say(std.Err, "warning: this key also %s records in other encodings, which this erasure leaves: "+
			"erase those with %s", verb, strings.Join(options, ", and then "))
	}
	if err != nil || forms.IsPartial {
		codec.WarnOfUnknownKeyForms(std.Err, topic)
	}
}

// findValue returns a key's first record that is not a tombstone, because an erasure leaves one.
func findValue(
	ctx context.Context,
	s *session.Session,
	topic string,
	key []byte,
) (_ client.Record, found bool, _ error) {
	for r, err := range s.History(ctx, topic, key, client.HistoryConfig{OnGap: func(client.Gap) {}}) {
		if err != nil || !r.Tombstone {
			return r, err == nil, err
		}
	}
	return client.Record{}, false, nil
}

// startErasure asks only after a dry run, whose UID protects a topic that takes over the name.
func startErasure(
	ctx context.Context, s *session.Session, std terminal.Streams, yes bool, topic string, key []byte,
) (*v1.EraseKeyResponse, error) {
	lookup, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if _, found, err := s.Get(lookup, topic, key); err == nil && !found { // expired records can still need it
		terminal.Say(std.Err, "warning: topic %s has no record with this key: check its spelling", topic)
	}
	req := &v1.EraseKeyRequest{Topic: topic, Key: &v1.Payload{Form: &v1.Payload_Data{Data: key}}, DryRun: !yes}
	resp, err := session.Invoke(ctx, s, sealTimeout, "erase key", s.Compaction().EraseKey, req)
	if err != nil || yes {
		return resp, err
	}
	question := fmt.Sprintf("Erase all records of the key %.200q in topic %s? This cannot be undone.", key, topic)
	if err := flags.Confirm(ctx, std, false, question); err != nil {
		return nil, err
	}
	req.Uid, req.DryRun = resp.GetUid(), false
	return session.Invoke(ctx, s, sealTimeout, "erase key", s.Compaction().EraseKey, req)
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
