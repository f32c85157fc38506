package replica

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// openStuckAndHealthy are the open segments of two ranges with one primary. One has no quorum until
// the gate of broker 2 is unlocked.
func openStuckAndHealthy(t *testing.T) (c *cluster, stuck, well *metadata.Segment) {
	h, c := newHistory(t, 3, Config{ProduceDeadline: 10 * time.Second})
	h.must(&metadata.ReplaceRanges{TopicName: "t", Topic: id.Range.Topic, Ranges: []storage.RangeID{id.Range}})
	halves := h.topic().Owners()
	stuck, well = c.next(halves[0].ID, 2, 1, 2), c.next(halves[1].ID, 1, 1)
	c.brokers[1].gate.Lock()
	t.Cleanup(c.brokers[1].gate.Unlock)
	return c, stuck, well
}

func TestStuckSegmentDoesNotBlockForwarding(t *testing.T) {
	inv.Covers(t, "INV-O7")
	c, stuck, well := openStuckAndHealthy(t)
	var first <-chan outcome
	for n := range 3 * router.MaxForwardsInFlight {
		out := (&stream{storage.ProducerID{9, byte(n)}, []string{"k"}}).send(c, 3, stuck, 1)
		if n == 0 {
			first = out
		}
		if n < router.MaxForwardsInFlight { // each in a request of its own
			testwait.Until(c.t, "the primary has it", func() bool {
				info, err := c.brokers[0].store.Info(stuck.ID)
				return err == nil && info.End == storage.End(n+1)
			})
		}
	}
	for n := range uint64(3) {
		if o := <-(&stream{storage.ProducerID{1}, []string{"k"}}).send(c, 3, well, n+1); o.err != nil {
			t.Fatal(o.err)
		}
	}
	select {
	case o := <-first:
		t.Errorf("the other segment had to wait for the stuck one: %+v", o)
	default:
	}
}

func TestForwardReturnsPartialResultsAtDeadline(t *testing.T) {
	c, stuck, well := openStuckAndHealthy(t)
	req := &intrav1.ForwardRequest{From: 3, Boot: 1}
	for _, seg := range []*metadata.Segment{stuck, well} {
		var b batch.Builder
		if err := b.Add(&batch.Record{Key: []byte("k")}, 0); err != nil {
			t.Fatal(err)
		}
		raw, err := b.Build(nil, batch.Options{})
		if err != nil {
			t.Fatal(err)
		}
		req.Batches = append(req.Batches, &intrav1.ForwardedBatch{Segment: rpc.SegmentKey(seg.ID), Batch: raw})
	}
	client, err := c.brokers[2].deps.Peers.Client(1)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	res, err := intrav1connect.NewReplicaServiceClient(client).Forward(ctx, req)
	if err != nil {
		t.Fatal(err)
	}
	if a := res.GetAnswers(); !a[0].GetError().GetOutcomeUnknown() || a[1].GetError() != nil {
		t.Errorf("got %v, want an unknown outcome, and then a success", a)
	}
}

func TestBatchIsNotSentToUnresponsivePrimary(t *testing.T) {
	c := newCluster(t, 3, Config{})
	primary, entry := c.brokers[0], c.brokers[1]
	seg := c.open(2, 1, 2, 3)
	c.impaired.Store(true)
	primary.gate.Lock()
	o := <-c.send(entry, seg, "paused")
	primary.gate.Unlock()
	if !errors.Is(o.err, storage.ErrStaleRoute) || errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Fatalf("got %v, want an error that allows a retry", o.err)
	}
	testwait.Until(c.t, "an impaired primary that responds is used", func() bool {
		o = <-c.send(entry, seg, "resumed")
		return o.err == nil
	})
	if o.a.Base != 0 {
		t.Errorf("stored at offset %d, so the rejected batch was appended", o.a.Base)
	}
}
