package kafka

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// stateNames has all of Kafka's states, because a request can filter by those that never occur.
var stateNames = []string{
	"Empty", "Ongoing", "PrepareCommit", "PrepareAbort", "CompleteCommit", "CompleteAbort", "Dead", "PrepareEpochFence",
}

func nameState(r *transaction.Record) string {
	switch {
	case r.State == transaction.Open:
		return "Ongoing"
	case r.State == transaction.Committing:
		return "PrepareCommit"
	case r.Last == transaction.Committed:
		return "CompleteCommit"
	case r.Last != 0:
		return "CompleteAbort"
	}
	return "Empty"
}

func toMillis(t storage.Time) int64 { return time.Duration(t).Milliseconds() }

// readTransactions returns a nil table with a code that clients retry.
func (s *Server) readTransactions(ctx context.Context, transient *kerr.Error) (*transaction.Table, error) {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	table, err := s.deps.Transactions.Coordinator.ReadTable(ctx)
	if err != nil {
		return nil, Fail(transient, "%s", storage.Text(err))
	}
	return table, nil
}

// listTransactions serves ListTransactions. Clients ask every broker, so each lists its own IDs.
func (s *Server) listTransactions(
	ctx context.Context, c *Call, req *kmsg.ListTransactionsRequest, res *kmsg.ListTransactionsResponse,
) error {
	table, err := s.readTransactions(ctx, kerr.CoordinatorLoadInProgress)
	res.ErrorCode, _ = c.Report(ctx, err)
	states := slices.Compact(slices.Sorted(slices.Values(req.StateFilters)))
	res.UnknownStateFilters = slices.DeleteFunc(slices.Clone(states), func(name string) bool {
		return slices.Contains(stateNames, name)
	})
	slices.Sort(req.ProducerIDFilters)
	// An empty filter, or a negative duration, matches every transaction.
	matchesFilters := func(r *transaction.Record) bool {
		_, hasState := slices.BinarySearch(states, nameState(r))
		_, hasProducer := slices.BinarySearch(req.ProducerIDFilters, r.Producer)
		matchesState := hasState || len(states) == 0
		matchesProducer := hasProducer || len(req.ProducerIDFilters) == 0
		if !matchesState || !matchesProducer {
			return false
		}
		minMillis := req.DurationFilterMillis
		return minMillis < 0 || (r.Began != 0 && time.Now().UnixMilli()-toMillis(r.Began) > minMillis)
	}
	visible := admission.ListFilter(ctx)
	for r := range table.All("") {
		isKafka := !r.Native && r.Producer != 0
		if !isKafka || !matchesFilters(r) || c.findCoordinator(r.ID) != s.cfg.Self || !visible(r.ID, "") {
			continue
		}
		if err := c.ReserveEntries(1, len(r.ID)); err != nil {
			return err
		}
		res.TransactionStates = append(res.TransactionStates, kmsg.ListTransactionsResponseTransactionState{
			TransactionalID: r.ID, ProducerID: r.Producer, TransactionState: nameState(r),
		})
	}
	return nil
}

// describeTransactions serves DescribeTransactions.
func (s *Server) describeTransactions(
	ctx context.Context, c *Call, req *kmsg.DescribeTransactionsRequest, res *kmsg.DescribeTransactionsResponse,
) error {
	table, failure := s.readTransactions(ctx, kerr.CoordinatorLoadInProgress)
	for _, id := range req.TransactionalIDs {
		out := kmsg.DescribeTransactionsResponseTransactionState{TransactionalID: id, StartTimestamp: -1}
		r := table.Find(id)
		err := cmp.Or(c.requireTransaction(ctx, id, toDescribeTransaction), failure)
		if err == nil && (r.Native || r.Producer == 0) {
			err = kerr.TransactionalIDNotFound
		}
		out.ErrorCode, _ = c.Report(ctx, err)
		if err == nil {
			if err := c.ReserveEntries(1+len(r.Targets), 2*r.Size()); err != nil {
				return err
			}
			out.State, out.TimeoutMillis, out.ProducerID, out.ProducerEpoch = nameState(
				&r,
			), r.TimeoutMS, r.Producer, r.Epoch
			if r.Began != 0 {
				out.StartTimestamp = toMillis(r.Began)
			}
			// A grant for the ID shows all its topics. An ACL for it shows none, as in Kafka.
			seesAll := c.permits(id, access.Transaction, access.View)
			for _, t := range r.Targets {
				if !seesAll && !c.permits(t.Name, access.ToSeeTopic...) {
					continue
				}
				if len(t.Partitions) == 0 { // an elastic topic shows one
					t.Partitions = []int32{0}
				}
				out.Topics = append(out.Topics,
					kmsg.DescribeTransactionsResponseTransactionStateTopic{Topic: t.Name, Partitions: t.Partitions})
			}
		}
		res.TransactionStates = append(res.TransactionStates, out)
	}
	return nil
}

// describeProducers serves DescribeProducers. It lists only the producers of unfinished
// transactions, which have no offsets in the partition yet. That includes native ones, because the
// promotion of a mirror must wait for them too.
func (s *Server) describeProducers(
	ctx context.Context, c *Call, req *kmsg.DescribeProducersRequest, res *kmsg.DescribeProducersResponse,
) error {
	table, failure := s.readTransactions(ctx, kerr.NotLeaderForPartition)
	for _, requested := range req.Topics {
		t, err := c.FindTopic(ctx, requested.Topic,
			access.Read, access.Write, access.Manage, access.View, access.TopicRead)
		if err = cmp.Or(err, failure); err == nil {
			t, err = s.ReadTopic(ctx, t.Name)
		}
		out := kmsg.DescribeProducersResponseTopic{Topic: requested.Topic}
		for _, number := range requested.Partitions {
			entry, refusal := kmsg.DescribeProducersResponseTopicPartition{Partition: number}, err
			if err == nil {
				if refusal = checkNumber(t, number); refusal == nil {
					entry.ActiveProducers = listWriters(table, t.UID, number)
				}
			}
			if err := c.ReserveEntries(1+len(entry.ActiveProducers), 0); err != nil {
				return err
			}
			entry.ErrorCode, entry.ErrorMessage = c.Report(ctx, refusal)
			out.Partitions = append(out.Partitions, entry)
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

func listWriters(
	table *transaction.Table, topic storage.TopicUID, number int32,
) (out []kmsg.DescribeProducersResponseTopicPartitionActiveProducer) {
	for r := range table.Unfinished("") {
		if t := r.FindTarget(topic); t != nil && (r.Native || t.Has(number) || t.Has(transaction.ByKey)) {
			out = append(out, kmsg.DescribeProducersResponseTopicPartitionActiveProducer{
				ProducerID:            r.Producer,
				ProducerEpoch:         int32(r.Epoch),
				LastSequence:          -1,
				LastTimestamp:         toMillis(r.Time),
				CoordinatorEpoch:      -1,
				CurrentTxnStartOffset: -1,
			})
		}
	}
	return out
}
