package kafka

import (
	"context"
	"crypto/rand"
	"fmt"
	"runtime/pprof"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// BenchmarkKeyedWrites is for measuring the share of partition.Check in a broker's CPU time. The
// broker's goroutines have a label, which separates them from the client in a profile: see
// docs/reference/measurements.md.
func BenchmarkKeyedWrites(b *testing.B) {
	const partitions, records = 12, 10_000
	for _, valueBytes := range []int{100, 1000} {
		b.Run(fmt.Sprint(valueBytes), func(b *testing.B) {
			var c *cluster
			pprof.Do(b.Context(), pprof.Labels("broker", fmt.Sprint(valueBytes, "-bytes")), func(context.Context) {
				c = start(b, testcluster.New(b, 1))
			})
			testcluster.Call(b, c.native.Admin().CreateTopic,
				&v1.CreateTopicRequest{Name: "t", KafkaPartitions: partitions, Partitioner: "murmur2"})
			k := c.connect(kgo.ProducerBatchCompression(kgo.NoCompression()))
			value, keys := make([]byte, valueBytes), make([][]byte, records)
			for i := range keys {
				keys[i] = []byte(rand.Text())
			}
			for b.Loop() {
				all := make([]*kgo.Record, records)
				for i := range all {
					all[i] = &kgo.Record{Topic: "t", Key: keys[i], Value: value}
				}
				check(b, k.ProduceSync(b.Context(), all...).FirstErr())
			}
		})
	}
}
