package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/storage"
)

// batchServer passes the calls of a batch to their usual handlers. It implements
// intrav1connect.BatchServiceHandler.
type batchServer struct{ handlers *connect.Server }

// CallMany runs the calls concurrently. A slow one delays the other results by at most batchWait.
func (s batchServer) CallMany(
	ctx context.Context, req *intrav1.CallManyRequest, out intrav1connect.BatchServiceCallManyServerStream,
) error {
	if !slices.Contains(batchedProcedures, req.GetProcedure()) { // a later version may batch more
		return connect.Errorf(connect.CodeUnimplemented, "%.100q is not accepted in batches", req.GetProcedure())
	}
	left := len(req.GetCalls())
	if left > maxBatchCalls {
		return fmt.Errorf("a batch of %d calls exceeds the limit of %d: %w", left, maxBatchCalls, storage.ErrTooLarge)
	}
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan *intrav1.BatchedResult, left)
	for i, call := range req.GetCalls() {
		calls.Go(func() {
			response, err := s.runCall(ctx, req.GetProcedure(), call)
			results <- &intrav1.BatchedResult{Index: uint32(i), Response: response, Error: PeerError(err)}
		})
	}
	for left > 0 {
		ready := collectResults(results, left)
		if err := out.Send(&intrav1.CallManyResponse{Results: ready}); err != nil {
			return err
		}
		left -= len(ready)
	}
	return nil
}

// collectResults waits for one result, and then up to batchWait until it has limit results.
func collectResults(results <-chan *intrav1.BatchedResult, limit int) []*intrav1.BatchedResult {
	ready := []*intrav1.BatchedResult{<-results}
	expiry := time.NewTimer(batchWait)
	defer expiry.Stop()
	for len(ready) < limit {
		select {
		case r := <-results:
			ready = append(ready, r)
		case <-expiry.C:
			return ready
		}
	}
	return ready
}

func (s batchServer) runCall(ctx context.Context, procedure string, call *intrav1.BatchedCall) ([]byte, error) {
	if ms := call.GetTimeoutMs(); ms > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(ms)*time.Millisecond)
		defer cancel()
	}
	info, stream := &connect.CallInfo{}, &encodedStream{request: call.GetRequest()}
	if id := call.GetRequestId(); id != "" {
		info.RequestHeader().Set(requestIDHeader, id)
	}
	err := s.handlers.Call(ctx, procedure, info, stream)
	return stream.response, cmp.Or(errors.Unwrap(err), err) // the handler's error, without the Connect code
}

// encodedStream is the server's end of a unary call whose messages are in memory.
type encodedStream struct{ request, response []byte }

func (*encodedStream) SendHeaders() error { return nil }

func (s *encodedStream) Receive(req any) error {
	return proto.Unmarshal(s.request, req.(proto.Message))
}

func (s *encodedStream) Send(res any) (err error) {
	s.response, err = proto.Marshal(res.(proto.Message))
	return err
}
