package target

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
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
	return l.CreatePartitioned(ctx, topic, 1)
}

// Connect implements Partitioned.
func (l KafkaListener) Connect(options ...kgo.Opt) (*kgo.Client, error) {
	if l.Secure {
		login := plain.Plain(func(ctx context.Context) (plain.Auth, error) {
			key, err := l.user.Credential(ctx)
			return plain.Auth{User: userName, Pass: key}, err
		})
		options = append(options, kgo.DialTLSConfig(l.user.TLS), kgo.SASL(login))
	}
	return newKafkaClient(listenerPort, options...)
}

// NodeAt returns the broker whose Kafka listener has a port.
func (l KafkaListener) NodeAt(port int32) *Process { return l.servers[port-listenerPort] }

// NewProducer implements Cluster.
func (KafkaListener) NewProducer(context.Context, string) (Producer, error) {
	return newKafkaProducer(listenerPort)
}

// Consume implements Store.
func (KafkaListener) Consume(ctx context.Context, topic string, f func([]byte) bool) error {
	return consumeKafka(ctx, listenerPort, topic, f)
}
