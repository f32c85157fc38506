package workload

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
)

// closedLoop is a load whose producers send as fast as their batches are acknowledged.
type closedLoop struct {
	producers int
	size      int // of a record, in bytes
	inFlight  int // batches per producer
	batch     int // records; 0 means 1
}

func pipelined() closedLoop { return closedLoop{producers: 1, size: 1024, inFlight: 1000} }

func (shape closedLoop) measure(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	w, err := shape.open(ctx, c, 1)
	if err != nil {
		return nil, err
	}
	defer w.close()
	if err := w.warmUp(ctx, load.Load{Duration: cfg.Warmup}); err != nil {
		return nil, err
	}
	m, err := w.measure(ctx, cfg.Dir, load.Load{Duration: cfg.Duration})
	if err != nil {
		return nil, err
	}
	return m, w.checkCounts(ctx)
}

// writers are the producers of a run. Each writes to the topics in turn.
type writers struct {
	shape   closedLoop
	cluster target.Cluster
	topics  []string
	senders []*sender
}

// open creates topics and connects the producers.
func (shape closedLoop) open(ctx context.Context, c target.Cluster, topics int) (_ *writers, err error) {
	w := &writers{shape: shape, cluster: c}
	if w.topics, err = createTopics(ctx, c, topics); err != nil {
		return nil, err
	}
	random := make([]byte, 1<<20)
	_, _ = rand.Read(random) // it cannot fail
	for range shape.producers {
		p, err := c.NewProducer(ctx, w.topics[0])
		if err != nil {
			w.close()
			return nil, err
		}
		w.senders = append(w.senders, &sender{Producer: p, topics: w.topics, random: random, size: shape.size})
	}
	return w, nil
}

func (w *writers) close() {
	for _, s := range w.senders {
		s.Close()
	}
	w.senders = nil
}

func (w *writers) run(ctx context.Context, l load.Load) (*load.Latency, error) {
	l.InFlight, l.Batch = w.shape.inFlight, w.shape.batch
	var producers []load.Producer
	for _, s := range w.senders {
		producers = append(producers, s)
	}
	return runLoad(ctx, l, producers...)
}

func (w *writers) warmUp(ctx context.Context, l load.Load) (err error) {
	if l.Duration > 0 {
		_, err = w.run(ctx, l)
	}
	return err
}

func (w *writers) measure(ctx context.Context, dir string, l load.Load) (report.Metrics, error) {
	before, err := readUsage(dir, w.cluster.Nodes())
	if err != nil {
		return nil, err
	}
	took, err := w.run(ctx, l)
	if err != nil {
		return nil, err
	}
	after, err := readUsage(dir, w.cluster.Nodes())
	if err != nil {
		return nil, err
	}
	m := after.since(before, took.Count*int64(max(w.shape.batch, 1)), w.shape.size)
	addLatencies(m, "", took)
	return m, nil
}

// checkCounts compares the stored records with those that were sent, which were all acknowledged.
func (w *writers) checkCounts(ctx context.Context) error {
	store, ok := w.cluster.(target.Store)
	if !ok {
		return nil
	}
	return forEach(w.topics, func(i int, topic string) error {
		records := 0
		for _, s := range w.senders {
			records += (s.sent + len(w.topics) - 1 - i) / len(w.topics)
		}
		return store.CheckCount(ctx, topic, int64(records))
	})
}

// sender adapts a producer to the load generator.
type sender struct {
	target.Producer
	topics  []string
	random  []byte // the values are consecutive slices of it
	size    int
	stamped bool // values start with their scheduled time, in Unix nanoseconds
	sent    int
}

// Send implements load.Producer.
func (s *sender) Send(_ context.Context, n int, due time.Time, done func(error)) {
	if n > 1 {
		done = afterAll(n, done)
	}
	for range n {
		value := s.random[s.sent%(len(s.random)/s.size)*s.size:][:s.size]
		if s.stamped {
			value = slices.Clone(value)
			binary.LittleEndian.PutUint64(value, uint64(due.UnixNano()))
		}
		s.Producer.Send(s.topics[s.sent%len(s.topics)], value, done)
		s.sent++
	}
}

// afterAll calls done after n responses, with an error if any failed.
func afterAll(n int, done func(error)) func(error) {
	var mu sync.Mutex
	var failure error
	return func(err error) {
		mu.Lock()
		if failure == nil {
			failure = err
		}
		n--
		last := n == 0
		mu.Unlock()
		if last {
			done(failure)
		}
	}
}
