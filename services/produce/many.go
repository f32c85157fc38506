package produce

import (
	"context"
	"fmt"
	"runtime/debug"
	"sync"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/rpc"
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

// appendMany appends the batches concurrently, and sends all results that are ready together.
func (s *Service) appendMany(
	ctx context.Context, req *v1.ProduceManyRequest, send func(*v1.ProduceManyResponse) error,
) error {
	var appends sync.WaitGroup
	defer appends.Wait()
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	n := len(req.GetBatches())
	ready, internal := make(chan *v1.ProduceResult, n), make(chan error, n)
	for i := range n {
		appends.Go(func() {
			defer func() {
				if r := recover(); r != nil { // as in Produce, it must end only this call
					internal <- fmt.Errorf("panic: %v\n%s", r, debug.Stack())
				}
			}()
			if r, err := s.appendOne(ctx, req, i); err != nil {
				internal <- err
			} else {
				ready <- r
			}
		})
	}
	for n > 0 {
		var out v1.ProduceManyResponse
		for ; len(out.Results) == 0 || len(ready) > 0; n-- {
			select {
			case r := <-ready:
				out.Results = append(out.Results, r)
			case err := <-internal:
				return &rpc.Error{Reason: v1.Reason_INTERNAL, Cause: err, OutcomeUnknown: true}
			}
		}
		if err := send(&out); err != nil {
			return fmt.Errorf("%w: send results: %s", storage.ErrOutcomeUnknown, err.Error())
		}
	}
	return nil
}

// appendOne appends the i-th batch of an admitted request. It returns only internal errors, which
// must end the call to be logged.
func (s *Service) appendOne(ctx context.Context, req *v1.ProduceManyRequest, i int) (*v1.ProduceResult, error) {
	results, err := s.Append(ctx, admission.Internal(), req.GetTopics()[i], Request{Batches: req.GetBatches()[i : i+1]})
	if err != nil {
		if _, _, _, known := rpc.Describe(err); !known {
			return nil, err
		}
		results = []Result{{Err: err}}
	}
	results[0].Index = i
	return s.resultToProto(&results[0]), nil
}
