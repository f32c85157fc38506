package soak

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const (
	nativeTopic, kafkaTopic, sideTopic = "native", "kafka", "side"
	// A round writes one record for each key, whose value starts with the number of the round.
	keys, valueBytes = 64, 2 << 10
	// stepTimeout fails a workload that hangs.
	stepTimeout = time.Minute
)

// load is the mixed load. Its rates are fixed, so that the brokers reach a steady state.
type load struct {
	*soak
	writes, deliveries latencies
	native, kafka      ledger

	// The visitors stop before the writers, because some of them wait for the next record.
	writers, visitors workloads
	reading           sync.WaitGroup
	failed            atomic.Bool
}

// workloads are repeated until they are stopped together.
type workloads struct {
	isStopped atomic.Bool
	running   sync.WaitGroup
}

func (w *workloads) stop() {
	w.isStopped.Store(true)
	w.running.Wait()
}

func (s *soak) startLoad() *load {
	l := &load{soak: s}
	kafka, err := kgo.NewClient(kgo.SeedBrokers(s.Brokers[0].Kafka), kgo.DefaultProduceTopic(kafkaTopic),
		kgo.ConsumeTopics(kafkaTopic), kgo.ConsumerGroup("kafka-group"))
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { // the test's context has ended
		kafka.Close()
		l.visitors.stop()
		l.writers.stop()
		l.reading.Wait()
	})
	l.reading.Go(func() { l.report("the native group", l.readNative(s.t.Context())) })
	l.reading.Go(func() { l.report("the Kafka group", l.readKafka(s.t.Context(), kafka)) })
	l.repeat(&l.writers, "native writes", 100*time.Millisecond, func(ctx context.Context, round uint64) error {
		defer l.writes.addSince(time.Now())
		return s.client.Produce(ctx, nativeTopic, l.native.makeRound(round)...)
	})
	l.repeat(&l.writers, "Kafka writes", 400*time.Millisecond, func(ctx context.Context, round uint64) error {
		var records []*kgo.Record
		for _, r := range l.kafka.makeRound(round) {
			records = append(records, kgo.KeySliceRecord(r.Key, r.Value))
		}
		return kafka.ProduceSync(ctx, records...).FirstErr()
	})
	l.repeat(&l.visitors, "transactions and lookups", time.Second, l.transactAndLookUp)
	l.repeat(&l.visitors, "replays", 4*time.Second, l.replay)
	l.repeat(&l.visitors, "temporary topics", 5*time.Second, l.useTemporaryTopic)
	l.repeat(&l.visitors, "temporary groups", 5*time.Second, l.useTemporaryGroup)
	l.repeat(&l.visitors, "temporary Kafka groups", 10*time.Second, l.useTemporaryKafkaGroup)
	l.repeat(&l.visitors, "feeds", time.Second, l.openFeeds)
	return l
}

func (l *load) report(name string, err error) {
	if err != nil && l.t.Context().Err() == nil {
		l.t.Errorf("%s: got %v, want no error", name, err)
		l.failed.Store(true)
	}
}

func (l *load) repeat(
	in *workloads, name string, interval time.Duration, step func(ctx context.Context, round uint64) error,
) {
	in.running.Go(func() {
		tick := time.NewTicker(interval)
		defer tick.Stop()
		var err error
		for round := uint64(0); err == nil && !in.isStopped.Load(); round++ {
			ctx, cancel := context.WithTimeout(l.t.Context(), stepTimeout)
			err = errors.Join(step(ctx, round), ctx.Err())
			cancel()
			<-tick.C
		}
		l.report(name, err)
	})
}

// finish stops the writes, and waits until both groups have read every record.
func (l *load) finish() {
	l.visitors.stop()
	l.writers.stop()
	testwait.Until(l.t, "the groups have read every record", func() bool {
		return l.failed.Load() || (l.native.isRead() && l.kafka.isRead())
	})
	l.t.Logf("verified %d native and %d Kafka records", l.native.read.Load(), l.kafka.read.Load())
}

