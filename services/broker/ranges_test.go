package broker_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// Each key's records arrive once and in order, even from a cursor that predates the first split.
func TestSplitAndMergeUnderLoad(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C5", "INV-C6", "INV-C9")
	c := clienttest.Start(t).Client(t, "orders")
	admin := c.Admin()
	const keys = 40
	var stop atomic.Bool
	var writers sync.WaitGroup
	var written [keys]int
	for w := range 4 {
		writers.Go(func() {
			for n := 0; !stop.Load(); n++ {
				for k := w; k < keys; k += 4 {
					if err := c.Produce(t.Context(), "orders", client.Record{
						Key: fmt.Append(nil, k), Value: fmt.Append(nil, n),
					}); err != nil {
						t.Errorf("key %d, record %d: %v", k, n, err)
						return
					}
					written[k] = n + 1
				}
			}
		})
	}
	active := func() (out []*v1.Range) {
		res, err := admin.DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "orders"})
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range res.GetRanges() {
			if r.GetState() == v1.Range_ACTIVE {
				out = append(out, r)
			}
		}
		return out
	}
	for round := range 12 {
		if now := active(); round%3 < 2 {
			if _, err := admin.SplitRange(t.Context(), &v1.SplitRangeRequest{
				Topic: "orders", Range: strconv.Itoa(int(now[round%len(now)].GetSeq())),
			}); err != nil {
				t.Fatalf("round %d: split: %v", round, err)
			}
		} else {
			halves := now[len(now)-2:] // the children of the last split
			if _, err := admin.MergeRanges(t.Context(), &v1.MergeRangesRequest{
				Topic: "orders", Ranges: []string{halves[1].GetId(), halves[0].GetId()},
			}); err != nil {
				t.Fatalf("round %d: merge: %v", round, err)
			}
		}
	}
	stop.Store(true)
	writers.Wait()
	total := 0
	for _, n := range written {
		total += n
	}
	reader, err := c.Consume("orders", client.ConsumeConfig{})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), testwait.Limit)
	defer cancel()
	var read [keys]int
	for rec, err := range reader.Records(ctx) {
		if err != nil {
			t.Fatalf("after %v of %d: %v", read, total, err)
		}
		k, kerr := strconv.Atoi(string(rec.Key))
		n, nerr := strconv.Atoi(string(rec.Value))
		if err := errors.Join(kerr, nerr); err != nil {
			t.Fatal(err)
		}
		if read[k] != n {
			t.Fatalf("key %d: record %d where %d is due", k, n, read[k])
		}
		read[k]++
		if total--; total == 0 {
			break
		}
	}
	if read != written {
		t.Errorf("read %v, written %v", read, written)
	}
	if now := active(); len(now) != 5 {
		t.Errorf("%d ranges are active", len(now))
	}
}

// A topic whose load has a single key is not split.
func TestBusyTopicSplitsUpToPolicyLimit(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.SplitAfter = 300 * time.Millisecond
	c, stop := serve(t, cfg)
	defer stop()
	admin, most := c.Admin(), int32(4)
	if _, err := admin.CreatePolicy(t.Context(), &v1.CreatePolicyRequest{Name: "growing", Settings: &v1.PolicySettings{
		SplitBytesPerSecond: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{}}, MaxRanges: &most,
	}}); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"orders", "one"} {
		if _, err := admin.CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: name, Policy: "growing"}); err != nil {
			t.Fatal(err)
		}
	}
	ranges := func(name string) int32 {
		res, err := admin.DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		return res.GetTopic().GetActiveRanges()
	}
	written := 0
	for after := 0; after < 500; written++ { // keep writing after the last split
		if err := errors.Join(c.Produce(t.Context(), "orders", client.Record{Key: fmt.Append(nil, written)}),
			c.Produce(t.Context(), "one", client.Record{Key: []byte("k")})); err != nil {
			t.Fatalf("record %d: %v", written, err)
		}
		if after > 0 || (written%50 == 0 && ranges("orders") == most) {
			after++
		}
	}
	if n, one := ranges("orders"), ranges("one"); n != most || one != 1 {
		t.Errorf("%d ranges for many keys, %d for one", n, one)
	}
}

func TestPipelinedProducerKeepsOrderAcrossResize(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C5")
	c := clienttest.Start(t).Client(t, "orders")
	const keys = 50
	var written [keys]int
	stop := make(chan struct{})
	var writer sync.WaitGroup
	writer.Go(func() {
		for n := 0; ; n++ {
			select {
			case <-stop:
				return
			default:
			}
			k := n % keys
			if err := c.ProduceAsync(t.Context(), "orders", client.Record{
				Key: fmt.Append(nil, k), Value: fmt.Append(nil, written[k]),
			}, func(r client.Result) {
				if r.Err != nil {
					t.Errorf("key %d: %v", k, r.Err)
				}
			}); err != nil {
				t.Errorf("key %d: %v", k, err)
				return
			}
			written[k]++
		}
	})
	for _, n := range []int32{16, 2, 32, 1} {
		if _, err := c.Admin().UpdateTopic(t.Context(),
			&v1.UpdateTopicRequest{Name: "orders", Ranges: &n}); err != nil {
			t.Errorf("%d ranges: %v", n, err)
		}
	}
	close(stop)
	writer.Wait()
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	reader, err := c.Consume("orders", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	var read [keys]int
	for rec, err := range reader.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		k, err := strconv.Atoi(string(rec.Key))
		if err != nil || string(rec.Value) != strconv.Itoa(read[k]) {
			t.Fatalf("key %s: record %s where %d is due", rec.Key, rec.Value, read[k])
		}
		read[k]++
	}
	if read != written {
		t.Errorf("read %v, written %v", read, written)
	}
}

func TestMinimumOfRangesFollowsWhatWasAskedFor(t *testing.T) {
	t.Parallel()
	admin := clienttest.Start(t).Client(t, "orders").Admin()
	for _, step := range []struct {
		request   *v1.UpdateTopicRequest
		isRefused bool
		want      int32
	}{
		{&v1.UpdateTopicRequest{Ranges: new(int32(2))}, false, 2},
		{&v1.UpdateTopicRequest{MinRanges: new(int32(0))}, true, 2},
		{&v1.UpdateTopicRequest{MinRanges: new(int32(5))}, false, 5},
		{&v1.UpdateTopicRequest{KafkaPartitions: new(int32(2))}, false, 1},
		{&v1.UpdateTopicRequest{MinRanges: new(int32(4))}, true, 1},
		{&v1.UpdateTopicRequest{Ranges: new(int32(4))}, true, 1},
		{&v1.UpdateTopicRequest{KafkaPartitions: new(int32(0)), Ranges: new(int32(4))}, false, 4},
	} {
		step.request.Name = "orders"
		if _, err := admin.UpdateTopic(t.Context(), step.request); (err != nil) != step.isRefused {
			t.Fatalf("%v: got the error %v, want refused %v", step.request, err, step.isRefused)
		}
		found, err := admin.DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "orders"})
		if got := found.GetTopic().GetMinRanges(); err != nil || got != step.want {
			t.Errorf("%v: got a minimum of %d and the error %v, want %d", step.request, got, err, step.want)
		}
	}
}
