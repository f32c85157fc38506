package workload

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

var (
	errRefused = errors.New("refused")
	errCount   = errors.New("wrong count")
)

// faultyStore acknowledges at once. It can refuse or lose one record, counted from 1.
type faultyStore struct {
	target.Store
	refuse, lose int

	mu     sync.Mutex
	sent   int
	stored map[string]int64
}

func (*faultyStore) Nodes() []*target.Process                  { return nil }
func (*faultyStore) CreateTopic(context.Context, string) error { return nil }
func (*faultyStore) Flush()                                    {}
func (*faultyStore) Close()                                    {}

func (s *faultyStore) NewProducer(context.Context, string) (target.Producer, error) { return s, nil }

func (s *faultyStore) Send(topic string, _ []byte, done func(error)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sent++; s.sent == s.refuse {
		done(errRefused)
		return
	}
	if s.sent != s.lose {
		s.stored[topic]++
	}
	done(nil)
}

func (s *faultyStore) CheckCount(_ context.Context, topic string, records int64) error {
	if s.stored[topic] != records {
		return errCount
	}
	return nil
}

func TestRefusedAndLostRecordsFailTheRun(t *testing.T) {
	for want, store := range map[error]*faultyStore{nil: {}, errRefused: {refuse: 17}, errCount: {lose: 17}} {
		store.stored = map[string]int64{}
		w, err := closedLoop{producers: 2, size: 100, inFlight: 1, batch: 10}.open(t.Context(), store, 3)
		if err != nil {
			t.Fatal(err)
		}
		if _, err = w.run(t.Context(), load.Load{Duration: time.Minute, Records: 50}); err == nil {
			err = w.checkCounts(t.Context())
		}
		if !errors.Is(err, want) {
			t.Errorf("got %v, want %v; stored %v", err, want, slices.Collect(maps.Values(store.stored)))
		}
	}
}

func TestCostsIncludeDeferredWrites(t *testing.T) {
	before := usage{serverCPU: 1, machineCPU: 10, deviceBytes: 5e6, dirtyBytes: 1e6}
	after := usage{
		at: before.at.Add(2 * time.Second), serverCPU: 3, clientCPU: 0.5, machineCPU: 13,
		hasDevice: true, deviceBytes: 7e6, dirtyBytes: 2e6,
	}
	got := after.since(before, 1000, 1000)
	for name, want := range (report.Metrics{
		report.Megabytes: 0.5, report.Records: 500, report.Amplification: 3, report.CPUPerRecord: 2000,
		report.ServerCores: 1, report.OtherCores: 0.25,
	}) {
		if got[name] != want {
			t.Errorf("%s: got %v, want %v", name, got[name], want)
		}
	}
}
