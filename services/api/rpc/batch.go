package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/storage"
)

const (
	// A batch is full at maxBatchCalls, or once its requests reach fullBatchBytes.
	maxBatchCalls  = 256
	fullBatchBytes = 1 << 20
	// batchWait is the longest that a call waits for earlier ones before it is sent, and that a
	// result waits for later ones.
	batchWait = 10 * time.Millisecond
)

// batchedProcedures are the calls that a failover makes for each range. They are idempotent and
// independent of each other, and their responses are small.
var batchedProcedures = []string{
	intrav1connect.ReplicaServiceAskProcedure,
	intrav1connect.ReplicaServiceDrainProcedure,
	intrav1connect.ReplicaServiceFenceProcedure,
	intrav1connect.ReplicaServiceOpenReplicaProcedure,
	intrav1connect.CoordinatorServiceRequestPassProcedure,
	intrav1connect.CoordinatorServiceEnsureHeadProcedure,
}

// batchInterceptor combines concurrent calls of batchedProcedures, and sends them with client.
func batchInterceptor(client *connect.Client, b storage.BrokerID) connect.ClientInterceptor {
	batchers := map[string]*batcher{}
	for _, procedure := range batchedProcedures {
		batchers[procedure] = &batcher{client: client, broker: b, procedure: procedure}
	}
	return func(next connect.ClientFunc) connect.ClientFunc {
		return func(ctx context.Context, spec connect.Spec) (connect.ClientStream, error) {
			if b := batchers[spec.Procedure]; b != nil {
				return &unaryStream{call: func(req, res any) error { return b.call(ctx, spec, req, res) }}, nil
			}
			return next(ctx, spec)
		}
	}
}

// unaryStream presents a function as the client's end of a unary call.
type unaryStream struct {
	call    func(req, res any) error
	request any
}

func (s *unaryStream) Send(req any) error    { s.request = req; return nil }
func (s *unaryStream) Receive(res any) error { return s.call(s.request, res) }
func (*unaryStream) SendHeaders() error      { return nil }
func (*unaryStream) CloseSend() error        { return nil }
func (*unaryStream) Close() error            { return nil }

// batcher sends the calls of one procedure to one broker. A call that finds it idle is sent alone.
// Those that arrive meanwhile go together in the next request, once the previous one has succeeded
// or batchWait has passed. A broker that is down is thus dialed once per batchWait.
type batcher struct {
	client    *connect.Client
	broker    storage.BrokerID
	procedure string

	mu     sync.Mutex
	busy   bool // a request has the turn
	queued []*queuedCall
}

// queuedCall is a call whose caller waits for done.
type queuedCall struct {
	ctx      context.Context // of the caller
	request  []byte
	response []byte
	done     chan error
}

func (b *batcher) call(ctx context.Context, spec connect.Spec, req, res any) error {
	request, err := proto.Marshal(req.(proto.Message))
	if err != nil {
		return err
	}
	c := &queuedCall{ctx: ctx, request: request, done: make(chan error, 1)}
	if !b.enqueueIfBusy(c) {
		return b.withTurn(func() error { return b.client.CallUnary(ctx, spec, req, res) })
	}
	select {
	case err = <-c.done:
	case <-ctx.Done():
		return ctx.Err()
	}
	if err != nil {
		return err
	}
	return proto.Unmarshal(c.response, res.(proto.Message))
}

// enqueueIfBusy queues a call, or else gives it the turn.
func (b *batcher) enqueueIfBusy(c *queuedCall) (queued bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if queued = b.busy; queued {
		b.queued = append(b.queued, c)
	}
	b.busy = true
	return queued
}

// withTurn runs a request that has the turn, and passes the turn on.
func (b *batcher) withTurn(send func() error) error {
	expiry := time.AfterFunc(batchWait, b.passTurn)
	err := send()
	if err == nil && expiry.Stop() {
		b.passTurn()
	}
	return err
}

// passTurn starts the next batch, if calls are waiting. Its goroutine ends with its last caller.
func (b *batcher) passTurn() {
	b.mu.Lock()
	defer b.mu.Unlock()
	var calls []*queuedCall
	for size := 0; len(b.queued) > 0 && len(calls) < maxBatchCalls && size < fullBatchBytes; {
		if c := b.queued[0]; c.ctx.Err() == nil {
			calls, size = append(calls, c), size+len(c.request)
		}
		b.queued[0], b.queued = nil, b.queued[1:]
	}
	if b.busy = len(calls) > 0; b.busy {
		go b.runBatch(calls)
	}
}

// runBatch completes all calls. The request is cancelled once none of their callers waits for it.
func (b *batcher) runBatch(calls []*queuedCall) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var waiting atomic.Int64
	waiting.Store(int64(len(calls)))
	leave := func() {
		if waiting.Add(-1) == 0 {
			cancel()
		}
	}
	req := &intrav1.CallManyRequest{Procedure: b.procedure}
	pending := make(map[uint32]func(response []byte, err error), len(calls))
	for i, c := range calls {
		call := &intrav1.BatchedCall{Request: c.request, RequestId: requestID(c.ctx)}
		if at, ok := c.ctx.Deadline(); ok {
			call.TimeoutMs = max(time.Until(at).Milliseconds(), 1)
		}
		req.Calls = append(req.Calls, call)
		stop := context.AfterFunc(c.ctx, leave)
		pending[uint32(i)] = func(response []byte, err error) {
			c.response = response
			c.done <- err
			if stop() {
				leave()
			}
		}
	}
	err := b.withTurn(func() error { return b.exchange(ctx, req, pending) })
	if err == nil {
		err = fmt.Errorf("no result in a batch of %d calls", len(calls))
	}
	for _, complete := range pending {
		complete(nil, err)
	}
}

// exchange sends a batch, and completes and removes the pending calls that get a result.
func (b *batcher) exchange(
	ctx context.Context, req *intrav1.CallManyRequest, pending map[uint32]func([]byte, error),
) error {
	stream, err := intrav1connect.NewBatchServiceClient(b.client).CallMany(ctx, req)
	if err != nil {
		return err
	}
	defer stream.Close() //nolint:errcheck // the results have arrived, or Receive has failed
	for len(pending) > 0 {
		res, err := stream.Receive()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if len(res.GetResults()) == len(pending) {
			// Read the end of the stream first: the last result cancels ctx, which would close a
			// connection that is still in use.
			_, _ = stream.Receive()
		}
		for _, r := range res.GetResults() {
			if complete := pending[r.GetIndex()]; complete != nil {
				delete(pending, r.GetIndex())
				complete(r.GetResponse(), FromPeer(b.broker, r.GetError()))
			}
		}
	}
	return nil
}
