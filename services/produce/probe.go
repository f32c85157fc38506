package produce

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// A policy, a size limit or a subject can change between two attempts, so validation can refuse the
// retry of a stored write. A probe asks the primaries about that. It is a conditional append whose
// condition is never true: a primary deduplicates before it checks a condition, so it recognizes a
// stored batch, and appends nothing.

const (
	// impossibleID is too short to be the ID of a record.
	impossibleID = "-"
	// maxProbes limits the concurrent probes of one request.
	maxProbes = 16
)

var errNotStored = errors.New("no earlier attempt is stored")

// ConfirmRefusal takes the error of ValidateBatch for a batch of AppendOwn. It returns nil if the
// batch is stored already.
func (s *Service) ConfirmRefusal(ctx context.Context, b OwnBatch, refusal error) error {
	h, _ := batch.ParseHeader(b.Data) // the builder has checked it
	writes := []*write{{header: h, data: b.Data}}
	return s.confirmRefusal(ctx, admission.Internal(), b.Topic, &Request{Transcoded: b.Data}, writes, refusal)
}

// confirmRefusal takes the error of a validation. It returns nil if all the writes are stored, so
// that they can continue as duplicates.
func (s *Service) confirmRefusal(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, writes []*write, refusal error,
) error {
	var probes []*write
	for _, w := range writes {
		if !w.header.Producer.IsZero() {
			probes = append(probes, new(*w))
		}
	}
	if len(probes) == 0 || !mayFollowSuccess(refusal) {
		return refusal
	}
	if err := s.findResends(ctx, ticket, t, req, probes); err != nil {
		return err
	}
	if req.Transcoded == nil {
		if isBecomingElastic(t) {
			return newBecomingElasticError(t)
		}
		// placeWrites would also store tombstones in other partitions.
		if err := s.divideWrites(t, req, probes, nil); err != nil {
			return err
		}
	}
	c := newCall(s, t, probes, req.isStrict())
	c.placedBy, c.named, c.waitUntil = req.placedBy, req.named != nil, req.WaitUntil
	c.unordered, c.probeSlots = true, make(chan struct{}, maxProbes)
	c.run(ctx)
	return judgeProbes(probes, len(probes) == len(writes), refusal)
}

// mayFollowSuccess reports whether an earlier attempt can have passed the check that has failed.
func mayFollowSuccess(refusal error) bool { return isOversized(refusal) || isInvalidRecord(refusal) }

func isInvalidRecord(err error) bool {
	refusal, ok := errors.AsType[*rpc.Error](err)
	return ok && refusal.Reason == v1.Reason_INVALID_RECORD
}

// judgeProbes returns the result of confirmRefusal. coversAll means that every write has a probe.
func judgeProbes(probes []*write, coversAll bool, refusal error) error {
	allStored, someStored := coversAll, false
	var failure error
	for _, w := range probes {
		if r, _ := w.summarize(); isSuperseded(r.Err) && coversAll && len(probes) == 1 {
			return r.Err // a pipelining producer takes it as proof
		}
		for _, p := range w.leafWrites() {
			allStored = allStored && p.state == written
			isStale := errors.Is(p.err, storage.ErrStaleSequence)
			switch {
			case errors.Is(p.err, errNotStored), errors.Is(p.err, storage.ErrTopicNotFound):
			// This part is not stored.
			case isStale && p.header.Kafka:
			// Neither is this one: it follows a gap in the sequences, or has overtaken its
			// predecessor.
			case p.state == written, isStale:
				// A stale sequence can be this very write. Its stored form can differ from the
				// probe, because tombstones that went to other partitions are missing from it.
				someStored = true
			default:
				failure = cmp.Or(failure, p.err)
			}
		}
	}
	switch {
	case allStored:
		return nil
	case failure != nil:
		return failure
	case someStored:
		// The rest stays refused, because nothing shows that it was ever valid. A plain refusal
		// would claim that no record is stored.
		unknownErr := rpc.Annotate(refusal, "an earlier attempt may have stored some of the records", "retried", "true")
		unknownErr.OutcomeUnknown = true
		return unknownErr
	}
	return refusal
}

// startProbe asks the primary of a write's segment whether the write is stored.
func (c *call) startProbe(ctx context.Context, w *write) {
	segment := w.segment
	req := &intrav1.AppendIfRequest{
		Segment: rpc.SegmentKey(segment.ID), Batch: w.data, LastId: impossibleID,
		History: &intrav1.KeyHistory{End: uint64(storage.MaxOffset)}, // which leaves nothing to search
	}
	c.probeSlots <- struct{}{}
	c.lookups.Go(func() {
		defer func() { <-c.probeSlots }()
		res, err := c.s.deps.AppendIf(ctx, segment, req)
		if err == nil && res.GetAppended() == nil {
			err = errNotStored
		} else if errors.Is(err, storage.ErrOutcomeUnknown) { // a probe appends nothing
			err = fmt.Errorf("look for an earlier attempt: %s: %w", storage.Text(err), storage.ErrUnavailable)
		}
		c.postResult(appendResult{w: w, err: err})
	})
}
