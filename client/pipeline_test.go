package client

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage/batch"
)

// distantServer is a broker with one range and one producer, behind a link that reorders requests.
type distantServer struct {
	malachiv1connect.ProduceServiceClient
	faulty   bool
	balanced bool // some requests reach a second broker

	mu         sync.Mutex
	rng        *rand.Rand
	log        []uint64  // of sequences, after a 0
	refused    [51]bool  // by sequence
	chained    [3]uint64 // the highest sequence that each broker has stored on a first attempt
	open, most int       // calls
	stalls     int       // calls that have waited in vain for their predecessor
}

func (s *distantServer) GetRoutes(context.Context, *malachiv1.GetRoutesRequest) (*malachiv1.GetRoutesResponse, error) {
	return &malachiv1.GetRoutesResponse{Level: floorLevel}, nil
}

// delay releases the lock for a while.
func (s *distantServer) delay() {
	d := time.Duration(1+s.rng.IntN(20)) * time.Millisecond
	s.mu.Unlock()
	defer s.mu.Lock()
	<-time.After(d)
}

func (s *distantServer) Produce(ctx context.Context, r *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	h, _ := batch.ParseHeader(r.Batches[0])
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open++
	s.most = max(s.most, s.open)
	defer func() { s.delay(); s.open-- }()
	broker := uint64(1)
	if s.balanced && s.rng.IntN(5) == 0 {
		broker = 2
	}
	if r.GetBroker() != 0 && r.GetBroker() != broker {
		s.refused[h.Sequence] = true
		return nil, &Error{Reason: malachiv1.Reason_CONFLICT}
	}
	isEarly := func() bool { return s.chained[broker] < r.GetAfterSequence() }
	for i := 0; i == 0 || (i < 30 && isEarly()); i++ {
		s.delay()
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	fails := func() bool { return s.faulty && s.rng.IntN(20) == 0 }
	switch latest := slices.Max(s.log); {
	case isEarly():
		s.stalls++
		return nil, &Error{Reason: malachiv1.Reason_CONFLICT}
	case h.Sequence < latest:
		metadata := map[string]string{"superseded": fmt.Sprint(h.Sequence)}
		return nil, &Error{Reason: malachiv1.Reason_STALE_SEQUENCE, Metadata: metadata}
	case h.Sequence == latest:
	case r.GetDirect() && fails():
		return nil, &Error{Reason: malachiv1.Reason_CONFLICT, Metadata: map[string]string{"server": "http://primary"}}
	case fails():
		return nil, &Error{Reason: malachiv1.Reason_OVERLOADED}
	case fails():
		return nil, &Error{Reason: malachiv1.Reason_INVALID_RECORD}
	default:
		s.log = append(s.log, h.Sequence)
		if r.AfterSequence != nil && !s.refused[h.Sequence] {
			s.chained[broker] = h.Sequence
		}
	}
	if fails() {
		return nil, &Error{Code: connect.CodeUnavailable, OutcomeUnknown: true}
	}
	result := &malachiv1.ProduceResult{
		RecordCount: 1, AppendTime: timestamppb.New(time.Unix(0, int64(h.Sequence))), Broker: broker, Overlaps: true,
	}
	return &malachiv1.ProduceResponse{Results: []*malachiv1.ProduceResult{result}}, nil
}

// produceAll writes full batches, and compares their results with the log.
func (s *distantServer) produceAll(t *testing.T, seed uint64) {
	s.rng, s.log = rand.New(rand.NewPCG(seed, 1)), []uint64{0}
	c := open(t, "http://distant", func(cfg *Config) {
		cfg.Lanes, cfg.MaxBatchRecords, cfg.DisableDiscovery = 1, 1, true
	})
	c.brokers.all = []*server{{produce: s}}
	acknowledged := []uint64{0}
	for i := range uint64(50) {
		if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k"), Value: fmt.Append(nil, i)}, func(r Result) {
			if r.Err == nil && r.AppendTime.UnixNano() != int64(i+1) {
				t.Errorf("seed %d: record %d has the append time %s", seed, i, r.AppendTime)
			}
			if r.Err == nil {
				acknowledged = append(acknowledged, i+1)
			} else if !errors.Is(r.Err, ErrInvalid) {
				t.Errorf("seed %d, record %d: %v", seed, i, r.Err)
			}
		}); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Flush(t.Context()); err != nil || !slices.Equal(acknowledged, s.log) {
		t.Fatalf("seed %d: acknowledged %v, stored %v: %v", seed, acknowledged, s.log, err)
	}
}

func TestPipelinedLaneReportsExactlyWhatIsStored(t *testing.T) {
	inv.Covers(t, "INV-P2", "INV-P9")
	for seed := range uint64(40) {
		s := &distantServer{faulty: true}
		synctest.Test(t, func(t *testing.T) { s.produceAll(t, seed) })
	}
}

func TestLaneKeepsSeveralBatchesInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &distantServer{}
		s.produceAll(t, 1)
		if s.most != maxInFlight {
			t.Errorf("%d batches were in flight, want %d", s.most, maxInFlight)
		}
	})
}

func TestWindowRarelyOpensIfBatchesAheadKeepFailing(t *testing.T) {
	var w window
	refusals := 0
	for range 20_000 {
		isOpen := w.size() > 1
		w.observe(isOpen, !isOpen)
		if isOpen {
			refusals++
		}
	}
	if refusals != 6 {
		t.Errorf("%d refusals", refusals)
	}
}

func TestWindowSoonReopensAfterAFailedPredecessor(t *testing.T) {
	w := window{credit: maxInFlight}
	w.observe(false, false)
	w.observe(true, false)
	for range minPenalty + 1 {
		w.observe(false, true)
	}
	if w.size() == 1 {
		t.Errorf("the window is closed: %+v", w)
	}
}

func TestLoadBalancerStallsNoBatch(t *testing.T) {
	for seed := range uint64(40) {
		s := &distantServer{balanced: true}
		synctest.Test(t, func(t *testing.T) { s.produceAll(t, seed) })
		if s.stalls > 0 {
			t.Errorf("seed %d: %d stalls", seed, s.stalls)
		}
	}
}

// heldServer responds to one request for each result that it is given.
type heldServer struct {
	distantServer
	calls   atomic.Int32
	results chan *malachiv1.ProduceResult
}

func (s *heldServer) Produce(context.Context, *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	s.calls.Add(1)
	return &malachiv1.ProduceResponse{Results: []*malachiv1.ProduceResult{<-s.results}}, nil
}

func TestLargeOpenBatchIsSentAheadOnlyIfCommitsOverlap(t *testing.T) {
	for _, c := range []struct {
		size     int
		overlaps bool
		want     int32
	}{{largeBatchBytes, true, 3}, {largeBatchBytes, false, 2}, {largeBatchBytes / 2, true, 2}} {
		synctest.Test(t, func(t *testing.T) {
			s := &heldServer{results: make(chan *malachiv1.ProduceResult, 1)}
			client := open(t, "http://distant", func(*Config) {})
			client.brokers.all = []*server{{produce: s}}
			result := &malachiv1.ProduceResult{RecordCount: 1, Overlaps: c.overlaps}
			s.results <- result
			for _, size := range []int{largeBatchBytes, largeBatchBytes, c.size} {
				r := Record{Key: []byte("k"), Value: make([]byte, size)}
				if err := client.ProduceAsync(t.Context(), "t", r, nil); err != nil {
					t.Error(err)
				}
				synctest.Wait()
			}
			if got := s.calls.Load(); got != c.want {
				t.Errorf("%+v: %d calls", c, got)
			}
			s.results <- result
			s.results <- result
		})
	}
}
