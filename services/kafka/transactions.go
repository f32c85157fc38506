package kafka

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// transactionWait is how long a call waits for a publication, before its client has to repeat it.
const transactionWait = 5 * time.Second

// The first versions in which a transaction begins implicitly and has its own epoch (KIP-890).
const implicitProduceVersion, bumpingEndVersion = 12, 5

func (s *Server) registerTransactions() {
	Register(s, API{Max: 3}, s.addPartitions)
	Register(s, API{Max: 4}, s.addOffsets)
	Register(s, API{Max: 5}, s.endTransaction)
	Register(s, API{Max: 1}, s.listTransactions)
	Register(s, API{}, s.describeTransactions)
	Register(s, API{}, s.describeProducers)
}

// toDescribeTransaction allows seeing a transactional ID.
var toDescribeTransaction = []access.Action{access.Transaction, access.View, access.TransactionDescribe}

// AuthorizeTransaction checks a transactional ID, and that the caller may use it.
func (c *Call) AuthorizeTransaction(ctx context.Context, id string) error {
	return c.requireTransaction(ctx, id, []access.Action{access.Transaction, access.TransactionWrite})
}

// requireTransaction checks a transactional ID, and that the caller has one of the actions.
func (c *Call) requireTransaction(ctx context.Context, id string, actions []access.Action) error {
	if id == "" || len(id) > storage.LimitTransactionalID.Max || !utf8.ValidString(id) ||
		strings.HasPrefix(id, transaction.PrivatePrefix) {
		text := fmt.Sprintf("a transactional.id must have 1 to %d bytes of UTF-8, and must not start with %s",
			storage.LimitTransactionalID.Max, transaction.PrivatePrefix)
		c.Warn(ctx, "refused the transactional.id of a Kafka client", "error", text)
		return Fail(kerr.InvalidRequest, "%s", text)
	}
	err := c.Ticket.Require(ctx, access.Need{Actions: actions, Name: access.EscapeGroup(id)})
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		return Fail(kerr.TransactionalIDAuthorizationFailed, "%s", denial.Text)
	}
	return err
}

// LocateTransaction returns the broker that a client should use for a transactional ID. Any broker
// serves any ID, so brokers need not agree on it.
func (c *Call) LocateTransaction(ctx context.Context, id string) (storage.BrokerID, error) {
	s := c.conn.server
	if err := c.requireTransaction(ctx, id, toDescribeTransaction); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	if err := s.deps.Transactions.EnsureStaging(ctx); err != nil {
		return 0, err
	}
	return c.findCoordinator(id), nil
}

func (c *Call) findCoordinator(id string) storage.BrokerID {
	var key storage.TopicUID
	binary.BigEndian.PutUint64(key[:], metadata.HashName(id))
	return c.conn.server.viewForTopic(c.Nodes(), transaction.StagingTopic).Coordinator(key)
}

// CodeTransaction gives its code to an error of a transaction.Coordinator, and logs the causes that
// a response cannot carry. fenced and transient are the codes that the API has for those cases.
func (c *Call) CodeTransaction(ctx context.Context, id string, err error, fenced, transient *kerr.Error) error {
	code := kerr.InvalidTxnState
	switch _, coded := errors.AsType[*kerr.Error](err); {
	case err == nil || coded:
		return err
	case errors.Is(err, transaction.ErrFenced):
		code = fenced
	case errors.Is(err, transaction.ErrUnknownProducer):
		code = kerr.InvalidProducerIDMapping
	case errors.Is(err, transaction.ErrOtherKind):
		code = kerr.InvalidRequest
	case errors.Is(err, space.ErrFilling): // unlike promised space, it needs no abort to end
		return Fail(kerr.KafkaStorageError, "%s", storage.Text(err))
	case errors.Is(err, storage.ErrTooLarge), errors.Is(err, storage.ErrInvalid), errors.Is(err, storage.ErrDiskFull):
		code = kerr.PolicyViolation
	case errors.Is(err, transaction.ErrState), errors.Is(err, transaction.ErrAbortOnly),
		errors.Is(err, transaction.ErrStagingLost):
	case errors.Is(err, transaction.ErrBusy) && transient == kerr.CoordinatorNotAvailable:
		return Fail(kerr.ConcurrentTransactions, "%s", storage.Text(err))
	case isTransient(err) || errors.Is(err, context.Canceled):
		return Fail(transient, "%s", storage.Text(err))
	default:
		return err
	}
	c.Warn(ctx, "refused a call of a Kafka transaction with "+code.Message,
		"transaction", access.Redact(id), "error", storage.Text(err))
	return Fail(code, "%s", storage.Text(err))
}

