package kafka

import (
	"crypto/rand"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/testcluster"
)

// BenchmarkBacklog reads the same records of 1 KB with both protocols.
func BenchmarkBacklog(b *testing.B) {
	const count, size = 200_000, 1000
	c := start(b, testcluster.New(b, 3))
	c.createPartitioned("t", 4)
	for _, r := range spread("t", 0, count, 1) {
		value := make([]byte, size)
		rand.Read(value)
		check(b, c.native.ProduceAsync(b.Context(), "t", client.Record{Key: r.Value[90:], Value: value}, nil))
	}
	check(b, c.native.Flush(b.Context()))
	b.Run("native", func(b *testing.B) {
		for b.SetBytes(count * size); b.Loop(); {
			consumer, err := c.native.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
			check(b, err)
			for _, err := range consumer.Records(b.Context()) {
				if err != nil {
					b.Fatal(err)
				}
			}
		}
	})
	b.Run("kafka", func(b *testing.B) {
		for b.SetBytes(count * size); b.Loop(); {
			k := c.connect(kgo.ConsumeTopics("t"))
			for n := 0; n < count; {
				n += k.PollFetches(b.Context()).NumRecords()
			}
			k.Close()
		}
	})
}
