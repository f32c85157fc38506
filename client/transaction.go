package client

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// privateProducer starts a producer name that belongs to the user, and so needs no grant.
const privateProducer = "~"

// Write is the records of a transaction for one topic.
type Write struct {
	Topic   string
	Records []Record
}

// Transact stores the records of all writes, or none, and returns nil once all are readable. A
// consumer can see some of them before the others, but never one of a failed transaction. It does
// not wait for records that ProduceAsync has buffered. It needs the grant write for each topic.
//
// Several writes may name one topic. A transaction has at most 64 topics, 65,536 records and 8 MiB;
// above that, the error matches ErrTooLarge. Without records, Transact does nothing.
//
// Temporary failures are retried without duplicates. The transaction may be committed despite an
// error only if that matches ErrOutcomeUnknown.
func (c *Client) Transact(ctx context.Context, writes ...Write) error {
	if countRecords(writes) == 0 {
		return nil
	}
	p := c.transactional.take()
	p.sequence++
	req := &malachiv1.TransactRequest{Producer: privateProducer + p.id, Sequence: p.sequence}
	if err := c.commitTransaction(ctx, req, writes, c.cfg.Tracer); err != nil {
		return err // without reusing the producer, whose sequence may be unknown
	}
	c.transactional.put(p)
	return nil
}

// NamedProducer numbers its transactions under a name that the cluster remembers, so that a
// restarted program can tell which were committed. It is not safe for concurrent use.
type NamedProducer struct {
	client   *Client
	name     string
	sequence uint64
}

// OpenProducer reads the last sequence of a named producer. The name is cluster-wide, needs the
// grant transaction, and is forgotten after 7 idle days. One that starts with ~ is private to the
// user, needs no grant, and is forgotten after an idle hour.
func (c *Client) OpenProducer(ctx context.Context, name string) (*NamedProducer, error) {
	p := &NamedProducer{client: c, name: name}
	err := c.retry(ctx, "get transaction", c.cfg.RequestTimeout, func(ctx context.Context, s *server) error {
		resp, err := s.transactions.GetTransaction(ctx, &malachiv1.GetTransactionRequest{Id: name})
		p.sequence = resp.GetTransaction().GetSequence()
		return err
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

// Sequence returns the number of the producer's last committed transaction, or 0 if there is none.
// The next one has the following number.
func (p *NamedProducer) Sequence() uint64 { return p.sequence }

// Transact is Client.Transact with the producer's next sequence. After ErrOutcomeUnknown, call it
// again with the same writes: they are stored once, even across a restart. It adds no trace
// headers, because they would make that retry differ.
//
// ErrStaleSequence means that another transaction has taken the sequence, usually one of a second
// instance. Stop, or call OpenProducer and resume from its sequence.
func (p *NamedProducer) Transact(ctx context.Context, writes ...Write) error {
	if countRecords(writes) == 0 {
		return fmt.Errorf("producer %s: a numbered transaction needs at least one record: %w", p.name, ErrInvalid)
	}
	req := &malachiv1.TransactRequest{Producer: p.name, Sequence: p.sequence + 1}
	if err := p.client.commitTransaction(ctx, req, writes, nil); err != nil {
		return err
	}
	p.sequence++
	return nil
}

func countRecords(writes []Write) (n int) {
	for _, w := range writes {
		n += len(w.Records)
	}
	return n
}

// commitTransaction adds writes to a numbered request, and sends it. tracer may be nil.
func (c *Client) commitTransaction(
	ctx context.Context, req *malachiv1.TransactRequest, writes []Write, tracer Tracer,
) (err error) {
	if n := countRecords(writes); n > storage.LimitRecords.Max {
		return fmt.Errorf("transact: %w", storage.LimitRecords.Exceeded(n))
	}
	byTopic := map[string]*malachiv1.TopicWrite{}
	for _, w := range writes {
		if err := validateRecords(w.Records); err != nil {
			return fmt.Errorf("transact: topic %s: %w", w.Topic, err)
		}
		for _, r := range w.Records {
			if tracer != nil {
				headers, end := tracer.StartSend(ctx, w.Topic, r)
				defer func() { end(err) }()
				r, _ = withHeaders(r, headers)
			}
			merged := byTopic[w.Topic]
			if merged == nil {
				merged = &malachiv1.TopicWrite{Topic: w.Topic}
				byTopic[w.Topic], req.Writes = merged, append(req.Writes, merged)
			}
			merged.Records = append(merged.Records, encodeRecord(&r))
		}
	}
	if len(byTopic) > storage.LimitTransactionTopics.Max {
		return fmt.Errorf("transact: %w", storage.LimitTransactionTopics.Exceeded(len(byTopic)))
	}
	if size := proto.Size(req); size > storage.LimitRequest.Max {
		return fmt.Errorf("transact: %w", storage.LimitRequest.Exceeded(size))
	}
	return c.sendTransaction(ctx, req)
}

// sendTransaction resends a request unchanged until it has a final result. A refusal does not
// settle an earlier attempt, which may still be in flight.
func (c *Client) sendTransaction(ctx context.Context, req *malachiv1.TransactRequest) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if c.closed.Load() {
		return ErrClosed
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer c.onClose(func() { cancel(ErrClosed) })()
	if len(req.GetWrites()) > 0 {
		if err := c.discoverBrokers(ctx, req.GetWrites()[0].GetTopic()); err != nil || ctx.Err() != nil {
			return cmp.Or(explainCancel(ctx), err)
		}
	}
	began := time.Now().Round(0) // the wall clock also counts while the machine is suspended
	// unknown stays set once any attempt may have committed, whatever later attempts return.
	unknown := false
	err := c.retry(ctx, "transact", c.cfg.RequestTimeout, func(ctx context.Context, s *server) error {
		if unknown && time.Since(began) > deduplicationWindow {
			return &Error{
				Op: "transact", Code: connect.CodeFailedPrecondition, local: true,
				Message: "it is too late for a retry, which could store the records twice",
			}
		}
		resp, err := s.transactions.Transact(ctx, req)
		unknown = unknown || (err != nil && AsError("transact", err).OutcomeUnknown)
		c.reportWarning(resp.GetWarning())
		return err
	})
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil && unknown:
		return fmt.Errorf("transact: %w: %w", ErrOutcomeUnknown, explainCancel(ctx))
	case ctx.Err() != nil:
		return explainCancel(ctx)
	}
	e := AsError("transact", err)
	e.OutcomeUnknown = unknown
	return e
}
