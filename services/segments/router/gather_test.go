package router

import (
	"context"
	"errors"
	"log/slog"
	"net/http/httptest"
	"slices"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
)

// onePrimary has one committed batch in each segment, but no longer serves the first.
type onePrimary struct {
	Local
	data []byte
}

func (onePrimary) Committed(id storage.SegmentID) (storage.End, error) {
	if id.Seq == 0 {
		return 0, storage.ErrStaleRoute
	}
	return 1, nil
}

func (p onePrimary) ReadCommitted(
	storage.SegmentID, storage.Offset, storage.End, int, func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	return []reader.Batch{{Data: p.data}}, 1, nil
}

func TestTailsHaveAllEndsAndTheBatchesThatFit(t *testing.T) {
	var b batch.Builder
	b.Add(&batch.Record{Value: []byte("value")}, 0)
	data, _ := b.Build(nil, batch.Options{})
	batch.Stamp(data, 0, 1, storage.Slice{})
	var open []*metadata.Segment
	for id := (storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}); id.Seq < 3; id.Seq++ {
		open = append(open, &metadata.Segment{ID: id, State: metadata.SegmentOpen, Replicas: []storage.BrokerID{2, 1}})
	}
	for name, c := range map[string]struct {
		lacking, records, cut, want int
		backlog                     int64
		inZone                      bool
	}{
		"room for all":     {want: 2},
		"a byte too few":   {lacking: 1, want: 1},
		"one record":       {records: 1, want: 1},
		"long tails":       {backlog: 1 << 20},
		"corrupt batches":  {cut: 1},
		"follower in zone": {inZone: true},
	} {
		t.Run(name, func(t *testing.T) {
			server := httptest.NewServer(rpc.PeerHandler(slog.New(slog.DiscardHandler), 2, func(s *connect.Server) {
				intrav1connect.RegisterTailServiceHandler(s, TailServer{
					Local:      onePrimary{data: data[:len(data)-c.cut]},
					CountBytes: func(storage.SegmentID, storage.Offset) int64 { return c.backlog },
				})
			}))
			defer server.Close()
			address := server.Listener.Addr().String()
			peers := rpc.NewPeers(func(storage.BrokerID) (string, bool) { return address, true }, nil)
			defer peers.Close()
			seals, never := 0, func(storage.BrokerID) bool { return false }
			r := New(Config{Self: 1}, Deps{
				Peers: peers, Impaired: never, Near: never,
				RequestSeal: func(storage.SegmentID, replication.Reason) { seals++ },
			})
			ctx, cancel := context.WithCancel(t.Context())
			from := make([]storage.Offset, len(open))
			ends, batches := r.ReadTails(ctx, open, from, 2*len(data)-c.lacking, c.records, c.inZone)
			if !errors.Is(ends[0].Err, storage.ErrStaleRoute) || ends[1].Committed != 1 || ends[2].Committed != 1 {
				t.Errorf("the ends are %v", ends)
			}
			if n := len(slices.Concat(batches...)); n != c.want {
				t.Errorf("%d batches, want %d", n, c.want)
			}
			cancel()
			r.ReadTails(ctx, open, from, 0, 0, false)
			if seals != 1 {
				t.Errorf("%d seals were requested for one stale segment and a canceled call", seals)
			}
		})
	}
}