func (l *load) readNative(ctx context.Context) error {
	member, err := l.client.ConsumeGroup(nativeTopic, "native-group", client.GroupConfig{FailOnGap: true})
	if err != nil {
		return err
	}
	for r, err := range member.Records(ctx) {
		if err != nil {
			return err
		}
		l.deliveries.addSince(r.Time)
		if err := l.native.check(r.Key, r.Value); err != nil {
			return err
		}
	}
	return nil
}

func (l *load) readKafka(ctx context.Context, kafka *kgo.Client) error {
	for {
		fetches := kafka.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		for _, r := range fetches.Records() {
			if err := l.kafka.check(r.Key, r.Value); err != nil {
				return err
			}
		}
	}
}

func (l *load) transactAndLookUp(ctx context.Context, round uint64) error {
	key := fmt.Append(nil, round)
	write := client.Write{Topic: sideTopic, Records: []client.Record{{Key: key, Value: key}}}
	if err := l.client.Transact(ctx, write); err != nil {
		return err
	}
	_, _, err := l.client.Get(ctx, sideTopic, key)
	return err
}

// replay reads the oldest records, which are only in the bucket. It uses new connections, and
// abandons the pages that it has prefetched.
func (l *load) replay(ctx context.Context, round uint64) error {
	server := l.Brokers[int(round)%len(l.Brokers)].URL()
	visitor, err := client.New(client.Config{Servers: []string{server}, DisableDiscovery: true})
	if err != nil {
		return err
	}
	defer visitor.Close(ctx)
	consumer, err := visitor.Consume(nativeTopic, client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		return err
	}
	left := 8 * mib
	for r, err := range consumer.Records(ctx) {
		left -= len(r.Value)
		if err != nil || left <= 0 {
			return err
		}
	}
	return nil
}

func (l *load) useTemporaryTopic(ctx context.Context, round uint64) error {
	name := fmt.Sprint("temporary-", round)
	request := &v1.CreateTopicRequest{Name: name, Nonce: name, Policy: "short"}
	if _, err := l.client.Admin().CreateTopic(ctx, request); err != nil {
		return err
	}
	if err := l.client.Produce(ctx, name, client.Record{Value: []byte(name)}); err != nil {
		return err
	}
	_, err := l.client.Admin().DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: name})
	return err
}

// ledger checks that one consumer gets every record once, in the order of its key.
type ledger struct {
	written, read atomic.Int64
	next          [keys]uint64 // the round of each key
}

func (l *ledger) makeRound(round uint64) (records []client.Record) {
	for key := range byte(keys) {
		value := make([]byte, valueBytes)
		rand.Read(value)
		binary.BigEndian.PutUint64(value, round)
		records = append(records, client.Record{Key: []byte{key}, Value: value, Time: time.Now()})
	}
	l.written.Add(keys)
	return records
}

func (l *ledger) check(key, value []byte) error {
	if got, want := binary.BigEndian.Uint64(value), l.next[key[0]]; got != want {
		return fmt.Errorf("key %d has round %d, want %d", key[0], got, want)
	}
	l.next[key[0]]++
	l.read.Add(1)
	return nil
}

func (l *ledger) isRead() bool { return l.read.Load() == l.written.Load() }

// latencies holds the milliseconds of the operations since the last sample.
type latencies struct {
	mu     sync.Mutex
	values []float64
}

func (l *latencies) addSince(began time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.values = append(l.values, time.Since(began).Seconds()*1000)
}

// takeP99 counts an interval in which nothing has finished as one long wait.
func (l *latencies) takeP99() float64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.values) == 0 {
		return float64(sampleInterval.Milliseconds())
	}
	p99 := findQuantile(l.values, 0.99)
	l.values = l.values[:0]
	return p99
}
