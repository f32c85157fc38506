package client

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// cuttingServer reports one range but splits each batch across several. The test releases its
// responses.
type cuttingServer struct {
	malachiv1connect.ProduceServiceClient
	answer chan error

	mu    sync.Mutex
	came  []string // the value of each batch, in order
	lanes map[storage.ProducerID]bool
}

func (*cuttingServer) GetRoutes(context.Context, *malachiv1.GetRoutesRequest) (*malachiv1.GetRoutesResponse, error) {
	return &malachiv1.GetRoutesResponse{Level: floorLevel}, nil
}

func (s *cuttingServer) Produce(_ context.Context, r *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	var d batch.Decoder
	var rec batch.Record
	h, err := d.Open(r.Batches[0])
	if err != nil || !d.Next(&rec) {
		return nil, err
	}
	if r.GetAfterSequence() > 0 { // so that the order of arrival is that of storage
		return nil, &Error{Reason: malachiv1.Reason_CONFLICT}
	}
	s.mu.Lock()
	s.came = append(s.came, string(rec.Value))
	s.lanes[h.Producer] = true
	s.mu.Unlock()
	if err := <-s.answer; err != nil {
		return nil, err
	}
	return &malachiv1.ProduceResponse{
		Results: []*malachiv1.ProduceResult{{RecordCount: int32(h.Records), Ranges: 8}},
	}, nil
}

// cut writes six records of one key through one lane: one, three queued after it, and two after its
// response. Other responses are held until all possible requests have arrived.
func cut(t *testing.T, first error) *cuttingServer {
	s := &cuttingServer{answer: make(chan error), lanes: map[storage.ProducerID]bool{}}
	c, err := New(Config{Servers: []string{"http://cuts"}, Lanes: 1, MaxBatchRecords: 1})
	if err != nil {
		t.Fatal(err)
	}
	c.brokers.all = []*server{{produce: s, access: malachiv1connect.UnimplementedAccessServiceHandler{}}}
	write := func(values ...string) {
		for _, v := range values {
			if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k"), Value: []byte(v)}, func(r Result) {
				if r.Err != nil {
					t.Errorf("record %s: %v", v, r.Err)
				}
			}); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
	}
	write("0", "1", "2", "3")
	s.answer <- first
	if first != nil {
		s.answer <- nil
	}
	synctest.Wait()
	write("4", "5")
	go func() {
		for range 5 {
			s.answer <- nil
		}
	}()
	if err := c.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	return s
}

// When a lane hands over its keys, the new lanes wait until its pending records are written.
func TestKeyHasOneLaneAtATime(t *testing.T) {
	inv.Covers(t, "INV-C5")
	synctest.Test(t, func(t *testing.T) {
		s := cut(t, nil)
		if want := []string{"0", "1", "2", "3", "4", "5"}; !slices.Equal(s.came, want) {
			t.Errorf("the batches came as %q", s.came)
		}
		if len(s.lanes) != 2 {
			t.Errorf("%d lanes had the key, want the first and its half", len(s.lanes))
		}
	})
}

// A broker can detect a delayed attempt only through newer batches of the same lane.
func TestLaneDoesNotSplitAfterUnknownOutcome(t *testing.T) {
	inv.Covers(t, "INV-C5")
	synctest.Test(t, func(t *testing.T) {
		if s := cut(t, connect.NewError(connect.CodeUnavailable, "the connection broke")); len(s.lanes) != 1 {
			t.Errorf("%d lanes have the key", len(s.lanes))
		}
	})
}

// Lanes that span several ranges split under load until no batch spans ranges. Order is preserved
// per key and among keyless records.
func TestLanesFollowRanges(t *testing.T) {
	inv.Covers(t, "INV-C5")
	seed := testseed.For(t)
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 0))
	f := newFake(5)
	f.faults = func(n int) fault { return []fault{fine, fine, fine, fine, refuse, refuseInResult, fine}[n%7] }
	f.before = 1
	c := open(t, f.serve(t), func(cfg *Config) { cfg.Lanes, cfg.MaxBatchRecords, cfg.KeylessInOrder = 1, 40, true })
	want := map[string][]string{}
	write := func(n int) {
		for i := range n {
			r := Record{Value: fmt.Append(nil, i)}
			if k := rng.IntN(60); k > 0 {
				r.Key = fmt.Append(nil, k)
			}
			want[string(r.Key)] = append(want[string(r.Key)], string(r.Value))
			if err := c.ProduceAsync(t.Context(), "t", r, nil); err != nil {
				t.Fatal(err)
			}
		}
	}
	for range 20 {
		write(1000)
		if err := c.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	f.set(func() { f.cuts = 0 })
	write(5000)
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	f.set(func() {
		if f.cuts > 0 {
			t.Errorf("%d batches were cut in the end", f.cuts)
		}
	})
	if got := readAll(t, c); !maps.EqualFunc(want, got, slices.Equal) {
		t.Errorf("got %v", got)
	}
}
