package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/pause"
)

// reportDeletion says whether a deletion can be undone.
func reportDeletion(std terminal.Streams, name string, resp *v1.DeleteTopicResponse) {
	terminal.Say(std.Err, "deleted topic %s", name)
	switch why := resp.GetNotFlushed(); {
	case why != "" && resp.GetDrainDeadline() != nil:
		terminal.Say(std.Err, "it was not flushed, because %s: the brokers keep uploading it until %s, unless "+
			"they need the disk space", why, terminal.Cell(resp.GetDrainDeadline()))
	case why != "":
		terminal.Say(std.Err, "it was not flushed, because %s: records that were not uploaded are lost", why)
	}
	if deadline := resp.GetUndeleteDeadline(); deadline != nil {
		terminal.Say(std.Err, "the deletion can be undone until %s: stop its Kafka consumers, and as an admin run "+
			"`malachi topic undelete %s`", terminal.Cell(deadline), name)
	}
}

func readDeletedTopics(ctx context.Context, s *session.Session, prefix string) (*v1.ListDeletedTopicsResponse, error) {
	all := &v1.ListDeletedTopicsResponse{}
	req := &v1.ListDeletedTopicsRequest{Prefix: prefix, Page: &v1.PageRequest{PageSize: listPage}}
	for page, err := range session.Pages(ctx, s, "list deleted topics", s.Admin().ListDeletedTopics, req) {
		if err != nil {
			return nil, err
		}
		all.Topics = append(all.Topics, page.GetTopics()...)
	}
	return all, nil
}

func listDeletedTopics(ctx context.Context, s *session.Session, std terminal.Streams, prefix, format string) error {
	all, err := readDeletedTopics(ctx, s, prefix)
	if err != nil {
		return err
	}
	return terminal.Show(std.Out, format, all, func(row func(...any)) {
		row("NAME", "UID", "DELETED", "UNDELETE UNTIL", "UNDELETED AS", "DRAINING UNTIL", "DRAIN")
		for _, t := range all.GetTopics() {
			row(t.GetName(), t.GetUid(), t.GetDeleteTime(), t.GetUndeleteDeadline(), t.GetUndeletedAs(),
				t.GetDrainDeadline(), describeDrain(t))
		}
	})
}

// describeDrain returns "" after a complete drain, and for a deletion without a drain.
func describeDrain(t *v1.DeletedTopic) string {
	switch {
	case t.GetDrainAbandoned():
		return "abandoned"
	case t.GetDrainDeadline() != nil:
		return "running"
	}
	return ""
}

func newTopicUndelete(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "undelete TOPIC",
		Short: "Restore a recently deleted topic",
		Long: `Restore a deleted topic and its consumer groups from the cluster's buckets.
"malachi topic list --deleted" shows until when that is possible.

If the topic's final upload is still running, the command waits. After a
complete upload, the topic keeps its Kafka offsets, unless its name was used
meanwhile. Otherwise they move up, so stop its Kafka consumers first: a running
one can read the topic again.

If transactions have used the topic, the command waits until the deletion is 30
seconds old. It needs --accept torn if the topic may lack its part of a commit.

The topic gets a new UID, but its old cursors stay valid. It is usable while the
command copies its objects. Repeat the command if it is interrupted.

The exit code is 7 if records or groups may be missing, or if the copy is
incomplete.`,
		Example: "  malachi topic undelete orders\n  malachi topic undelete orders --as orders-old",
		Args:    flags.OneArg("topic"),
	}
	as := cmd.Flags().String("as", "", "give the topic this `NAME`")
	uid := cmd.Flags().String("uid", "", "undelete the topic with this `UID`, instead of the last of its name")
	endDrain := cmd.Flags().Bool("end-drain", false, "discard what is not uploaded yet instead of waiting; needs --uid")
	var accept []string
	flags.Accept(cmd, &accept, consent.Torn)
	out := flags.Output(cmd, "output format", "none", "json", "yaml")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		for _, name := range []string{"as", "uid"} { // as from an unset shell variable
			if flag := cmd.Flag(name); flag.Changed && flag.Value.String() == "" {
				return exit.Usage("--%s is empty: give it a value, or omit it", name)
			}
		}
		req := &v1.UndeleteTopicRequest{Name: args[0], Uid: *uid, As: *as, EndDrain: *endDrain, Accept: accept}
		return session.With(cmd, func(s *session.Session) error {
			return undeleteTopic(cmd.Context(), s, std, req, out.Value)
		})
	}
	return cmd
}

