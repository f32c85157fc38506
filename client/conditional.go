package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/timestamppb"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Condition is what ProduceIf expects of a key's last record. The zero value is IfAbsent.
type Condition struct{ lastID string }

// IfLast expects the key's last record, which may be a tombstone, to have this ID. An empty ID, as
// from a Get that found nothing, means IfAbsent. A consumer also leaves Record.ID empty unless its
// configuration sets IDs.
func IfLast(id string) Condition { return Condition{id} }

// IfAbsent expects the topic to retain no record of the key, not even a tombstone.
func IfAbsent() Condition { return Condition{} }

// ConditionError means that ProduceIf stored nothing, because its condition was false. It matches
// ErrConditionFailed.
type ConditionError struct {
	// LastID is the ID of the key's last record, or empty if there is none.
	LastID string
	// LastIsTombstone means that the key is deleted. IfLast(LastID) writes it again.
	LastIsTombstone bool

	cause *Error
}

func (e *ConditionError) Error() string {
	if e.LastID == "" {
		return "condition failed: the key has no record"
	}
	if e.LastIsTombstone {
		return "condition failed: the key is deleted, and its last record is the tombstone " + e.LastID
	}
	return "condition failed: the key's last record is " + e.LastID
}

// Unwrap returns the broker's *Error.
func (e *ConditionError) Unwrap() error {
	if e.cause == nil {
		return ErrConditionFailed
	}
	return e.cause
}

// ProduceIf appends records of one key if the condition holds, and returns their IDs once they are
// durable. It stores all of them or none. It does not wait for records that ProduceAsync has
// buffered. The topic needs the key index, and the caller the grants write and read.
//
// If the condition is false, the error is a *ConditionError. Temporary failures are retried without
// duplicates. The records may be stored despite an error only if it matches ErrOutcomeUnknown.
func (c *Client) ProduceIf(
	ctx context.Context, topic string, condition Condition, records ...Record,
) (ids []string, err error) {
	if err := validateConditional(records); err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if c.closed.Load() {
		return nil, ErrClosed
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer c.onClose(func() { cancel(ErrClosed) })()
	if err := c.discoverBrokers(ctx, topic); err != nil || ctx.Err() != nil {
		return nil, cmp.Or(explainCancel(ctx), err)
	}
	req := &malachiv1.ProduceIfRequest{Topic: topic, Condition: &malachiv1.ProduceIfRequest_IfAbsent{IfAbsent: true}}
	if condition.lastID != "" {
		req.Condition = &malachiv1.ProduceIfRequest_IfLastId{IfLastId: condition.lastID}
	}
	for _, r := range records {
		if c.cfg.Tracer != nil {
			headers, end := c.cfg.Tracer.StartSend(ctx, topic, r)
			defer func() { end(err) }()
			r, _ = withHeaders(r, headers)
		}
		req.Records = append(req.Records, encodeRecord(&r))
	}
	return c.sendConditional(ctx, req)
}

func validateConditional(records []Record) error {
	if len(records) == 0 {
		return fmt.Errorf("a conditional append needs at least one record: %w", ErrInvalid)
	}
	for i := range records {
		if records[i].Key == nil || !bytes.Equal(records[i].Key, records[0].Key) {
			return fmt.Errorf("all records of a conditional append need the same key: %w", ErrInvalid)
		}
	}
	return validateRecords(records)
}

func encodeRecord(r *Record) *malachiv1.Record {
	m := &malachiv1.Record{Key: encodePayload(r.Key), Tombstone: r.Tombstone, ToPartition: r.ToPartition}
	if !r.Tombstone {
		m.Value = encodePayload(r.Value)
	}
	if !r.Time.IsZero() {
		m.Time = timestamppb.New(r.Time)
	}
	for _, h := range r.Headers {
		m.Headers = append(m.Headers, &malachiv1.Header{Key: h.Key, Value: encodePayload(h.Value), Null: r.IsNull(h)})
	}
	return m
}

// sendConditional numbers a request, and resends it until it has a final result.
func (c *Client) sendConditional(ctx context.Context, req *malachiv1.ProduceIfRequest) ([]string, error) {
	p := c.conditional.take()
	defer c.conditional.put(p)
	p.sequence++
	req.Producer, req.Sequence = p.id, p.sequence
	began := time.Now().Round(0) // the wall clock also counts while the machine is suspended
	var resp *malachiv1.ProduceIfResponse
	unknown := false
	attempt := func(ctx context.Context, s *server) (err error) {
		req.Retry = unknown
		if resp, err = s.conditional.ProduceIf(ctx, req); err != nil {
			unknown = unknown || AsError("produce", err).OutcomeUnknown
		}
		p.server = cmp.Or(resp.GetServer(), s.base)
		return err
	}
	err := c.retryFrom(ctx, c.brokers.findHealthy(p.server), "produce", c.cfg.RequestTimeout, attempt)
	switch {
	case err != nil && ctx.Err() != nil && unknown:
		return nil, fmt.Errorf("produce: %w: %w", ErrOutcomeUnknown, explainCancel(ctx))
	case err != nil && ctx.Err() != nil:
		return nil, explainCancel(ctx)
	case err != nil:
		return nil, explainConditional(AsError("produce", err), unknown, time.Since(began))
	case len(resp.GetIds()) != len(req.GetRecords()):
		return nil, invalidResponse("%d IDs for %d records", len(resp.GetIds()), len(req.GetRecords()))
	}
	c.reportWarning(resp.GetWarning())
	return resp.GetIds(), nil
}

// explainCancel returns ErrClosed or ctx.Err(). It hides any other cause, which in an errgroup can
// be the refusal of another call.
func explainCancel(ctx context.Context) error {
	if errors.Is(context.Cause(ctx), ErrClosed) {
		return ErrClosed
	}
	return ctx.Err()
}

// deduplicationWindow is well below the hour after which a range may forget a producer. The retry
// of a stored request would then be refused.
const deduplicationWindow = 30 * time.Minute

// explainConditional converts the last error of a call. unknown says whether the outcome of any
// attempt was unknown. Only a timely refusal proves that such an attempt was not stored.
func explainConditional(e *Error, unknown bool, elapsed time.Duration) error {
	switch {
	case e.Reason != malachiv1.Reason_CONDITION_FAILED:
		e.OutcomeUnknown = unknown
		return e
	case unknown && elapsed > deduplicationWindow:
		return &Error{
			Op: "produce", Code: connect.CodeDeadlineExceeded, OutcomeUnknown: true, local: true,
			Message: "the retry came too late to tell whether the records were stored: read the key",
		}
	}
	return &ConditionError{
		LastID: e.Metadata["last_id"], LastIsTombstone: e.Metadata["last_is_tombstone"] == "true", cause: e,
	}
}

// pooledProducer is an idempotent producer that one call uses at a time.
type pooledProducer struct {
	id       string
	sequence uint64
	server   string // the base URL to try first
}

// producerPool reuses producers, because the cluster remembers only a limited number of them.
type producerPool struct {
	mu   sync.Mutex
	idle []*pooledProducer
}

func (pool *producerPool) take() *pooledProducer {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	last := len(pool.idle) - 1
	if last < 0 {
		return &pooledProducer{id: rand.Text()}
	}
	p := pool.idle[last]
	pool.idle = pool.idle[:last]
	return p
}

func (pool *producerPool) put(p *pooledProducer) {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	pool.idle = append(pool.idle, p)
}
