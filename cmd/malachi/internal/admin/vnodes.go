package admin

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

const (
	splitPollInterval = 200 * time.Millisecond
	// splitCallAttempts lets a split command outlast a leader election.
	splitCallAttempts = 3
)

// newVnode returns `malachi vnode`.
func newVnode(std terminal.Streams) *cobra.Command {
	return flags.Group("vnode", "List and split vnodes (metadata shards)",
		newVnodeList(std), newVnodeSplit(std), newVnodeAdd(std), newVnodeCancel(std))
}

func vnodeTable(vnodes ...*v1.Vnode) func(row func(...any)) {
	return func(row func(...any)) {
		row("VNODE", "STATE", "FIRST HASH", "TOKEN", "TOPICS", "LEADER", "SPLIT FROM", "WAITS FOR")
		for _, v := range vnodes {
			row(v.GetId(), strings.ToLower(v.GetState().String()), v.GetFirstHash(), v.GetToken(), v.GetTopics(),
				v.GetLeader(), formatVnodeID(v.Source), v.GetWaits())
		}
	}
}

// formatVnodeID returns "" for a missing ID.
func formatVnodeID(id *int32) string {
	if id == nil {
		return ""
	}
	return fmt.Sprint(*id)
}

func newVnodeList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List the vnodes and the progress of a split",
		Long: `List the vnodes (metadata shards). Each holds the topics whose names hash into
its arc, from FIRST HASH to TOKEN. The new vnode of a split is "preparing", then
"moving", then "active".`,
		Args: flags.NoArgs,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		resp, err := session.CallAdmin(cmd, "list vnodes", api.ListVnodes, &v1.ListVnodesRequest{})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, vnodeTable(resp.GetVnodes()...))
	}
	return cmd
}

func parseVnodeID(word string) (int32, error) {
	id, err := strconv.ParseUint(word, 10, 31)
	if err != nil {
		return 0, exit.Usage("vnode %.40q: want an ID from malachi vnode list", word)
	}
	return int32(id), nil
}

func newVnodeSplit(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "split ID", Short: "Move part of a vnode's topics to a new vnode",
		Long: `Move the first part of a vnode's arc, up to and including the token, to a new
vnode. Producers and consumers keep running. Metadata changes of the moved
topics pause briefly. A finished split cannot be undone.

The command waits for the split, which continues if the command is interrupted.`,
		Example: "  malachi vnode split 3\n  malachi vnode split 0 --token 0x03ffffffffffffff",
		Args:    flags.OneArg("vnode"),
	}
	token := cmd.Flags().String("token", "", "last `hash` of the new vnode; default: the middle of the arc")
	return withSplit(std, cmd, func(ctx context.Context, s *session.Session, args []string) (*v1.Vnode, error) {
		id, err := parseVnodeID(args[0])
		if err != nil {
			return nil, err
		}
		resp, err := callWithRetry(ctx, s, "split vnode", s.Admin().SplitVnode,
			&v1.SplitVnodeRequest{Vnode: &id, Token: *token, Nonce: rand.Text()})
		return resp.GetVnode(), err
	})
}

func newVnodeAdd(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "add", Short: "Split the vnode with the most topics in half",
		Long: `Add a vnode by splitting the one with the most topics at the middle of its arc.
See "malachi vnode split".`,
		Args: flags.NoArgs,
	}
	return withSplit(std, cmd, func(ctx context.Context, s *session.Session, _ []string) (*v1.Vnode, error) {
		resp, err := callWithRetry(ctx, s, "add vnode", s.Admin().AddVnode, &v1.AddVnodeRequest{Nonce: rand.Text()})
		return resp.GetVnode(), err
	})
}

// withSplit makes cmd start a split, wait for it and show the new vnode.
func withSplit(
	std terminal.Streams,
	cmd *cobra.Command,
	start func(context.Context, *session.Session, []string) (*v1.Vnode, error),
) *cobra.Command {
	noWait := cmd.Flags().Bool("no-wait", false, "return as soon as the split has started")
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		added, err := start(ctx, s, args)
		if err == nil && !*noWait {
			terminal.Say(std.Err, "splitting vnode %d into vnode %d", added.GetSource(), added.GetId())
			added, err = awaitSplit(ctx, s, std, added.GetId())
		}
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, &v1.SplitVnodeResponse{Vnode: added}, vnodeTable(added))
	})
	return cmd
}

func awaitSplit(ctx context.Context, s *session.Session, std terminal.Streams, id int32) (*v1.Vnode, error) {
	for reported := ""; ; _ = pause.For(ctx, splitPollInterval) {
		resp, err := callWithRetry(ctx, s, "list vnodes", s.Admin().ListVnodes, &v1.ListVnodesRequest{})
		if err != nil {
			terminal.Say(std.Err, "the split continues: do not repeat it, see malachi vnode list")
			return nil, err
		}
		i := slices.IndexFunc(resp.GetVnodes(), func(v *v1.Vnode) bool { return v.GetId() == id })
		if i < 0 {
			return nil, fmt.Errorf("the split into vnode %d was canceled, by an operator or because its arc grew too "+
				"large: %w", id, storage.ErrConflict)
		}
		v := resp.GetVnodes()[i]
		if v.GetState() == v1.Vnode_ACTIVE {
			return v, nil
		}
		if v.GetWaits() != "" && v.GetWaits() != reported {
			reported = v.GetWaits()
			terminal.Say(std.Err, "vnode %d waits for %s", id, reported)
		}
	}
}

// callWithRetry repeats an idempotent call after a lost quorum or an unknown outcome.
func callWithRetry[Req, Resp any](
	ctx context.Context, s *session.Session, op string, method session.Method[Req, Resp], req Req,
) (resp Resp, err error) {
	for range splitCallAttempts {
		resp, err = session.Call(ctx, s, op, method, req)
		e, ok := errors.AsType[*client.Error](err)
		if !ok || ctx.Err() != nil ||
			(!e.OutcomeUnknown && (e.Code != connect.CodeUnavailable || e.Reason == v1.Reason_REASON_UNSPECIFIED)) {
			break
		}
	}
	return resp, err
}

func newVnodeCancel(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "cancel [ID]", Short: "Cancel a split that is still preparing",
		Long: `Cancel the split in progress, and remove its new vnode. That is possible only
while "malachi vnode list" shows the new vnode as "preparing". With the ID of
the new vnode, the command is idempotent and never cancels a later split.`,
		Args: flags.ArgsBetween(0, 1),
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		id, err := chooseSplit(cmd, args)
		if err == nil {
			_, err = session.CallAdmin(cmd, "cancel split", api.CancelVnodeSplit,
				&v1.CancelVnodeSplitRequest{Vnode: id})
		}
		if err == nil {
			terminal.Say(std.Out, "canceled the split into vnode %d", id)
		}
		return err
	}
	return cmd
}

// chooseSplit returns the vnode in args, or else the target of the split in progress.
func chooseSplit(cmd *cobra.Command, args []string) (int32, error) {
	if len(args) > 0 {
		return parseVnodeID(args[0])
	}
	resp, err := session.CallAdmin(cmd, "list vnodes", api.ListVnodes, &v1.ListVnodesRequest{})
	if err != nil {
		return 0, err
	}
	for _, v := range resp.GetVnodes() {
		if v.GetState() != v1.Vnode_ACTIVE {
			return v.GetId(), nil
		}
	}
	return 0, fmt.Errorf("no vnode split is in progress: %w", storage.ErrConflict)
}
