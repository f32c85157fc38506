package target

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// newKafkaClient connects to brokers on consecutive ports. Like Malachi's, its producer is
// idempotent and does not linger: batches form while earlier requests are in flight.
func newKafkaClient(firstPort int, options ...kgo.Opt) (*kgo.Client, error) {
	var seeds []string
	for i := range replicas {
		seeds = append(seeds, loopback(firstPort+i))
	}
	// Short delays keep the first write to a new topic from using up the warm-up.
	const delay = 50 * time.Millisecond
	defaults := []kgo.Opt{
		kgo.SeedBrokers(seeds...), kgo.MetadataMinAge(delay),
		kgo.RetryBackoffFn(func(int) time.Duration { return delay }), kgo.RequiredAcks(kgo.AllISRAcks()),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0),
	}
	return kgo.NewClient(append(defaults, options...)...)
}

func consumeKafka(ctx context.Context, firstPort int, topic string, f func([]byte) bool) error {
	c, err := newKafkaClient(firstPort, kgo.ConsumeTopics(topic), kgo.FetchMaxPartitionBytes(8<<20))
	if err != nil {
		return err
	}
	defer c.Close()
	for {
		fetches := c.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		for r := range fetches.RecordsAll() {
			if !f(r.Value) {
				return nil
			}
		}
	}
}

func newKafkaProducer(firstPort int) (Producer, error) {
	c, err := newKafkaClient(firstPort)
	return kafkaProducer{c}, err
}

type kafkaProducer struct{ client *kgo.Client }

func (p kafkaProducer) Send(topic string, value []byte, done func(error)) {
	record := &kgo.Record{Topic: topic, Value: value}
	p.client.Produce(context.Background(), record, func(_ *kgo.Record, err error) { done(err) })
}

func (kafkaProducer) Flush()   {}
func (p kafkaProducer) Close() { p.client.Close() }
