package hardware

import (
	"errors"
	"net/http"
	"time"

	"github.com/malachilog/malachi/e2e/testcluster"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// measureTieredLoad stands in for a load that has run for minutes, which would take too much
// memory. Segments roll at a given rate although they are not full, and earlier ones are uploaded.
func (r *run) measureTieredLoad() {
	r.command("tiering", "pause")
	total := r.fill()
	r.rollSegments(0)
	r.startTail()
	stop := r.startWrites(r.rate, r.size)
	r.Sleep(r.warm)
	r.resetLatencies()
	began, acked := time.Now(), r.acked.Load()
	go r.rollSegments(time.Duration(float64(time.Second) / r.rolls))
	r.command("tiering", "resume")
	// The brokers start up to a second apart and with few uploads, so only the middle half counts.
	ramped := r.awaitCount(r.model.Uploaded.Load, total/4)
	r.reportRate(uploadRate, total/2, r.awaitCount(r.model.Uploaded.Load, total/4*3).Sub(ramped))
	sleepUntil(began.Add(r.duration))
	r.reportRate(writeRate, r.acked.Load()-acked, time.Since(began))
	stop()
	r.reportLatencies()
}

// rollSegments reports the open segments as full, one in each interval, as their primaries would.
func (r *run) rollSegments(interval time.Duration) {
	addresses := map[storage.BrokerID]string{}
	for _, b := range r.Brokers() {
		addresses[b.ID()] = b.Config.RPC
	}
	peers := rpc.NewPeers(func(b storage.BrokerID) (string, bool) { return addresses[b], true },
		&http.Transport{DialContext: r.NewLine().Dial})
	list := testcluster.Call(r.t, r.Client.Admin().ListSegments,
		&v1.ListSegmentsRequest{Topic: topic, Page: &v1.PageRequest{PageSize: 1000}})
	for _, seg := range list.GetSegments() {
		if seg.GetState() != v1.Segment_OPEN {
			continue
		}
		next := time.Now().Add(interval)
		id, err := storage.ParseSegmentID(seg.GetId())
		must(err)
		must(r.requestRoll(peers, id))
		sleepUntil(next)
	}
}

// requestRoll tries the brokers in turn, because only the coordinator accepts the request.
func (r *run) requestRoll(peers *rpc.Peers, id storage.SegmentID) (refusals error) {
	for _, b := range r.Brokers() {
		c, err := peers.Client(b.ID())
		must(err)
		_, err = intrav1connect.NewCoordinatorServiceClient(c).RequestPass(r.t.Context(),
			&intrav1.RequestPassRequest{Segment: rpc.SegmentKey(id), Reason: string(replication.ReasonSize)})
		if err == nil {
			return nil
		}
		refusals = errors.Join(refusals, err)
	}
	return refusals
}
