package replica

import (
	"errors"
	"testing"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/storage"
)

// awaitEnds starts a long poll of broker 2 at broker 1.
func (c *cluster) awaitEnds(known ...*intrav1.KnownEnd) <-chan []*intrav1.SegmentEnd {
	c.t.Helper()
	client, err := c.brokers[1].deps.Peers.Client(1)
	if err != nil {
		c.t.Fatal(err)
	}
	req := &intrav1.AwaitEndsRequest{List: 1, Segments: known, WaitMs: uint32(time.Hour.Milliseconds())}
	result := make(chan []*intrav1.SegmentEnd, 1)
	go func() {
		res, _ := intrav1connect.NewReplicaServiceClient(client).AwaitEnds(c.t.Context(), req)
		result <- res.GetEnds() // a failure returns none
	}()
	return result
}

func TestAwaitEndsReportsTheFirstChange(t *testing.T) {
	c := newCluster(t, 3, Config{})
	seg := c.open(2, 1, 2, 3)
	served := &intrav1.KnownEnd{Segment: rpc.SegmentKey(seg.ID)}
	missing := rpc.SegmentKey(storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{9}}})
	ends := <-c.awaitEnds(served, &intrav1.KnownEnd{Segment: missing})
	if len(ends) != 2 || ends[0].GetError() != nil ||
		!errors.Is(rpc.FromPeer(1, ends[1].GetError()), storage.ErrUnknownSegment) {
		t.Fatalf("got %+v, want an end and an unknown segment", ends)
	}

	polled := c.awaitEnds(served, &intrav1.KnownEnd{Segment: missing, Failed: true})
	c.must(c.brokers[0], seg, "record")
	if ends = <-polled; len(ends) != 2 || ends[0].GetCommitted() != 1 {
		t.Errorf("got %+v, want the poll to ignore the known failure, and to return end 1", ends)
	}
}

func TestAwaitEndsReplacesThePreviousCallOfItsList(t *testing.T) {
	var w waits
	first, leaveFirst := w.enter(1)
	other, leaveOther := w.enter(2)
	second, leaveSecond := w.enter(1)
	leaveFirst()
	third, leaveThird := w.enter(1)
	for name, call := range map[string]struct {
		replaced <-chan struct{}
		want     bool
	}{"first": {first, true}, "second": {second, true}, "third": {third, false}, "other": {other, false}} {
		got := false
		select {
		case <-call.replaced:
			got = true
		default:
		}
		if got != call.want {
			t.Errorf("the %s call is replaced: got %v, want %v", name, got, call.want)
		}
	}
	leaveSecond()
	leaveThird()
	leaveOther()
	if len(w.byList) > 0 {
		t.Errorf("got %d lists after all calls have left, want none", len(w.byList))
	}
}

func TestWatchLetsAFollowerServeOnlyCommittedRecords(t *testing.T) {
	c := newCluster(t, 4, Config{})
	seg := c.open(3, 1, 2, 3)
	c.must(c.brokers[0], seg, "committed")
	c.brokers[2].gate.Lock()
	defer c.brokers[2].gate.Unlock()
	c.send(c.brokers[0], seg, "uncommitted")
	follower, outsider := router.InZone{Router: c.brokers[1].router}, router.InZone{Router: c.brokers[3].router}
	testwait.Until(t, "the follower has both records", func() bool { return c.brokers[1].store.DurableEnd(id) == 2 })
	if end, ok := follower.FindLocalEnd(seg, 0); ok {
		t.Errorf("without a watch, got end %d, want none", end)
	}

	for _, r := range []router.InZone{follower, outsider} {
		defer r.Watch(seg, 1, tasks.Signal(make(chan struct{}, 1)))()
		testwait.Until(t, "the watch knows the end", func() bool { return !r.Grown(seg, 1) })
	}
	if end, ok := follower.FindLocalEnd(seg, 0); !ok || end != 1 {
		t.Errorf("the follower got end %d, found %v, want the committed end 1", end, ok)
	}
	if end, ok := outsider.FindLocalEnd(seg, 0); ok {
		t.Errorf("a broker without a replica got end %d, want none", end)
	}
}
