package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage/batch"
)

// bundlingServer answers a bundle with the given results and error.
type bundlingServer struct {
	*fake
	stores  bool
	indexes []int32
	err     error
	bundles atomic.Int32
}

func (s *bundlingServer) ProduceMany(
	_ context.Context, req *malachiv1.ProduceManyRequest, stream malachiv1connect.BundleServiceProduceManyServerStream,
) error {
	s.bundles.Add(1)
	if s.stores {
		if _, err := s.apply(req.GetBatches()[0]); err != nil {
			return err
		}
	}
	for _, i := range s.indexes {
		results := []*malachiv1.ProduceResult{{Index: i, RecordCount: 1}}
		if err := stream.Send(&malachiv1.ProduceManyResponse{Results: results}); err != nil {
			return err
		}
	}
	return s.err
}

// openBusy returns a client that bundles every first attempt.
func (s *bundlingServer) openBusy(t *testing.T) *Client {
	s.fake = newFake(0)
	c := open(t, s.serveAs(t, s), func(cfg *Config) { cfg.DeliveryTimeout = time.Hour })
	c.brokers.all[0].bundler.inFlight.Store(bundleAbove)
	c.brokers.all[0].bundler.lastSucceeded = true
	return c
}

func TestBatchOfAFailedBundleIsResentAlone(t *testing.T) {
	for name, s := range map[string]*bundlingServer{
		"another topic denied": {err: detailed(connect.CodePermissionDenied, malachiv1.Reason_PERMISSION_DENIED)},
		"overloaded":           {err: detailed(connect.CodeResourceExhausted, malachiv1.Reason_OVERLOADED)},
		"no result":            {stores: true},
		"wrong index":          {stores: true, indexes: []int32{1}},
	} {
		c := s.openBusy(t)
		err := c.Produce(t.Context(), "t", Record{Key: []byte("k")})
		if got := readAll(t, c)["k"]; err != nil || len(got) != 1 || s.bundles.Load() != 1 {
			t.Errorf("%s: %d records after %d bundles: %v", name, len(got), s.bundles.Load(), err)
		}
		if paused := !c.brokers.all[0].bundler.lastSucceeded; paused != (name != "overloaded") {
			t.Errorf("%s: bundles paused: %v", name, paused)
		}
	}
}

func TestUnknownOutcomeOfABundleSurvivesARejection(t *testing.T) {
	s := &bundlingServer{stores: true}
	c := s.openBusy(t)
	s.set(func() { s.faults = func(int) fault { return invalid } })
	if err := c.Produce(t.Context(), "t", Record{}); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("the record is stored, but Produce returned: %v", err)
	}
}

func TestBrokenBundleKeepsTheResultsThatArrived(t *testing.T) {
	s := &bundlingServer{indexes: []int32{1}, err: connect.NewError(connect.CodePermissionDenied, "from a proxy")}
	c := s.openBusy(t)
	first, second := make(chan bundledResult, 1), make(chan bundledResult, 1)
	c.sendBundle(t.Context(), c.brokers.all[0], &bundle{lanes: []chan<- bundledResult{first, second}})
	if r := <-first; r.err == nil || !r.err.OutcomeUnknown {
		t.Errorf("the batch without a result got %+v", r)
	}
	if r := <-second; r.err != nil || checkResult(r.result, 1) != nil {
		t.Errorf("the batch with a result got %+v", r)
	}
}

// refusingProxy answers ProduceMany with a status that would count as an outage.
type refusingProxy struct{ http.Transport }

func (e *refusingProxy) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.URL.Path == malachiv1connect.BundleServiceProduceManyProcedure {
		return &http.Response{StatusCode: http.StatusHTTPVersionNotSupported, Body: http.NoBody}, req.Body.Close()
	}
	return e.Transport.RoundTrip(req)
}

func TestBrokerWithoutBundlesIsNotTakenForUnreachable(t *testing.T) {
	broker := &refusingProxy{}
	t.Cleanup(broker.CloseIdleConnections)
	c := open(t, newFake(0).serve(t), func(cfg *Config) {
		cfg.DeliveryTimeout, cfg.HTTPClient = time.Hour, &http.Client{Transport: broker}
		cfg.OnServerChange = func(change ServerChange) { t.Errorf("reported %+v", change) }
	})
	s := c.brokers.all[0]
	s.bundler.inFlight.Store(bundleAbove)
	for range 2 {
		if err := c.Produce(t.Context(), "t", Record{}); err != nil {
			t.Error(err)
		}
		c.sendBundle(t.Context(), s, &bundle{})
	}
}

func TestBurstIsBundledFromItsFirstBatchUntilTheLoadDrops(t *testing.T) {
	s := &bundlingServer{stores: true, indexes: []int32{0}}
	c := s.openBusy(t)
	record := Record{Value: make([]byte, 16<<10)} // the default batch of a Kafka producer
	for i, want := range []int32{1, 2, 2} {
		err := c.Produce(t.Context(), "t", record)
		if got := s.bundles.Load(); err != nil || got != want {
			t.Fatalf("after write %d, got %d bundles and error %v, want %d bundles", i+1, got, err, want)
		}
		c.brokers.all[0].bundler.inFlight.Store(0)
	}
}

// acceptingServer stores nothing, and counts the batches that arrive in bundles.
type acceptingServer struct {
	*fake
	bundled atomic.Int32
}

func (s *acceptingServer) ProduceMany(
	_ context.Context, req *malachiv1.ProduceManyRequest, stream malachiv1connect.BundleServiceProduceManyServerStream,
) error {
	var out malachiv1.ProduceManyResponse
	for i, data := range req.GetBatches() {
		h, err := batch.ParseHeader(data)
		if err != nil {
			return err
		}
		s.bundled.Add(1)
		out.Results = append(out.Results, &malachiv1.ProduceResult{Index: int32(i), RecordCount: int32(h.Records)})
	}
	return stream.Send(&out)
}

func TestAllBatchesOfACallToManyRangesAreBundled(t *testing.T) {
	s := &acceptingServer{fake: newFake(4)}
	c := open(t, s.serveAs(t, s), func(cfg *Config) { cfg.DeliveryTimeout = time.Hour })
	c.brokers.all[0].bundler.lastSucceeded = true
	var records []Record
	for i := range 1000 {
		records = append(records, Record{Key: fmt.Append(nil, i)})
	}
	err := c.Produce(t.Context(), "t", records...)
	if alone := s.sent(); err != nil || len(alone) > 0 || s.bundled.Load() <= bundleAbove {
		t.Errorf("got %d bundled batches, %d alone, and the error %v", s.bundled.Load(), len(alone), err)
	}
}

func TestBundleWaitsForTheLastLaneOfItsBurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, building := range []time.Duration{0, 5 * time.Millisecond, time.Second} {
			b := &burst{done: make(chan struct{})}
			b.left.Store(2)
			b.leave()
			time.AfterFunc(building, b.leave)
			began := time.Now()
			b.linger(t.Context())
			if time.Since(began) != min(building, maxBurstWait) {
				t.Errorf("a lane that takes %v delayed the bundle by %v", building, time.Since(began))
			}
		}
	})
}
