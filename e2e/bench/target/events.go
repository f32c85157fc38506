package target

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Event is a keyed record of a partition.
type Event struct {
	Partition  int32
	Key, Value []byte
}

// NoPartition is the partition of an event in an elastic topic.
const NoPartition = -1

// EventStore is a cluster that takes compressed batches for the partitions of a topic.
type EventStore interface {
	Cluster
	CreatePartitioned(ctx context.Context, topic string, partitions int32) error
	// OpenEvents returns a client that compresses with zstd, or else with LZ4 or S2.
	OpenEvents(topic string, usesZstd bool) (EventClient, error)
	// Archive uploads a topic if the cluster has a bucket, and returns the bytes of one copy.
	Archive(ctx context.Context, topic string) (uint64, error)
}

// EventClient writes and reads one topic.
type EventClient interface {
	// Write sends one batch to each partition of the events, and waits until all are acknowledged.
	Write(context.Context, []Event) error
	// Read calls f with each event from the oldest on, until f returns false. It has its own
	// connections. group may be empty.
	Read(ctx context.Context, group string, f func(Event) bool) error
	Close()
}

type kafkaEvents struct {
	*kgo.Client
	cluster Partitioned
	topic   string
}

func openKafkaEvents(c Partitioned, topic string, usesZstd bool) (EventClient, error) {
	codec := kgo.Lz4Compression()
	if usesZstd {
		codec = kgo.ZstdCompression()
	}
	producer, err := c.Connect(kgo.ManualFlushing(), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(codec), kgo.UnknownTopicRetries(-1))
	return kafkaEvents{producer, c, topic}, err
}

func (k kafkaEvents) Write(ctx context.Context, events []Event) error {
	first := kgo.AbortingFirstErrPromise(k.Client)
	for _, e := range events {
		k.Produce(ctx, &kgo.Record{Topic: k.topic, Partition: e.Partition, Key: e.Key, Value: e.Value}, first.Promise())
	}
	if err := k.Flush(ctx); err != nil {
		return err
	}
	return first.Err()
}

func (k kafkaEvents) Read(ctx context.Context, group string, f func(Event) bool) error {
	// Most consumers use the Java client, and a broker can choose codecs by the library's name.
	options := []kgo.Opt{kgo.ConsumeTopics(k.topic), kgo.SoftwareNameAndVersion("apache-kafka-java", "4.4.0")}
	if group != "" {
		options = append(options, kgo.ConsumerGroup(group))
	}
	c, err := k.cluster.Connect(options...)
	if err != nil {
		return err
	}
	defer c.Close()
	for {
		fetches := c.PollFetches(ctx)
		// The client rejoins by itself while Kafka is still creating its topic of offsets.
		if err := fetches.Err(); err != nil && !kerr.IsRetriable(err) {
			return err
		}
		for r := range fetches.RecordsAll() {
			if !f(Event{r.Partition, r.Key, r.Value}) {
				return nil
			}
		}
	}
}

// OpenEvents implements EventStore.
func (k *Kafka) OpenEvents(topic string, usesZstd bool) (EventClient, error) {
	return openKafkaEvents(k, topic, usesZstd)
}

// Archive implements EventStore. Kafka includes no driver for a bucket.
func (k *Kafka) Archive(_ context.Context, topic string) (bytes uint64, _ error) {
	files, err := filepath.Glob(filepath.Join(k.servers[0].Dir, topic+"-*", "*.log"))
	for _, file := range files {
		info, err := os.Stat(file)
		if err != nil {
			return 0, err
		}
		bytes += uint64(info.Size())
	}
	return bytes, err
}

// OpenEvents implements EventStore.
func (l KafkaListener) OpenEvents(topic string, usesZstd bool) (EventClient, error) {
	return openKafkaEvents(l, topic, usesZstd)
}

// Archive implements EventStore.
func (m *Malachi) Archive(ctx context.Context, topic string) (uploaded uint64, _ error) {
	if err := Retry(ctx, func(ctx context.Context) error {
		_, err := m.admin.Admin().FlushTopic(ctx, &v1.FlushTopicRequest{Topic: topic})
		return err
	}); err != nil {
		return 0, err
	}
	segments, err := m.listSegments(ctx, topic)
	for _, s := range segments {
		if s.Object != nil {
			uploaded += s.GetBytes()
		}
	}
	return uploaded, err
}

type nativeEvents struct {
	producer *client.Client
	config   client.Config
	topic    string
}

// OpenEvents implements EventStore.
func (m *Malachi) OpenEvents(topic string, usesZstd bool) (EventClient, error) {
	config := m.user
	config.Compression = client.CompressionS2
	if usesZstd {
		config.Compression = client.CompressionZstd
	}
	producer, err := client.New(config)
	return nativeEvents{producer, config, topic}, err
}

func (n nativeEvents) Write(ctx context.Context, events []Event) error {
	records := make([]client.Record, len(events))
	for i, e := range events {
		records[i] = client.Record{Key: e.Key, Value: e.Value}
		if e.Partition != NoPartition {
			records[i].ToPartition = &events[i].Partition
		}
	}
	return n.producer.Produce(ctx, n.topic, records...)
}

func (n nativeEvents) Read(ctx context.Context, group string, f func(Event) bool) error {
	c, err := client.New(n.config)
	if err != nil {
		return err
	}
	defer closeClient(c)
	pass := func(r client.Record) bool {
		if r.Partition == nil {
			return f(Event{NoPartition, r.Key, r.Value})
		}
		return f(Event{*r.Partition, r.Key, r.Value})
	}
	if group == "" {
		consumer, err := c.Consume(n.topic, client.ConsumeConfig{})
		if err != nil {
			return err
		}
		return passRecords(ctx, consumer.Records(ctx), pass)
	}
	member, err := c.ConsumeGroup(n.topic, group, client.GroupConfig{})
	if err != nil {
		return err
	}
	return errors.Join(passRecords(ctx, member.Records(ctx), pass), member.Leave(ctx))
}

func (n nativeEvents) Close() { closeClient(n.producer) }