// coordinate runs a call of the transaction coordinator, and returns its error with a code.
// knowsFenced says whether the call's version has PRODUCER_FENCED.
func (s *Server) coordinate(
	ctx context.Context, c *Call, id string, knowsFenced bool, do func(context.Context) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, transactionWait)
	defer cancel()
	err := c.AuthorizeTransaction(ctx, id)
	if err == nil &&
		(c.Ticket.CheckHealth() != nil || s.deps.ControlPlane.CheckContact(transaction.StagingTopic) != nil) {
		err = kerr.NotCoordinator
	}
	if err == nil {
		err = do(ctx)
	}
	fenced := kerr.InvalidProducerEpoch
	if knowsFenced {
		fenced = kerr.ProducerFenced
	}
	return c.CodeTransaction(ctx, id, err, fenced, kerr.CoordinatorNotAvailable)
}

// IdentityOf returns the identity in a request, which is zero if it has none.
func IdentityOf(producer int64, epoch int16) transaction.Identity {
	if producer < 0 {
		return transaction.Identity{}
	}
	return transaction.Identity{Producer: producer, Epoch: epoch}
}

// initTransactions is InitProducerId with a transactional ID.
func (s *Server) initTransactions(
	ctx context.Context, c *Call, req *kmsg.InitProducerIDRequest, res *kmsg.InitProducerIDResponse,
) error {
	id, timeout := *req.TransactionalID, time.Duration(req.TransactionTimeoutMillis)*time.Millisecond
	return s.coordinate(ctx, c, id, req.Version >= 4, func(ctx context.Context) error {
		if limit := s.deps.Transactions.MaxTimeout(); timeout <= 0 || timeout > limit {
			c.Warn(
				ctx,
				"refused the transaction.timeout.ms of a Kafka producer: lower it, or raise transaction_max_timeout",
				"timeout",
				timeout,
				"transaction_max_timeout",
				limit,
			)
			return kerr.InvalidTransactionTimeout
		}
		if err := s.deps.Transactions.EnsureStaging(ctx); err != nil {
			return err
		}
		identity, err := s.deps.Transactions.Coordinator.Init(ctx, id, IdentityOf(req.ProducerID, req.ProducerEpoch),
			req.TransactionTimeoutMillis, uint64(metadata.OwnerOf(c.Ticket.User())))
		if err == nil {
			res.ProducerID, res.ProducerEpoch = identity.Producer, identity.Epoch
		}
		return err
	})
}