// undeleteTopic restores a topic, and then copies the deleted topic's objects for it.
func undeleteTopic(
	ctx context.Context, s *session.Session, std terminal.Streams, req *v1.UndeleteTopicRequest, format string,
) error {
	var resp *v1.UndeleteTopicResponse
	err := flags.WithConsent(ctx, std, false, &req.Accept, func() (err error) {
		resp, err = undeleteAfterDrain(ctx, s, std, req)
		return err
	})
	if e, ok := errors.AsType[*client.Error](err); ok && e.Reason == v1.Reason_TOPIC_NOT_FOUND {
		return exit.Failed(ctx, "", "undelete topic", exit.Advise(e, "see malachi topic list --deleted"))
	}
	if err != nil {
		return err
	}
	problems := reportUndelete(std, resp)
	if resp.GetTopic().GetTransactions() != nil {
		if err := s.CheckConsent(ctx); err != nil { // as in a rolling upgrade
			problems++
			terminal.Say(std.Err, "warning: the topic may lack its part of a transaction: %s", exit.Message(err))
		}
	}
	if req.GetUid() != "" {
		terminal.Say(std.Err, "warning: erasures in later topics of this name do not apply to it: repeat them")
	}
	if format != "none" {
		if err := terminal.Show(std.Out, format, resp, nil); err != nil {
			return err
		}
	}
	name := resp.GetTopic().GetName()
	stop := showElapsed(std, func() string { return "copying its objects" })
	_, err = session.CallWithTimeout(ctx, s, session.LongCall, "adopt topic "+name, s.Admin().AdoptTopic,
		&v1.AdoptTopicRequest{Topic: name})
	stop()
	if err != nil {
		problems++
		terminal.Say(std.Err, "%s is usable, but still reads the deleted topic's objects; repeat the command: %s",
			name, exit.Message(err))
	}
	if problems > 0 {
		return fmt.Errorf("%w: %s above", exit.ErrPartly, terminal.Count(problems, "problem"))
	}
	return nil
}

// undeleteAfterDrain repeats an undelete for as long as its topic is draining.
func undeleteAfterDrain(
	ctx context.Context, s *session.Session, std terminal.Streams, req *v1.UndeleteTopicRequest,
) (*v1.UndeleteTopicResponse, error) {
	for isFirst := true; ; isFirst = false {
		// This precedes the call, because the drain can end just after the call has failed.
		wasDraining := isDraining(ctx, s, req)
		resp, err := session.CallWithTimeout(ctx, s, session.LongCall, "undelete topic", s.Admin().UndeleteTopic, req)
		if e, ok := errors.AsType[*client.Error](err); !ok || e.Code != connect.CodeUnavailable || !wasDraining {
			return resp, err
		}
		if isFirst {
			terminal.Say(std.Err, "waiting: %s", exit.Message(err))
		}
		_ = pause.For(ctx, time.Second) // the next call reports a cancellation
	}
}

// isDraining reports whether the topic of an undelete is known to be draining.
func isDraining(ctx context.Context, s *session.Session, req *v1.UndeleteTopicRequest) bool {
	all, _ := readDeletedTopics(ctx, s, req.GetName()) // the undelete reports any failure
	for _, t := range slices.Backward(all.GetTopics()) {
		if t.GetName() == req.GetName() && (req.GetUid() == "" || req.GetUid() == t.GetUid()) {
			return t.GetDrainDeadline() != nil
		}
	}
	return false
}

// reportUndelete describes an undeleted topic, and counts what it may lack.
func reportUndelete(std terminal.Streams, resp *v1.UndeleteTopicResponse) (problems int) {
	t := resp.GetTopic()
	if t.GetNote() != "" {
		problems++
		terminal.Say(std.Err, "warning: %s", t.GetNote())
	}
	if t.GetAlreadyRestored() {
		terminal.Say(std.Err, "already undeleted as %s", t.GetName())
		return problems
	}
	terminal.Say(std.Err, "undeleted %s: up to %s, %s, kept %s", t.GetName(),
		terminal.Count(t.GetRecords(), "record"), terminal.Count(t.GetGroups(), "consumer group"), t.GetKept())
	if t.GetEndsWithGap() {
		terminal.Say(std.Err, "native consumers get a gap after each range's last upload; the oldest was at %s",
			terminal.Cell(resp.GetOldestUploadTime()))
	}
	if shift := resp.GetKafkaOffsetShift(); shift != 0 {
		terminal.Say(std.Err, "the Kafka offsets of its records and groups have moved up by %d: "+
			"add that to offsets that are stored elsewhere", shift)
	}
	if t.GetNotice() != "" {
		terminal.Say(std.Err, "warning: %s", t.GetNotice())
	}
	for _, h := range t.GetHoles() {
		terminal.Say(std.Err, "hole: range %s lacks the offsets from %d up to %d: %s",
			h.GetRange(), h.GetFrom(), h.GetTo(), h.GetWhy())
	}
	return problems + len(t.GetHoles())
}
