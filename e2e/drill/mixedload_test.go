//go:build linux

package drill

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// mixedLoad writes small and large records, Kafka records and transactions. Unlike a ledger, it
// survives the failure of all brokers: each start uses new keys, so the last write of a key may
// have any outcome.
type mixedLoad struct {
	c       *cluster
	padding []byte // incompressible, and large enough to be placed in the segment file
	starts  int

	mu    sync.Mutex
	acked map[string]counts // by topic
	read  map[string]counts // by the last verify
}

func newMixedLoad(c *cluster) *mixedLoad {
	l := &mixedLoad{c: c, padding: make([]byte, 300_000), acked: map[string]counts{}, read: map[string]counts{}}
	_, _ = rand.NewChaCha8([32]byte{}).Read(l.padding)
	for _, name := range []string{"native", "kafka", "debits", "credits"} {
		req := &v1.CreateTopicRequest{Name: name, Nonce: name}
		if name != "native" {
			req.KafkaPartitions = 2
		}
		testcluster.Call(c.t, c.client().Admin().CreateTopic, req)
		l.acked[name] = counts{}
	}
	return l
}

// loadWriter writes each of its records to all of its topics.
type loadWriter struct {
	name     string
	topics   []string
	interval time.Duration
	write    func(key, value []byte) error
}

func (l *mixedLoad) newKafkaClient(ctx context.Context, options ...kgo.Opt) *kgo.Client {
	kafka, err := kgo.NewClient(append(options, kgo.SeedBrokers(l.c.nodes[0].Kafka))...)
	if err != nil {
		l.c.t.Fatal(err)
	}
	context.AfterFunc(ctx, kafka.Close)
	return kafka
}

// newWriters returns writers whose clients are closed when ctx ends.
func (l *mixedLoad) newWriters(ctx context.Context) []loadWriter {
	sdk := l.c.client()
	context.AfterFunc(ctx, func() { _ = sdk.Close(ctx) })
	plain := l.newKafkaClient(ctx)
	transactional := l.newKafkaClient(ctx, kgo.TransactionalID("drill"))
	both := []string{"debits", "credits"}
	return []loadWriter{
		{"small", []string{"native"}, time.Millisecond, func(key, value []byte) error {
			return sdk.Produce(ctx, "native", client.Record{Key: key, Value: value})
		}},
		{"large", []string{"native"}, 100 * time.Millisecond, func(key, value []byte) error {
			return sdk.Produce(ctx, "native", client.Record{Key: key, Value: fmt.Appendf(value, " %s", l.padding)})
		}},
		{"kafka", []string{"kafka"}, time.Millisecond, func(key, value []byte) error {
			return plain.ProduceSync(ctx, &kgo.Record{Topic: "kafka", Key: key, Value: value}).FirstErr()
		}},
		{"transaction", both, time.Millisecond, func(key, value []byte) error {
			records := []client.Record{{Key: key, Value: value}}
			return sdk.Transact(ctx,
				client.Write{Topic: "debits", Records: records}, client.Write{Topic: "credits", Records: records})
		}},
		{"kafka-transaction", both, time.Millisecond, func(key, value []byte) error {
			if err := transactional.BeginTransaction(); err != nil {
				return err
			}
			debit := &kgo.Record{Topic: "debits", Key: key, Value: value}
			credit := &kgo.Record{Topic: "credits", Key: key, Value: value}
			results := transactional.ProduceSync(ctx, debit, credit)
			if err := results.FirstErr(); err != nil {
				return err
			}
			return transactional.EndTransaction(ctx, kgo.TryCommit)
		}},
	}
}

// start returns once each writer has had some records acknowledged. A writer ends at its first
// error, or at stop.
func (l *mixedLoad) start() (stop func()) {
	const minRecords = 10
	t := l.c.t
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	l.starts++
	writers := l.newWriters(ctx)
	started := make(chan error, len(writers))
	for _, w := range writers {
		key := fmt.Sprint(w.name, "-", l.starts)
		running.Go(func() {
			for n := 0; pause.For(ctx, w.interval) == nil; n++ {
				if n == minRecords {
					started <- nil
				}
				if err := w.write([]byte(key), fmt.Append(nil, n)); err != nil {
					if n < minRecords {
						started <- fmt.Errorf("writer %s: %w", key, err)
					}
					return
				}
				l.acknowledge(w.topics, key)
			}
		})
	}
	testwait.Until(t, "every writer has made progress", func() bool { return len(started) == len(writers) })
	for range writers {
		if err := <-started; err != nil {
			t.Fatal(err)
		}
	}
	return func() {
		cancel()
		running.Wait()
	}
}

func (l *mixedLoad) acknowledge(topics []string, key string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, name := range topics {
		l.acked[name][key]++
	}
}

// countAcked returns the number of acknowledged records. No writer may run.
func (l *mixedLoad) countAcked() (total int) {
	for _, keys := range l.acked {
		for _, n := range keys {
			total += n
		}
	}
	return total
}

// verify requires every record that was acknowledged or read before, once and in order, and both
// records of each transaction. No writer may run.
func (l *mixedLoad) verify() {
	sdk := l.c.client()
	// A transaction that was committed just before the failure is still being published.
	testwait.NoError(l.c.t, "every transaction is complete", func() error {
		for name := range l.acked {
			l.verifyTopic(sdk, name)
		}
		if !maps.Equal(l.read["debits"], l.read["credits"]) {
			return fmt.Errorf("the debits are %v, and the credits %v", l.read["debits"], l.read["credits"])
		}
		return nil
	})
}

func (l *mixedLoad) verifyTopic(sdk *client.Client, name string) {
	ctx, cancel := context.WithTimeout(l.c.t.Context(), testwait.Limit)
	defer cancel()
	got := counts{}
	err := consume(ctx, sdk, name, true, func(r client.Record) error {
		number, padding, isLarge := bytes.Cut(r.Value, []byte(" "))
		if isLarge && !bytes.Equal(padding, l.padding) {
			return fmt.Errorf("record %s of key %s has changed", number, r.Key)
		}
		return got.accept(client.Record{Key: r.Key, Value: number})
	})
	for _, err := range []error{err, got.cover(l.acked[name]), got.cover(l.read[name])} {
		if err != nil {
			l.c.t.Fatalf("topic %s: %v", name, err)
		}
	}
	l.read[name] = got
}
