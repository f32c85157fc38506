package bootstrap

import (
	"bytes"
	"context"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// FindRunning calls the registered addresses of brokers that are presumed lost. It returns those
// that respond with their ID, and those at whose address a process listens without identifying
// itself. A replacement with a new disk has another ID, and is in neither list.
func FindRunning(
	ctx context.Context, dial machine.DialFunc, peers *rpc.Peers, cluster storage.ClusterID, brokers []root.Broker,
) (running, unidentified []root.Broker) {
	responds, listens := make([]bool, len(brokers)), make([]bool, len(brokers))
	var calls each.Group
	for i, b := range brokers {
		at := b.Addresses["rpc"]
		if at == "" {
			continue
		}
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, maxVerifyTimeout)
			defer cancel()
			dialing, stop := context.WithTimeout(ctx, firstVerifyTimeout)
			defer stop()
			conn, err := dial(dialing, "tcp", at)
			if err != nil {
				return
			}
			_ = conn.Close() // nothing was sent
			hello, err := intrav1connect.NewClusterServiceClient(peers.At(at)).Hello(ctx, &intrav1.HelloRequest{})
			listens[i] = err != nil
			responds[i] = storage.BrokerID(hello.GetBroker()) == b.ID && bytes.Equal(hello.GetClusterId(), cluster[:])
		})
	}
	calls.Wait()
	for i, b := range brokers {
		if responds[i] {
			running = append(running, b)
		} else if listens[i] {
			unidentified = append(unidentified, b)
		}
	}
	return running, unidentified
}
