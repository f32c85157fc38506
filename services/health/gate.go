package health

import (
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/rpc"
)

// gate turns producers and consumers away while this broker is degraded.
// Otherwise a client would stay with a broker that serves some of its ranges,
// and never get the others. Administrative calls pass.
type gate struct {
	malachiv1connect.ProduceServiceHandler
	malachiv1connect.FetchServiceHandler
	malachiv1connect.GroupServiceHandler
	whileHealthy func() context.Context
	checkQuorum  func(topic string) error
}

// Gate wraps the public services so that they reject producers and consumers while this broker is
// degraded. checkQuorum returns an error if too few brokers are reachable to commit a write to the
// topic.
func (m *Monitor) Gate(s rpc.Services, checkQuorum func(topic string) error) rpc.Services {
	g := &gate{s.Produce, s.Fetch, s.Group, m.WhileHealthy, checkQuorum}
	s.Produce, s.Fetch, s.Group = g, g, g
	return s
}

// guardRead runs read, and interrupts it if the broker becomes degraded.
func (g *gate) guardRead(ctx context.Context, read func(context.Context) error) error {
	healthy := g.whileHealthy()
	if healthy.Err() == nil {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(healthy, cancel)()
		if err := read(ctx); err == nil || healthy.Err() == nil {
			return err
		}
	}
	return context.Cause(healthy)
}

// Produce is refused but never interrupted, which would lose its outcome.
func (g *gate) Produce(ctx context.Context, req *v1.ProduceRequest) (*v1.ProduceResponse, error) {
	if err := context.Cause(g.whileHealthy()); err != nil {
		return nil, err
	}
	if len(req.GetBatches()) > 0 { // an SDK tries another broker; plain records wait for the others to return
		if err := g.checkQuorum(req.GetTopic()); err != nil {
			return nil, err
		}
	}
	return g.ProduceServiceHandler.Produce(ctx, req)
}

// Fetch is a guarded read.
func (g *gate) Fetch(ctx context.Context, req *v1.FetchRequest) (res *v1.FetchResponse, err error) {
	err = g.guardRead(ctx, func(ctx context.Context) error {
		res, err = g.FetchServiceHandler.Fetch(ctx, req)
		return err
	})
	return res, err
}

// ReadLast is a guarded read.
func (g *gate) ReadLast(ctx context.Context, req *v1.ReadLastRequest) (res *v1.ReadLastResponse, err error) {
	err = g.guardRead(ctx, func(ctx context.Context) error {
		res, err = g.FetchServiceHandler.ReadLast(ctx, req)
		return err
	})
	return res, err
}

// Subscribe is a guarded read.
func (g *gate) Subscribe(
	ctx context.Context, req *v1.SubscribeRequest, stream malachiv1connect.FetchServiceSubscribeServerStream,
) error {
	return g.guardRead(ctx, func(ctx context.Context) error {
		return g.FetchServiceHandler.Subscribe(ctx, req, stream)
	})
}

// Poll is a guarded read.
func (g *gate) Poll(ctx context.Context, req *v1.PollRequest) (res *v1.PollResponse, err error) {
	err = g.guardRead(ctx, func(ctx context.Context) error {
		res, err = g.GroupServiceHandler.Poll(ctx, req)
		return err
	})
	return res, err
}
