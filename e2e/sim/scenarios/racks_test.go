package scenarios

import (
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The broker stays reachable for the consumer, and leads only some of the partitions that it reads.
func TestKafkaConsumerLeavesTheDrainingBrokerOfItsZone(t *testing.T) {
	simulate(t, setup{zones: []string{"a", "b", "c"}}, func(f *fixture) {
		const partitions = 6
		near, producer := f.Brokers()[0], f.newKafkaProducer(partitions, "")
		consumer := f.newKafka(kgo.Rack(near.Zone), kgo.ConsumeTopics(topic))
		writeAndRead := func() {
			for n := range int32(partitions) {
				f.must(producer.ProduceSync(f.ctx, &kgo.Record{Partition: n, Value: []byte("x")}).FirstErr())
			}
			received := 0
			for ctx := f.within(time.Minute); received < partitions && ctx.Err() == nil; {
				received += consumer.PollFetches(ctx).NumRecords()
			}
			if received != partitions {
				f.t.Fatalf("the consumer has received %d of %d records", received, partitions)
			}
		}
		writeAndRead()
		call(f, f.admin().SetBrokerState, &v1.SetBrokerStateRequest{Broker: near.ID().String(), State: "draining"})
		f.Sleep(15 * time.Second)
		writeAndRead()
	})
}
