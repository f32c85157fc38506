package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/storage"
)

type sink struct {
	intrav1connect.UnimplementedReplicaServiceHandler
}

func (sink) Ship(ctx context.Context, req *intrav1.ShipRequest) (*intrav1.ShipResponse, error) {
	defer codec.Recycle(ctx)
	return &intrav1.ShipResponse{Answers: []*intrav1.SegmentAnswer{{End: req.GetNumber()}}}, nil
}

func cpu() float64 {
	var u syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return float64(u.Utime.Nano()+u.Stime.Nano()) / 1e3
}

func switches() float64 {
	var u syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return float64(u.Nvcsw + u.Nivcsw)
}

// BenchmarkPeerCall measures the CPU time that both ends of a call between brokers take.
func BenchmarkPeerCall(b *testing.B) {
	for _, size := range []int{1 << 10, 256 << 10, 1 << 20} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			web := httptest.NewServer(PeerHandler(slog.New(slog.DiscardHandler), 1, func(s *connect.Server) {
				intrav1connect.RegisterReplicaServiceHandler(s, sink{})
			}))
			defer web.Close()
			peers := NewPeers(func(storage.BrokerID) (string, bool) {
				return strings.TrimPrefix(web.URL, "http://"), true
			}, nil)
			defer peers.Close()
			c, _ := peers.Client(1)
			client := intrav1connect.NewReplicaServiceClient(c)
			req := &intrav1.ShipRequest{Appends: []*intrav1.SegmentAppend{{Batches: [][]byte{make([]byte, size)}}}}
			call := func() {
				if _, err := client.Ship(context.Background(), req); err != nil {
					b.Fatal(err)
				}
			}
			for range 100 {
				call()
			}
			b.SetBytes(int64(size))
			began, sw := cpu(), switches()
			for b.Loop() {
				call()
			}
			b.ReportMetric((cpu()-began)/float64(b.N), "cpu-us/op")
			b.ReportMetric((switches()-sw)/float64(b.N), "switches/op")
		})
	}
}
