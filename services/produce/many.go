package produce

import (
	"context"
	"fmt"
	"runtime/debug"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// maxManyBatches limits the batches of a ProduceMany call.
	maxManyBatches = 64
	// appendMemory estimates the goroutine and the state of one concurrent append.
	appendMemory = 16 << 10
)

// ProduceMany appends batches to any topics, all of which the gate has authorized. The proto file
// documents the contract.
func (s *Service) ProduceMany(
	ctx context.Context, req *v1.ProduceManyRequest, stream malachiv1connect.BundleServiceProduceManyServerStream,
) error {
	if err := admitMany(ctx, admission.From(ctx), req); err != nil {
		return err
	}
	return s.appendMany(ctx, req, stream.Send)
}

// admitMany checks the limits of a request, and charges each batch like a call of its own.
func admitMany(ctx context.Context, ticket *admission.Ticket, req *v1.ProduceManyRequest) error {
	n := len(req.GetBatches())
	if n > maxManyBatches || n != len(req.GetTopics()) {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"the request has %d batches and %d topics: send at most %d batches, and the topic of each",
			n, len(req.GetTopics()), maxManyBatches)
	}
	decoded, charge := 0, 0
	for _, b := range req.GetBatches() {
		plain := 0
		if h, err := batch.ParseHeader(b); err == nil { // Append reports the others
			plain = int(h.PlainBytes)
		}
		decoded, charge = decoded+plain, charge+max(plain, admission.MinCharge)
	}
	if decoded > storage.LimitRequest.Max {
		return fmt.Errorf("uncompressed %w", storage.LimitRequest.Exceeded(decoded))
	}
	if err := ticket.Reserve(ctx, decoded+n*appendMemory); err != nil {
		return err
	}
	ticket.Charge(charge)
	return nil
}

// appendMany appends the batches of an admitted request, and sends all results that are ready
// together.
func (s *Service) appendMany(
	ctx context.Context, req *v1.ProduceManyRequest, send func(*v1.ProduceManyResponse) error,
) (failure error) {
	defer func() {
		if r := recover(); r != nil {
			panics.ExitIfCritical(r)
			failure = failInternally(fmt.Errorf("panic: %v\n%s", r, debug.Stack()))
		}
	}()
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	items := make([]Item, len(req.GetBatches()))
	for i := range items {
		items[i].Topic, items[i].Batches = req.GetTopics()[i], req.GetBatches()[i:i+1]
	}
	s.AppendEach(ctx, admission.Internal(), items, func(finished []int) {
		for _, i := range finished {
			rpc.NoteFailure(admission.OutcomeOf(ctx), items[i].Topic, items[i].Err)
		}
		if failure == nil {
			failure = s.sendResults(items, finished, send)
		}
		if failure != nil {
			cancel()
		}
	})
	return failure
}

// sendResults fails on an internal error, which must end the call to be logged.
func (s *Service) sendResults(items []Item, finished []int, send func(*v1.ProduceManyResponse) error) error {
	var out v1.ProduceManyResponse
	for _, i := range finished {
		r := Result{Err: items[i].Err}
		if r.Err == nil {
			r = items[i].Results[0]
		} else if _, _, _, known := rpc.Describe(r.Err); !known {
			return failInternally(r.Err)
		}
		r.Index = i
		out.Results = append(out.Results, s.resultToProto(&r))
	}
	if err := send(&out); err != nil {
		return fmt.Errorf("%w: send results: %s", storage.ErrOutcomeUnknown, err.Error())
	}
	return nil
}

func failInternally(cause error) error {
	return &rpc.Error{Reason: v1.Reason_INTERNAL, Cause: cause, OutcomeUnknown: true}
}
