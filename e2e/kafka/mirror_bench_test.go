package kafka

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// BenchmarkFirstCopy copies a backlog from Apache Kafka with MirrorMaker, and then with the copier
// into the same cluster. Run it with -benchtime 1x.
func BenchmarkFirstCopy(b *testing.B) {
	const partitions, records, recordBytes = 12, 600_000, 1000
	// MirrorMaker gets the optimizing compiler, as in production.
	java := slices.DeleteFunc(findJava(b, "kafka-mirror"), func(flag string) bool {
		return strings.Contains(flag, "TieredStopAtLevel")
	})
	source, properties := startMirrorSource(b)
	c := startMirrorTarget(b)
	a, _ := source.connectAdmin()
	k := source.connect(kgo.ProducerBatchCompression(kgo.NoCompression()))
	for _, topic := range []string{"orders", "mirrored"} {
		check(b, a.create(topic, partitions))
		for range records / 10_000 {
			batch := make([]*kgo.Record, 10_000)
			for i := range batch {
				batch[i] = &kgo.Record{Topic: topic, Key: []byte(rand.Text()), Value: make([]byte, recordBytes)}
				rand.Read(batch[i].Value)
			}
			check(b, k.ProduceSync(b.Context(), batch...).FirstErr())
		}
	}
	// The time begins at the first copied record, so it leaves out the start of the JVM.
	measure := func(topic string, p *program) (megabytesPerSecond float64) {
		inspector := c.inspect()
		var began time.Time
		var first int64
		p.await(b, topic+" is copied", func() error {
			var copied int64
			for _, end := range inspector.listOffsets(topic, partitions, latest) {
				copied += end
			}
			if first == 0 {
				began, first = time.Now(), copied
			}
			return wantAtLeast(copied, records)
		})
		return float64((records-first)*recordBytes) / 1e6 / time.Since(began).Seconds()
	}
	mirrorMaker := c.launchMirrorMaker(java, source)
	theirs := measure("orders", mirrorMaker)
	mirrorMaker.kill()
	copier := c.launchCopier(properties, "--topics", "mirrored")
	ours := measure("mirrored", copier)
	b.ReportMetric(theirs, "MirrorMaker-MB/s")
	b.ReportMetric(ours, "copier-MB/s")
	b.ReportMetric(ours/theirs, "ratio")
	b.ReportMetric(float64(readResidentPeakMiB(copier.cmd.Process)), "copier-MiB")
}

func wantAtLeast(got, want int64) error {
	if got < want {
		return fmt.Errorf("%d of %d", got, want)
	}
	return nil
}

// BenchmarkMirrorOfManyPartitions measures the time from a produce call in Apache Kafka until a
// consumer of the mirror has the record, and then a promotion. Run it with -benchtime 1x.
func BenchmarkMirrorOfManyPartitions(b *testing.B) {
	const partitions, perSecond, seconds = 1000, 1000, 30
	source, properties := startMirrorSource(b)
	c := startMirrorTarget(b)
	a, _ := source.connectAdmin()
	check(b, a.create("t", partitions))
	producer := source.connect(kgo.RecordPartitioner(kgo.RoundRobinPartitioner()))
	produce := func(n int) {
		for range n {
			producer.Produce(b.Context(), &kgo.Record{Topic: "t", Value: make([]byte, 100)}, nil)
		}
	}
	produce(partitions)
	check(b, producer.Flush(b.Context()))
	copier := c.launchCopier(properties)
	c.awaitCopy(copier, "t", source.inspect().listOffsets("t", partitions, latest))
	consumer := c.connect(kgo.ConsumeTopics("t"))
	c.poll(consumer, partitions)

	go func() {
		tick := time.Tick(10 * time.Millisecond)
		for range seconds * 100 {
			<-tick
			produce(perSecond / 100)
		}
	}()
	var lags []time.Duration
	for len(lags) < perSecond*seconds {
		for _, r := range c.poll(consumer, 1) {
			lags = append(lags, time.Since(r.Timestamp))
		}
	}
	consumer.Close()
	slices.Sort(lags)
	b.ReportMetric(lags[len(lags)/2].Seconds(), "p50-lag-s")
	b.ReportMetric(lags[len(lags)*99/100].Seconds(), "p99-lag-s")

	began := time.Now()
	c.run(0, "mirror", "promote", "t", "--from", properties, "--yes")
	b.ReportMetric(time.Since(began).Seconds(), "promotion-s")
	b.ReportMetric(float64(readResidentPeakMiB(copier.cmd.Process)), "copier-MiB")
}
