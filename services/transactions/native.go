package transactions

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// attemptTimeout is less than the timeout of an attempt, so that a request can still abort its own.
const attemptTimeout = transaction.NativeTimeoutMS * time.Millisecond * 2 / 3

// Transact commits a native transaction. The proto file documents the contract.
func (s *Service) Transact(ctx context.Context, req *v1.TransactRequest) (*v1.TransactResponse, error) {
	ticket := admission.From(ctx)
	request, err := identify(ticket, req)
	if err == nil {
		err = s.cp.CheckContact(transaction.StagingTopic)
	}
	if err != nil {
		return nil, err
	}
	// A call without a producer or a position still needs a transactional ID, and borrows one. The
	// ID is put back only if its state is known, so that no other call inherits an attempt that may
	// still commit.
	anonymous := request.ID == ""
	if anonymous {
		s.spares.take(&request)
	}
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	n := &native{s: s, ticket: ticket, req: req}
	if n.staging, err = s.cp.EnsureStaging(ctx); err != nil {
		return nil, err
	}
	duplicate, err := s.Coordinator.Transact(ctx, request, n.prepare)
	switch {
	case err == nil:
		if anonymous {
			s.spares.put(request)
		}
		return &v1.TransactResponse{Duplicate: duplicate, Warning: n.warning}, nil
	case anonymous && errors.Is(err, storage.ErrStaleSequence) && !errors.Is(err, storage.ErrOutcomeUnknown):
		// The caller has not chosen this sequence, so its retry, with another ID, can succeed.
		return nil, fmt.Errorf("a cluster recovery has reset the transactional IDs: %w", storage.ErrUnavailable)
	case anonymous && errors.Is(err, transaction.ErrLayoutChanging):
		request.Sequence-- // the refusal precedes the commit, so the sequence is still unused
		s.spares.put(request)
		return nil, err
	case anonymous && errors.Is(err, transaction.ErrBlocked):
		// This attempt was refused before its commit, and a borrowed ID has no earlier attempt.
		return nil, err
	case rpc.Retryable(err):
		// This attempt, or an earlier one with the same sequence, may be committed and can still be
		// published.
		failure := rpc.Annotate(err, "", "producer", req.GetProducer())
		failure.OutcomeUnknown = true
		return nil, failure
	}
	return nil, err
}

// scopeName returns the transactional ID for a name. Each token subject has its own private ones.
func scopeName(ticket *admission.Ticket, name string) string {
	return transaction.ScopeName(name, uint64(metadata.OwnerOf(cmp.Or(ticket.ProducerScope(), ticket.User()))))
}

// spares has, by owner, the last requests of the IDs that calls without a producer can reuse. A new
// ID for each would fill the table.
type spares struct {
	mu      sync.Mutex
	byOwner map[uint64][]transaction.Request
}

// take gives a request an ID and a sequence.
func (s *spares) take(r *transaction.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if free := s.byOwner[r.Owner]; len(free) > 0 {
		*r, s.byOwner[r.Owner] = free[len(free)-1], free[:len(free)-1]
	} else {
		r.ID = transaction.ScopeName(transaction.PrivatePrefix+rand.Text(), r.Owner)
	}
	r.Sequence++
}

func (s *spares) put(committed transaction.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.byOwner[committed.Owner] = append(s.byOwner[committed.Owner], committed)
}

// identify validates a request as far as that needs no metadata. The result has no ID if the
// request has neither a producer nor a position.
func identify(ticket *admission.Ticket, req *v1.TransactRequest) (r transaction.Request, err error) {
	invalid := func(format string, args ...any) error {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, format, args...)
	}
	name, records, topics := req.GetProducer(), 0, map[string]bool{}
	for _, w := range req.GetWrites() {
		if topics[w.GetTopic()] {
			return r, invalid("topic %.250q occurs twice: put its records into one write", w.GetTopic())
		}
		topics[w.GetTopic()], records = true, records+len(w.GetRecords())
	}
	r.Sequence, r.Owner = req.GetSequence(), uint64(metadata.OwnerOf(ticket.User()))
	switch {
	case len(topics) > storage.LimitTransactionTopics.Max:
		return r, storage.LimitTransactionTopics.Exceeded(len(topics))
	case records > storage.LimitRecords.Max:
		return r, storage.LimitRecords.Exceeded(records)
	case len(topics) == 0 && req.GetPosition() == nil:
		return r, invalid("the transaction is empty: send writes, a position, or both")
	case name == "" && req.GetPosition() == nil && r.Sequence != 0:
		return r, invalid("sequence needs a producer: name one, or send neither")
	case name == "" && req.GetPosition() == nil:
		return r, nil
	case r.Sequence == 0:
		return r, invalid("sequence is missing: number the transactions of a producer or member from 1")
	}
	name = cmp.Or(name, transaction.PrivatePrefix+req.GetPosition().GetMember())
	switch {
	case len(name) > storage.LimitTransactionalID.Max:
		return r, storage.LimitTransactionalID.Exceeded(len(name))
	case strings.HasPrefix(name, transaction.PrivatePrefix) && !transaction.IsPrivateName(name):
		return r, invalid("producer %.250q: a name that starts with ~ cannot contain /", name)
	}
	r.ID = scopeName(ticket, name)
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	r.Digest = xxhash.Sum64(encoded)
	return r, err
}

// native is the work of one Transact call.
type native struct {
	s       *Service
	ticket  *admission.Ticket
	req     *v1.TransactRequest
	staging *metadata.Topic
	parts   [][]produce.Part // by target
	warning string
	// checkMember is nil without a position.
	checkMember func(context.Context) error
	// placedBy has the topics that must get no partition before the publication.
	placedBy []*metadata.Topic
	// pinned has the targets with partitions, whose topics must not become elastic.
	pinned []transaction.Target
}

