package router

import (
	"context"
	"log/slog"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// countingPrimary accepts all forwarded batches, and records how many each request has.
type countingPrimary struct {
	intrav1connect.UnimplementedReplicaServiceHandler
	mu    sync.Mutex
	sizes []int
}

func (p *countingPrimary) Forward(_ context.Context, req *intrav1.ForwardRequest) (*intrav1.ForwardResponse, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sizes = append(p.sizes, len(req.GetBatches()))
	return &intrav1.ForwardResponse{Answers: slices.Repeat([]*intrav1.ForwardAnswer{{}}, len(req.GetBatches()))}, nil
}

type idleLocal struct{ Local }

func (idleLocal) Flush() {}

func TestQueuedBatchesReachTheirPrimaryInAsFewRequestsAsFit(t *testing.T) {
	for batchBytes, want := range map[int][]int{100: {12}, forwardBytes / 8: {4, 8}} {
		primary := &countingPrimary{}
		server := httptest.NewServer(rpc.PeerHandler(slog.New(slog.DiscardHandler), 2, func(s *connect.Server) {
			intrav1connect.RegisterReplicaServiceHandler(s, primary)
		}))
		t.Cleanup(server.Close)
		peers := rpc.NewPeers(
			func(storage.BrokerID) (string, bool) { return server.Listener.Addr().String(), true },
			nil,
		)
		t.Cleanup(peers.Close)
		r := New(Config{Self: 1}, Deps{
			Local: idleLocal{}, Peers: peers, Impaired: func(storage.BrokerID) bool { return false },
		})
		results := make(chan error, 12)
		for i := range cap(results) {
			seg := &metadata.Segment{ID: storage.SegmentID{Seq: uint32(i)}, Replicas: []storage.BrokerID{2}}
			if err := r.Queue(
				seg,
				make([]byte, batchBytes),
				func(_ wire.Appended, err error) { results <- err },
			); err != nil {
				t.Fatal(err)
			}
		}
		r.Flush()
		for range cap(results) {
			if err := <-results; err != nil {
				t.Fatal(err)
			}
		}
		slices.Sort(primary.sizes)
		if !slices.Equal(primary.sizes, want) {
			t.Errorf("batches of %d bytes: got requests of %v batches, want %v", batchBytes, primary.sizes, want)
		}
	}
}
