package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/sim/memnet"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/storage"
)

const (
	fencerID   = 7
	fencerPort = 1
	// The segments on which a fencer fails and hangs.
	sealedSegment, hungSegment = 13, 1 << 20
)

// fencer is a broker that responds to a fence with the segment's number as its end.
type fencer struct {
	intrav1connect.UnimplementedReplicaServiceHandler
	client         intrav1connect.ReplicaServiceClient
	host           *memnet.Host
	server         *http.Server
	requests, hung atomic.Int64
}

func (f *fencer) Fence(ctx context.Context, req *intrav1.FenceRequest) (*intrav1.FenceResponse, error) {
	switch seq := req.GetSegment().GetSeq(); seq {
	case sealedSegment:
		return nil, fmt.Errorf("fence: %w", storage.ErrSealed)
	case hungSegment:
		f.hung.Add(1)
		defer f.hung.Add(-1)
		<-ctx.Done()
		return nil, ctx.Err()
	default:
		return &intrav1.FenceResponse{End: uint64(seq)}, nil
	}
}

func withFencer(t *testing.T, test func(*testing.T, *fencer)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fencer{host: memnet.New(1).AddHost("h")}
		process, address := f.host.StartProcess(), f.host.Addr(fencerPort)
		defer process.Kill()
		l, err := process.Listen(t.Context(), address)
		if err != nil {
			t.Fatal(err)
		}
		handler := PeerHandler(slog.New(slog.DiscardHandler), fencerID, func(s *connect.Server) {
			intrav1connect.RegisterReplicaServiceHandler(s, f)
		})
		f.server = &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			f.requests.Add(1)
			handler.ServeHTTP(w, r)
		})}
		defer f.server.Close()
		go f.server.Serve(l) //nolint:errcheck // it ends with Close
		peers := NewPeers(func(storage.BrokerID) (string, bool) { return address, true },
			&http.Transport{DialContext: process.Dial})
		defer peers.Close()
		c, _ := peers.Client(fencerID)
		f.client = intrav1connect.NewReplicaServiceClient(c)
		test(t, f)
	})
}

func (f *fencer) fence(ctx context.Context, seq uint32, header []byte) error {
	res, err := f.client.Fence(ctx, &intrav1.FenceRequest{Segment: &intrav1.SegmentKey{Seq: seq}, Header: header})
	if err == nil && res.GetEnd() != uint64(seq) {
		return fmt.Errorf("got the result of segment %d", res.GetEnd())
	}
	return PeerCallError(ctx, fencerID, err)
}

// fenceAll fences n segments concurrently, and checks that each gets its own result.
func (f *fencer) fenceAll(t *testing.T, n uint32, header []byte) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for seq := range n {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			want := map[uint32]error{sealedSegment: storage.ErrSealed}[seq]
			if err := f.fence(ctx, seq, header); !errors.Is(err, want) {
				t.Errorf("segment %d: got %v, want %v", seq, err, want)
			}
		})
	}
}

func TestConcurrentCallsShareRequestsOfBoundedSize(t *testing.T) {
	for name, c := range map[string]struct {
		calls, bytes uint32
		want         int64
	}{
		"one":   {calls: 1, want: 1},
		"many":  {calls: 1 + 3*maxBatchCalls, want: 4},
		"large": {calls: 1 + 3*16, bytes: fullBatchBytes / 16, want: 4},
	} {
		withFencer(t, func(t *testing.T, f *fencer) {
			f.fenceAll(t, c.calls, make([]byte, c.bytes))
			if _, dials := f.host.Sent(fencerPort); f.requests.Load() != c.want || dials != 1 {
				t.Errorf("%s: %d requests on %d connections, want %d on one", name, f.requests.Load(), dials, c.want)
			}
		})
	}
}

func TestHungCallsDelayNoOthersAndEndWithTheirCallers(t *testing.T) {
	withFencer(t, func(t *testing.T, f *fencer) {
		ctx, cancel := context.WithCancel(t.Context())
		var hung sync.WaitGroup
		for range 2 { // one alone, and one in the batch
			hung.Go(func() {
				if err := f.fence(ctx, hungSegment, nil); !errors.Is(err, storage.ErrUnavailable) {
					t.Errorf("a cancelled call returned %v", err)
				}
			})
		}
		synctest.Wait()
		f.fenceAll(t, 20, nil)
		f.fenceAll(t, 20, nil)
		running := f.hung.Load()
		cancel()
		hung.Wait()
		<-time.After(time.Second)
		if running != 2 || f.hung.Load() != 0 {
			t.Errorf("%d handlers hung, and %d still do", running, f.hung.Load())
		}
	})
}

func TestBrokerThatIsDownIsNotDialedForEachCall(t *testing.T) {
	withFencer(t, func(t *testing.T, f *fencer) {
		synctest.Wait()
		_ = f.server.Close()
		var calls sync.WaitGroup
		for seq := range uint32(100) {
			calls.Go(func() {
				if err := f.fence(t.Context(), seq, nil); !errors.Is(err, storage.ErrUnavailable) {
					t.Errorf("segment %d: %v", seq, err)
				}
			})
			<-time.After(batchWait / 10)
		}
		calls.Wait()
		if _, dials := f.host.Sent(fencerPort); dials > 11 {
			t.Errorf("%d dials", dials)
		}
	})
}

func TestBatchServerRejectsOtherProceduresAndTooManyCalls(t *testing.T) {
	var out intrav1connect.BatchServiceCallManyServerStream
	req := &intrav1.CallManyRequest{Procedure: intrav1connect.ReplicaServiceReadProcedure}
	if err := (batchServer{}).CallMany(t.Context(), req, out); connect.CodeOf(err) != connect.CodeUnimplemented {
		t.Errorf("reads: %v", err)
	}
	req.Procedure, req.Calls = batchedProcedures[0], make([]*intrav1.BatchedCall, maxBatchCalls+1)
	if err := (batchServer{}).CallMany(t.Context(), req, out); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("too many: %v", err)
	}
}