// addPartitions serves AddPartitionsToTxn. It adds all or none.
func (s *Server) addPartitions(
	ctx context.Context, c *Call, req *kmsg.AddPartitionsToTxnRequest, res *kmsg.AddPartitionsToTxnResponse,
) error {
	failures := make([]error, len(req.Topics))
	err := s.coordinate(ctx, c, req.TransactionalID, req.Version >= 2, func(ctx context.Context) error {
		addition := transaction.Addition{Targets: make([]transaction.Target, len(req.Topics)), Begins: true}
		for i, requested := range req.Topics {
			t, err := c.FindTopic(ctx, requested.Topic, access.ToWrite...)
			if err == nil {
				t, err = s.ReadTopic(ctx, t.Name) // a publication would skip a deleted topic of this name
			}
			if err == nil {
				addition.Targets[i], err = s.prepareTarget(ctx, t, requested.Partitions)
			}
			if isTransient(err) {
				return err
			}
			failures[i] = err
		}
		if cmp.Or(failures...) != nil {
			return kerr.OperationNotAttempted
		}
		_, err := s.deps.Transactions.Coordinator.Add(ctx, req.TransactionalID,
			IdentityOf(req.ProducerID, req.ProducerEpoch), addition)
		return err
	})
	for i, requested := range req.Topics {
		out := kmsg.AddPartitionsToTxnResponseTopic{Topic: requested.Topic}
		code, _ := c.Report(ctx, cmp.Or(failures[i], err))
		for _, number := range requested.Partitions {
			out.Partitions = append(out.Partitions,
				kmsg.AddPartitionsToTxnResponseTopicPartition{Partition: number, ErrorCode: code})
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// prepareTarget checks the partitions that a transaction writes to, and gives their topic its role.
func (s *Server) prepareTarget(ctx context.Context, t *metadata.Topic, numbers []int32) (transaction.Target, error) {
	target := transaction.Target{Topic: t.UID, Name: t.Name}
	if len(numbers) == 0 {
		return target, Fail(kerr.InvalidRequest, "topic %s is listed without partitions", t.Name)
	}
	for _, number := range numbers {
		if err := checkNumber(t, number); err != nil {
			return target, err
		}
	}
	if t.Partitions.Count > 0 {
		target.Partitions = numbers
	} else if t.IsPinned() && t.Transactions.Has(topicconfig.Output) { // without the role, EnsureRole refuses it
		return target, fmt.Errorf("topic %s has not finished becoming elastic: %w", t.Name, storage.ErrUnavailable)
	}
	if t.IsMirror() {
		current, err := s.ReadTopic(ctx, t.Name)
		if err == nil {
			err = current.CheckNotMirror()
		}
		if err != nil {
			return target, err
		}
	}
	if err := s.deps.Transactions.CheckPolicy(ctx, t, target); err != nil {
		return target, err
	}
	return target, s.deps.Transactions.EnsureRole(ctx, t, topicconfig.Output)
}

// addOffsets serves AddOffsetsToTxn. It only begins the transaction: TxnOffsetCommit checks the
// group.
func (s *Server) addOffsets(
	ctx context.Context, c *Call, req *kmsg.AddOffsetsToTxnRequest, res *kmsg.AddOffsetsToTxnResponse,
) error {
	res.ErrorCode, _ = c.Report(ctx, s.coordinate(ctx, c, req.TransactionalID, req.Version >= 2,
		func(ctx context.Context) error {
			_, err := s.deps.Transactions.Coordinator.Add(ctx, req.TransactionalID,
				IdentityOf(req.ProducerID, req.ProducerEpoch), transaction.Addition{Begins: true})
			return err
		}))
	return nil
}

// endTransaction serves EndTxn.
func (s *Server) endTransaction(ctx context.Context, c *Call, req *kmsg.EndTxnRequest, res *kmsg.EndTxnResponse) error {
	res.ErrorCode, _ = c.Report(ctx, s.coordinate(ctx, c, req.TransactionalID, req.Version >= 2,
		func(ctx context.Context) error {
			identity, bumps := IdentityOf(req.ProducerID, req.ProducerEpoch), req.Version >= bumpingEndVersion
			next, err := s.deps.Transactions.Coordinator.End(ctx, req.TransactionalID, identity, req.Commit, bumps)
			switch {
			case err == nil:
				res.ProducerID, res.ProducerEpoch = next.Producer, next.Epoch
			case errors.Is(err, transaction.ErrNotBegun) && bumps && c.conn.earlyCommit != identity:
				// Java can send a commit ahead of its batches. A retry follows them.
				c.conn.earlyCommit, err = identity, transaction.ErrBusy
			case errors.Is(err, transaction.ErrUnknownProducer): // with its own code, Flink would fail every restart
				err = fmt.Errorf("%s: %w", storage.Text(err), transaction.ErrState)
			}
			return err
		}))
	return nil
}
