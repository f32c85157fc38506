package admin

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/storage"
)

func newTransaction(std terminal.Streams) *cobra.Command {
	return flags.Group("transaction", "List, abort and give up transactions",
		newTransactionList(std), newTransactionDescribe(std), newTransactionAbort(std), newTransactionGiveUp(std))
}

func newTransactionList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List the open and committing transactions", Args: flags.NoArgs,
		Long: `List the open and committing transactions of native and Kafka producers.

AGE is the time since a transaction began, or since an idle ID was last used.
STAGED is the disk space that it holds on each replica, counted in sealed
segments. CAUSE says why a committing transaction is not published yet.`,
		Example: "  malachi transaction list\n  malachi transaction list --all --prefix billing-",
	}
	req := &v1.ListTransactionsRequest{}
	cmd.Flags().BoolVar(&req.All, "all", false, "include the idle IDs")
	cmd.Flags().StringVar(&req.Prefix, "prefix", "", "list only IDs that start with this `TEXT`")
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		all := &v1.ListTransactionsResponse{}
		req.Page = &v1.PageRequest{PageSize: listPage}
		for page, err := range session.Pages(ctx, s, "list transactions", s.Transactions().ListTransactions, req) {
			if err != nil {
				return err
			}
			all.Transactions = append(all.Transactions, page.GetTransactions()...)
		}
		return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
			row("ID", "API", "STATE", "AGE", "STAGED", "TOPICS", "GROUPS", "CAUSE")
			for _, t := range all.GetTransactions() {
				row(t.GetId(), formatAPI(t), t.GetState(), formatAge(t), terminal.Size(t.GetStagedBytes()),
					strings.Join(t.GetTopics(), ","), strings.Join(t.GetGroups(), ","), t.GetCause())
			}
		})
	})
	return cmd
}

func formatAPI(t *v1.Transaction) string {
	if t.GetKafka() {
		return "Kafka"
	}
	return "native"
}

func formatAge(t *v1.Transaction) string {
	since := cmp.Or(t.GetBeginTime(), t.GetChangeTime())
	return max(0, time.Since(since.AsTime())).Round(time.Second).String()
}

func newTransactionDescribe(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "describe ID", Short: "Show the state of a transactional ID", Args: flags.OneArg("transactional ID"),
		Long: `Show the state of a transactional ID: the name of a native producer, or the
transactional.id of a Kafka producer. Quote an ID that starts with ~.`,
		Example: "  malachi transaction describe billing-0",
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		resp, err := getTransaction(ctx, s, args[0])
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, transactionTable(resp.GetTransaction()))
	})
	return cmd
}

// getTransaction fails for an unknown ID, which the API reports as idle.
func getTransaction(ctx context.Context, s *session.Session, id string) (*v1.GetTransactionResponse, error) {
	resp, err := session.Call(ctx, s, "get transaction", s.Transactions().GetTransaction,
		&v1.GetTransactionRequest{Id: id})
	if err == nil && resp.GetTransaction().GetChangeTime() == nil {
		err = fmt.Errorf("transactional ID %q: %w: see malachi transaction list --all", id, exit.ErrNothingHere)
	}
	return resp, err
}

func transactionTable(t *v1.Transaction) func(row func(...any)) {
	return func(row func(...any)) {
		row("ID:", t.GetId())
		row("API:", formatAPI(t))
		row("State:", t.GetState())
		row("Age:", formatAge(t))
		if t.GetKafka() {
			row("Producer:", fmt.Sprintf("ID %d, epoch %d", t.GetProducerId(), t.GetProducerEpoch()))
		} else {
			row("Last sequence:", t.GetSequence())
		}
		row("Timeout:", values.DurationText(time.Duration(t.GetTimeoutMs())*time.Millisecond))
		if t.GetLastOutcome() != v1.Transaction_OUTCOME_UNSPECIFIED {
			row("Last outcome:", t.GetLastOutcome())
		}
		if t.GetState() == v1.Transaction_IDLE {
			return
		}
		row("Staged:", terminal.Size(t.GetStagedBytes()))
		row("Topics:", strings.Join(t.GetTopics(), ", "))
		row("Groups:", strings.Join(t.GetGroups(), ", "))
		if t.GetState() == v1.Transaction_COMMITTING {
			row("Committed:", t.GetCommitTime())
			row("Cause:", t.GetCause())
		}
	}
}