// prepare validates the request and places its records. It stages and commits nothing.
//
// It reads the topics linearizably. The cache could still have a deleted topic of the same name,
// and the publication would then skip the records of that topic.
func (n *native) prepare(ctx context.Context) (plan transaction.Plan, _ error) {
	writes := n.req.GetWrites()
	topics := make([]*metadata.Topic, len(writes))
	var reads each.ErrGroup
	for i, w := range writes {
		reads.Go(func() (err error) {
			if err = metadata.ValidTopicName(w.GetTopic()); err != nil {
				return &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
			}
			topics[i], err = n.s.cp.ReadTopic(ctx, w.GetTopic())
			return err
		})
	}
	err := n.preparePosition(ctx, &plan)
	if err = cmp.Or(reads.Wait(), err); err != nil {
		return plan, err
	}
	for i, t := range topics {
		parts, warning, err := n.s.deps.Produce.PlaceRecords(ctx, n.ticket, t, writes[i].GetRecords())
		if err != nil {
			return plan, rpc.Annotate(err, "topic "+t.Name, "topic", t.Name)
		}
		target := transaction.Target{Topic: t.UID, Name: t.Name}
		for _, p := range parts {
			if p.Partition != transaction.ByKey {
				target.Partitions = append(target.Partitions, p.Partition)
			}
		}
		if err := cmp.Or(n.s.CheckPolicy(ctx, t, target), n.s.checkSpace(target)); err != nil {
			return plan, rpc.Annotate(err, "", "topic", t.Name)
		}
		plan.Targets, n.parts = append(plan.Targets, target), append(n.parts, parts)
		n.warning = cmp.Or(n.warning, warning)
		// These records get their partitions now, and the layout can change before the commit.
		// check reads these topics again once the transaction has recorded its targets.
		if len(target.Partitions) > 0 {
			n.pinned = append(n.pinned, target)
		}
		if len(target.Partitions) > 0 && followsSplits(t, writes[i].GetRecords()) {
			n.placedBy = append(n.placedBy, t)
		}
	}
	planned := transaction.Record{Unfinished: transaction.Unfinished{Targets: plan.Targets, Positions: plan.Positions}}
	if err := n.s.cp.CachedTransactions().CheckBlocked(&planned); err != nil {
		return plan, err
	}
	// The role keeps a topic from forgetting its lanes, so it must precede the publication
	// (INV-X2). It is given last, so that a refused request leaves no role behind.
	for _, t := range topics {
		if err := n.s.EnsureRole(ctx, t, topicconfig.Output); err != nil {
			return plan, err
		}
	}
	if n.checkMember != nil || len(n.pinned) > 0 {
		plan.Check = n.check
	}
	plan.Stage = n.stage
	return plan, nil
}

// followsSplits reports whether some records have keys that keep their order when partitions are
// added. Other partitioners move keys between unrelated partitions, so no write has that guarantee.
func followsSplits(t *metadata.Topic, records []*v1.Record) bool {
	return t.Partitions.Partitioner == partition.XXHash &&
		slices.ContainsFunc(records, func(r *v1.Record) bool { return r.GetKey() != nil && r.ToPartition == nil })
}

// check implements transaction.Plan.Check.
func (n *native) check(ctx context.Context) error {
	var reads each.ErrGroup
	for _, t := range n.placedBy {
		reads.Go(func() error {
			if err := n.s.checkLayout(ctx, t); err != nil {
				return rpc.Annotate(err, "topic "+t.Name, "topic", t.Name)
			}
			return nil
		})
	}
	for _, target := range n.pinned {
		reads.Go(func() error {
			err := n.s.confirmTarget(ctx, target)
			if errors.Is(err, transaction.ErrPartitionsGone) {
				err = transaction.ErrLayoutChanging // a retry places the records again
			}
			if err != nil {
				return rpc.Annotate(err, "topic "+target.Name, "topic", target.Name)
			}
			return nil
		})
	}
	if err := reads.Wait(); err != nil || n.checkMember == nil {
		return err
	}
	return n.checkMember(ctx)
}

func (n *native) preparePosition(ctx context.Context, plan *transaction.Plan) error {
	if n.req.GetPosition() == nil {
		return nil
	}
	t, position, check, err := n.s.deps.PreparePosition(ctx, n.req.GetPosition())
	if err != nil || len(position.At) == 0 {
		return err
	}
	plan.Positions, n.checkMember = []transaction.Position{position}, check
	return n.s.EnsureRole(ctx, t, topicconfig.Input)
}

// stage implements transaction.Plan.Stage.
func (n *native) stage(ctx context.Context, attempt transaction.Identity) (span transaction.Span, _ error) {
	if len(n.parts) == 0 {
		return span, ctx.Err()
	}
	number := n.s.chooseNativePartition(n.staging)
	var batches [][]byte
	for target, parts := range n.parts {
		for _, p := range parts {
			options := transaction.NativeOptions(attempt, number, target, p.Partition)
			options.Codec = batch.CodecNone
			b, err := p.Build(nil, options)
			if err != nil {
				return span, err
			}
			batches = append(batches, b)
		}
	}
	results, err := n.s.Stage(ctx, batches, nil)
	for i, r := range results {
		switch end := r.Base + storage.Offset(r.Records); {
		case r.Err != nil:
			n.s.avoidNativePartition(number)
			return span, fmt.Errorf("stage the records: %w", r.Err)
		case i == 0:
			span = transaction.Span{Range: r.Range, Start: r.Base, End: end}
		case r.Range != span.Range: // after a recovery
			return span, transaction.ErrStagingLost
		default:
			span.Start, span.End = min(span.Start, r.Base), max(span.End, end)
		}
	}
	return span, err
}
