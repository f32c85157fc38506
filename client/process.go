package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group/member"
)

// growAfter is the number of commits after which Process doubles a batch size that it has lowered.
const growAfter = 16

// Output collects the records that Member.Process commits together with a batch. It is valid until
// the handler returns, and is not safe for concurrent use.
type Output struct {
	topic, group string // of the input
	writes       []Write
}

// Add copies records into the transaction. An invalid record ends Process.
func (o *Output) Add(topic string, records ...Record) {
	if len(o.writes) == 0 || o.writes[len(o.writes)-1].Topic != topic {
		o.writes = append(o.writes, Write{Topic: topic})
	}
	w := &o.writes[len(o.writes)-1]
	for _, r := range records {
		r.Key, r.Value, r.Headers = bytes.Clone(r.Key), bytes.Clone(r.Value), slices.Clone(r.Headers)
		for i, h := range r.Headers {
			r.Headers[i].Value = bytes.Clone(h.Value)
		}
		if r.ToPartition != nil {
			r.ToPartition = new(*r.ToPartition)
		}
		w.Records = append(w.Records, r)
	}
}

// AddDeadLetter adds a record of the batch that could not be processed, with the headers of
// DeadLetterPrefix if it has room for them. cause must not be nil.
func (o *Output) AddDeadLetter(topic string, r Record, cause error) {
	letter, _ := withDeadLetterHeaders(r, describeDeadLetter(o.topic, o.group, r.ID, 1, cause))
	o.Add(topic, letter)
}

// Process consumes, transforms and produces exactly once. It joins the group, calls handler for
// each batch of records, and commits the handler's output and the group's position in one
// transaction. It ends like Handle, and then leaves the group. It needs the grant write for each
// output topic.
//
// A batch is never empty, and has at most one page and GroupConfig.MaxRecords records. The handler
// can get a record again, but only one of its outputs is committed, so it should have no other
// effects. That happens after a crash, after the member has lost its ranges or the outcome of a
// commit and rejoined, and with a smaller batch after an output exceeded a limit of Transact.
//
// An error of the handler ends Process, and nothing of that batch is committed. To continue past a
// bad record, use Output.AddDeadLetter. A *BatchError also ends Process.
func (m *Member) Process(
	ctx context.Context, handler func(ctx context.Context, batch []Record, out *Output) error,
) (err error) {
	if m.cfg.Commit != CommitAuto || m.cfg.BeforeCommit != nil {
		return fmt.Errorf("group %s: Process commits each batch, so use CommitAuto without BeforeCommit: %w",
			m.group, ErrInvalid)
	}
	m.reader.cfg.IDs, m.processing = true, true
	p := &processing{handler: handler, groupLoop: groupLoop{
		Member: m, limits: member.BatchLimits{Items: m.reader.cfg.MaxRecords, Wait: math.MaxInt64, OnePage: true},
		reportDamage: func(damage error) error { return damage },
	}}
	p.processBatch = p.transformBatch
	defer func() { m.processing, err = false, errors.Join(err, m.Leave(context.WithoutCancel(ctx))) }()
	return p.run(ctx)
}

// processing is one call of Process.
type processing struct {
	groupLoop
	handler func(context.Context, []Record, *Output) error
	fitted  int // commits since an output was too large
}

// transformBatch finishes a batch only if its transaction has succeeded. No other call of the
// member carries the batch's position before that.
func (p *processing) transformBatch(ctx context.Context, m *membership, batch []Record) (member.Outcome, error) {
	out := &Output{topic: m.topic, group: m.group}
	if err := p.handler(ctx, batch, out); err != nil {
		return member.Failed, err
	}
	m.updateState(func(s *member.State) { s.SetWorking(m.readClock(), false) })
	if queryState(m, (*member.State).Lost) != nil {
		return member.Failed, nil
	}
	err := m.sendTransaction(ctx, out.writes)
	switch {
	case err == nil:
		if p.fitted++; p.fitted%growAfter == 0 {
			p.limits.Items = min(2*p.limits.Items, p.reader.cfg.MaxRecords)
		}
		return member.Committed, nil
	case ctx.Err() != nil:
		return member.Failed, context.Cause(ctx)
	case errors.Is(err, ErrOutcomeUnknown),
		hasReason(err, malachiv1.Reason_MEMBER_GONE, malachiv1.Reason_STALE_SEQUENCE):
		// Only a new member learns the true position, because it waits for this transaction.
		m.updateState(func(s *member.State) {
			s.MarkLost(&Error{
				Op: "process", Code: connect.CodeFailedPrecondition, Reason: malachiv1.Reason_MEMBER_GONE, cause: err,
				Message: "the member left its group, to resume from the committed position: " + err.Error(),
			})
		})
		_ = m.sendLeave(ctx) // on failure, the join replaces the member
		return member.Failed, nil
	case errors.Is(err, ErrTooLarge) && len(batch) > 1:
		p.limits.Items, p.fitted = len(batch)/2, 0
		queryState(m, (*member.State).Rewind)
		return member.Failed, nil
	}
	return member.Failed, fmt.Errorf("commit the output of the batch that starts at record %s: %w", batch[0].ID, err)
}

// sendTransaction commits writes with the position after the delivered batch.
func (m *membership) sendTransaction(ctx context.Context, writes []Write) error {
	end := queryState(m, (*member.State).BatchEnd)
	err := m.client.commitTransaction(ctx, &malachiv1.TransactRequest{
		Sequence: m.sequence + 1, Position: &malachiv1.TransactPosition{
			Topic: m.topic, Group: m.group, Member: queryState(m, (*member.State).ID),
			Cursor: end.Cursor, Delivered: encodeProgress(end.Offsets), Fetched: end.Fetched,
		},
	}, writes, m.client.cfg.Tracer)
	if err == nil {
		m.sequence++
	}
	return err
}