func newTransactionAbort(std terminal.Streams) *cobra.Command {
	return ending{
		state: v1.Transaction_OPEN, verb: "Abort", done: "aborted",
		warning: "its records are discarded. If Flink has prepared it for a checkpoint, they are permanently lost",
		call: func(ctx context.Context, s *session.Session, t *v1.Transaction) error {
			_, err := session.Call(ctx, s, "abort transaction",
				s.Transactions().AbortTransaction, &v1.AbortTransactionRequest{Id: t.GetId(), Serial: t.GetSerial()})
			return err
		},
	}.attach(std, &cobra.Command{
		Use: "abort ID", Short: "Abort an open transaction",
		Long: `Discard the records of an open transaction, and fence its producer. This cannot
be undone, and needs confirmation or --yes.

Flink keeps a prepared transaction open until its checkpoint completes, or its
job is restored. Aborting such a transaction loses its records.`,
		Example: "  malachi transaction abort billing-0",
	})
}

func newTransactionGiveUp(std terminal.Streams) *cobra.Command {
	return ending{
		state: v1.Transaction_COMMITTING, verb: "Give up", done: "gave up",
		warning: "its published records stay, the others are permanently lost, and its positions may not be committed",
		call: func(ctx context.Context, s *session.Session, t *v1.Transaction) error {
			_, err := session.Call(ctx, s, "give up transaction",
				s.Transactions().GiveUpTransaction, &v1.GiveUpTransactionRequest{Id: t.GetId(), Serial: t.GetSerial()})
			return err
		},
	}.attach(std, &cobra.Command{
		Use: "give-up ID", Short: "End a committing transaction that cannot be published",
		Long: `End a committing transaction that cannot be published, and fence its producer.
This breaks its atomicity: the published records stay, the others are lost, and
its positions may not be committed. It needs confirmation or --yes.

First try to remove the cause that "malachi transaction describe" shows. The
publication then continues automatically.`,
		Example: "  malachi transaction give-up billing-0",
	})
}

// ending is a way for an operator to end a transaction.
type ending struct {
	state               v1.Transaction_State // that it needs
	verb, done, warning string
	call                func(context.Context, *session.Session, *v1.Transaction) error
}

// attach makes cmd end the transaction that it has shown. The serial protects a later one.
func (e ending) attach(std terminal.Streams, cmd *cobra.Command) *cobra.Command {
	cmd.Args = flags.OneArg("transactional ID")
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	out := flags.Output(cmd, "output format, for the transaction as it was before", "none", "json", "yaml")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := flags.MustConfirm(std, *yes); err != nil {
			return err
		}
		return session.With(cmd, func(s *session.Session) error {
			resp, err := getTransaction(cmd.Context(), s, args[0])
			if err != nil {
				return err
			}
			t := resp.GetTransaction()
			if t.GetState() != e.state {
				return fmt.Errorf("transaction %q is %s, not %s: "+
					"abort ends an open one, and give-up a committing one: %w",
					t.GetId(), t.GetState(), e.state, storage.ErrConflict)
			}
			if err := terminal.ShowTable(std.Err, transactionTable(t)); err != nil {
				return err
			}
			terminal.Say(std.Err, "warning: %s", e.warning)
			question := fmt.Sprintf("%s transaction %q? This cannot be undone.", e.verb, t.GetId())
			if err := flags.Confirm(cmd.Context(), std, *yes, question); err != nil {
				return err
			}
			if err := e.call(cmd.Context(), s, t); err != nil {
				return err
			}
			terminal.Say(std.Err, "%s transaction %q", e.done, t.GetId())
			if out.Value == "none" {
				return nil
			}
			return terminal.Show(std.Out, out.Value, resp, nil)
		})
	}
	return cmd
}
