package kafka

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/testcluster"
)

// sendCompressed writes 100 records to partition 0 in one batch, and returns their values.
func (c *cluster) sendCompressed(topic string, codec kgo.CompressionCodec) (values []string) {
	k := c.connect(kgo.ProducerBatchCompression(codec), kgo.ManualFlushing())
	results := make(chan error, 100)
	for i := range cap(results) {
		values = append(values, fmt.Sprintf("%0200d", i))
		k.Produce(c.t.Context(), &kgo.Record{Topic: topic, Value: []byte(values[i])},
			func(_ *kgo.Record, err error) { results <- err })
	}
	check(c.t, k.Flush(c.t.Context()))
	for range values {
		check(c.t, <-results)
	}
	return values
}

func TestConsumersGetACodecThatTheirLibraryHas(t *testing.T) {
	t.Parallel()
	const none, gzip, lz4, zstd = 0, 1, 3, 4
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	for i, test := range []struct {
		sent             kgo.CompressionCodec
		declared, client string
		want             uint8
	}{
		{kgo.NoCompression(), "zstd", "kgo", none},
		{kgo.GzipCompression(), "producer", "kgo", zstd},
		{kgo.GzipCompression(), "uncompressed", "kgo", none},
		{kgo.SnappyCompression(), "producer", "apache-kafka-java", lz4},
		{kgo.ZstdCompression(), "producer", "apache-kafka-java", gzip},
		{kgo.ZstdCompression(), "zstd", "apache-kafka-java", zstd},
		{kgo.ZstdCompression(), "zstd", "another", gzip},
		{kgo.Lz4Compression(), "producer", "another", gzip},
	} {
		topic := fmt.Sprint("t", i)
		check(t, a.create(topic, 1, "compression.type="+test.declared))
		want := c.sendCompressed(topic, test.sent)
		consumer := c.connect(kgo.ConsumeTopics(topic), kgo.SoftwareNameAndVersion(test.client, "1"))
		for j, r := range c.poll(consumer, len(want)) {
			if string(r.Value) != want[j] || r.Attrs.CompressionType() != test.want {
				t.Fatalf("case %d: record %d has the codec %d, or another value", i, j, r.Attrs.CompressionType())
			}
		}
	}
}

// The clients have no optional packages for codecs.
func TestClientsReadRecordsOfEveryCodec(t *testing.T) {
	clients := listGroupClients(t)
	c := start(t, testcluster.New(t, 1))
	for name, command := range clients {
		for kind, codec := range map[string]kgo.CompressionCodec{
			"fast": kgo.SnappyCompression(), "dense": kgo.ZstdCompression(),
		} {
			t.Run(name+"/"+kind, func(t *testing.T) {
				topic := name + "-" + kind
				c.createPartitioned(topic, 1)
				want := c.sendCompressed(topic, codec)
				got := strings.Fields(launch(t, command, c.seeds[0], topic, "100").finish(t))
				if len(got) < len(want) || !slices.Equal(got[:len(want)], want) {
					t.Errorf("it consumed %.300s", fmt.Sprint(got))
				}
			})
		}
	}
}
