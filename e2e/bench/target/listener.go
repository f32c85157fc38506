package target

import (
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// listenerPort is that of the first broker's Kafka listener. It differs from kafkaPort, because
// Kafka keeps running between its runs.
const listenerPort = 19400

// KafkaListener runs Malachi's brokers, and uses them with the same clients as Kafka.
type KafkaListener struct{ *Malachi }

// Start implements Cluster.
func (l KafkaListener) Start(ctx context.Context, dir string) error {
	l.kafka = true
	return l.Malachi.Start(ctx, dir)
}

// CreateTopic implements Cluster.
func (l KafkaListener) CreateTopic(ctx context.Context, topic string) error {
	_, err := l.admin.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic, KafkaPartitions: 1})
	return err
}

// NewProducer implements Cluster.
func (KafkaListener) NewProducer(context.Context, string) (Producer, error) {
	return newKafkaProducer(listenerPort)
}

// Consume implements Store.
func (KafkaListener) Consume(ctx context.Context, topic string, f func([]byte) bool) error {
	return consumeKafka(ctx, listenerPort, topic, f)
}
