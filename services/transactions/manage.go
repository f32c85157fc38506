package transactions

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// GetTransaction describes a transactional ID.
func (s *Service) GetTransaction(
	ctx context.Context,
	req *v1.GetTransactionRequest,
) (*v1.GetTransactionResponse, error) {
	if req.GetId() == "" {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "id is missing: name a producer or a transactional.id")
	}
	table, err := s.cp.ReadTransactions(ctx)
	if err != nil {
		return nil, err
	}
	id := scopeName(admission.From(ctx), req.GetId())
	r := table.Find(id)
	r.ID = id
	described := s.describe(&r)
	hideOtherNames(admission.From(ctx), req.GetId(), described)
	return &v1.GetTransactionResponse{Transaction: described}, nil
}

// hideOtherNames removes the topics and groups that the caller may not know. A grant for the ID
// shows them all, but an ACL for it shows none, as in Kafka.
func hideOtherNames(ticket *admission.Ticket, id string, t *v1.Transaction) {
	permits := func(name string, actions ...access.Action) bool {
		return ticket.Permits(access.Need{Actions: actions, Name: access.EscapeGroup(name)})
	}
	if transaction.IsPrivateName(id) || permits(id, access.Transaction, access.View) {
		return
	}
	t.Topics = slices.DeleteFunc(t.Topics, func(name string) bool { return !permits(name, access.ToSeeTopic...) })
	t.Groups, t.Cause = nil, "" // both name topics
}

// ListTransactions lists transactional IDs.
func (s *Service) ListTransactions(
	ctx context.Context, req *v1.ListTransactionsRequest,
) (*v1.ListTransactionsResponse, error) {
	const kind = "transactions"
	size, after, err := rpc.Page(req.GetPage(), kind)
	if err != nil {
		return nil, err
	}
	table, err := s.cp.ReadTransactions(ctx)
	if err != nil {
		return nil, err
	}
	list, out := table.Unfinished, &v1.ListTransactionsResponse{}
	if req.GetAll() {
		list = table.All
	}
	for r := range list(max(after, req.GetPrefix())) {
		switch {
		case !strings.HasPrefix(r.ID, req.GetPrefix()):
			return out, nil
		case len(out.Transactions) == size:
			out.NextPageToken = rpc.PageToken(kind, out.Transactions[size-1].GetId())
			return out, nil
		case r.ID != after:
			out.Transactions = append(out.Transactions, s.describe(r))
		}
	}
	return out, nil
}

func (s *Service) describe(r *transaction.Record) *v1.Transaction {
	timestamp := func(t storage.Time) *timestamppb.Timestamp {
		if t == 0 {
			return nil
		}
		return rpc.Timestamp(t)
	}
	staging, _ := s.cp.CachedTopic(transaction.StagingTopic)
	out := &v1.Transaction{
		Id: r.ID, Kafka: r.Stamp != 0 && !r.Native, State: v1.Transaction_IDLE + v1.Transaction_State(r.State),
		Serial: r.Serial, Sequence: r.Sequence, ChangeTime: timestamp(r.Time), BeginTime: timestamp(r.Began),
		CommitTime: timestamp(r.Decided), TimeoutMs: r.TimeoutMS, StagedBytes: measureSpan(staging, r), Cause: r.Cause,
	}
	if r.State == transaction.Idle {
		out.LastOutcome = v1.Transaction_Outcome(r.Last)
	}
	if !r.Native {
		out.ProducerId, out.ProducerEpoch = r.Producer, int32(r.Epoch)
	}
	for _, t := range r.Targets {
		out.Topics = append(out.Topics, t.Name)
	}
	for _, p := range r.Positions {
		out.Groups = append(out.Groups, p.Name+"/"+p.Group)
	}
	return out
}

// AbortTransaction aborts an open transaction.
func (s *Service) AbortTransaction(
	ctx context.Context, req *v1.AbortTransactionRequest,
) (*v1.AbortTransactionResponse, error) {
	if _, err := s.Coordinator.Abort(ctx, req.GetId(), req.GetSerial(), transaction.Aborted); err != nil {
		return nil, explainState(err, req.GetId(), "open")
	}
	s.deps.Logger.InfoContext(ctx, "an operator has aborted a transaction", "transaction", req.GetId())
	return &v1.AbortTransactionResponse{}, nil
}

// GiveUpTransaction tears a committing transaction.
func (s *Service) GiveUpTransaction(
	ctx context.Context, req *v1.GiveUpTransactionRequest,
) (*v1.GiveUpTransactionResponse, error) {
	previous, err := s.Coordinator.GiveUp(ctx, req.GetId(), req.GetSerial())
	if err != nil {
		return nil, explainState(err, req.GetId(), "committing")
	}
	described := s.describe(&previous)
	s.deps.Logger.WarnContext(
		ctx,
		"an operator has given up a committed transaction, so some of its records may be lost",
		"transaction",
		req.GetId(),
		"topics",
		described.GetTopics(),
		"groups",
		described.GetGroups(),
	)
	return &v1.GiveUpTransactionResponse{}, nil
}

func explainState(err error, id, wanted string) error {
	if errors.Is(err, transaction.ErrState) {
		return rpc.Fail(v1.Reason_CONFLICT, nil,
			"transaction %.250q is not %s, or has another serial: see `malachi transaction list`", id, wanted)
	}
	return err
}

// counters count the work of this broker.
type counters struct {
	ended          [transaction.GivenUp + 1]atomic.Uint64 // by outcome
	publishedBytes atomic.Uint64
}

// Stats is a sample for metrics.
type Stats struct {
	// Used is false before the cluster's first transaction.
	Used bool
	// Committed, Aborted, TimedOut and GivenUp count the transactions that this broker has ended.
	Committed, Aborted, TimedOut, GivenUp uint64
	// PublishedBytes counts what this broker has copied to topics.
	PublishedBytes uint64

	// The rest describes the cluster. It is zero except on one broker.
	IDs, Open, Committing int
	// OldestCommit is the age of the oldest commit that is not published.
	OldestCommit time.Duration
	// StagedBytes is the size of the sealed staging segments.
	StagedBytes uint64
}

// Stats does no I/O.
func (s *Service) Stats() Stats {
	staging, used := s.cp.CachedTopic(transaction.StagingTopic)
	ended := &s.counters.ended
	out := Stats{
		Used: used, Committed: ended[transaction.Committed].Load(), Aborted: ended[transaction.Aborted].Load(),
		TimedOut: ended[transaction.TimedOut].Load(), GivenUp: ended[transaction.GivenUp].Load(),
		PublishedBytes: s.counters.publishedBytes.Load(),
	}
	if !used || !s.leads(staging) {
		return out
	}
	table := s.cp.CachedTransactions()
	out.IDs, _ = table.Count()
	for r := range table.Unfinished("") {
		if r.State == transaction.Open {
			out.Open++
			continue
		}
		out.Committing++
		out.OldestCommit = max(out.OldestCommit, time.Duration(now()-r.Decided))
	}
	for _, r := range staging.Ranges() {
		out.StagedBytes += r.CountBytes(r.Start, storage.MaxOffset)
	}
	return out
}
