package router

import (
	"context"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestReadsInFlightAreBoundedForEachSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int64
		fail := make(chan struct{})
		peers := rpc.NewPeers(func(storage.BrokerID) (string, bool) { return "127.0.0.1:0", true }, &http.Transport{
			DialContext: func(context.Context, string, string) (net.Conn, error) {
				calls.Add(1)
				<-fail
				return nil, net.ErrClosed
			},
		})
		defer peers.Close()
		r := New(Config{Self: 1, ReadBytes: 8 << 20}, Deps{
			Peers: peers, Impaired: func(storage.BrokerID) bool { return false },
		})
		for _, source := range []storage.BrokerID{2, 2, 2, 2, 2, 3} {
			seg := &metadata.Segment{State: metadata.SegmentSealed, Replicas: []storage.BrokerID{source}}
			go r.Read(t.Context(), seg, 0, 4<<20, nil)
		}
		synctest.Wait()
		atOnce := calls.Load()
		close(fail)
		synctest.Wait()
		if atOnce != 3 || calls.Load() != 6 {
			t.Errorf("%d calls at once and %d in all, want 3 and 6", atOnce, calls.Load())
		}
	})
}
