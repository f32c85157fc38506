package kafka

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/storage/batch/compression/compressiontest"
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

// wantValues checks the next records of a consumer, and returns them.
func (c *cluster) wantValues(consumer *kgo.Client, values []string, codec compression.Codec) []*kgo.Record {
	c.t.Helper()
	var all []*kgo.Record
	for i, want := range values {
		if i == len(all) {
			all = append(all, c.poll(consumer, 1)...)
		}
		if got := compression.Codec(all[i].Attrs.CompressionType()); string(all[i].Value) != want || got != codec {
			c.t.Fatalf("record %d of %s is %q in %s, want %q in %s", i, all[i].Topic, all[i].Value, got, want, codec)
		}
	}
	return all
}

func TestConsumersGetTheCodecOfTheProducerOrTheTopic(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-W14")
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	for i, test := range []struct {
		sent             kgo.CompressionCodec
		declared, client string
		want             compression.Codec
	}{
		{kgo.NoCompression(), "zstd", "kgo", compression.None},
		{kgo.GzipCompression(), "", "kgo", compression.Gzip},
		{kgo.GzipCompression(), "uncompressed", "kgo", compression.None},
		{kgo.SnappyCompression(), "", "librdkafka", compression.Snappy},
		{kgo.ZstdCompression(), "", "apache-kafka-java", compression.Zstd},
		{kgo.ZstdCompression(), "snappy", "another", compression.Snappy},
		{kgo.Lz4Compression(), "", "another", compression.None},
		{kgo.Lz4Compression(), "producer", "another", compression.LZ4},
	} {
		topic := fmt.Sprint("t", i)
		settings := []string{"message.timestamp.type=LogAppendTime"}
		if test.declared != "" {
			settings = append(settings, "compression.type="+test.declared)
		}
		check(t, a.create(topic, 1, settings...))
		values := c.sendCompressed(topic, test.sent)
		consumer := c.connect(kgo.ConsumeTopics(topic), kgo.SoftwareNameAndVersion(test.client, "1"))
		got, want := c.wantValues(consumer, values, test.want)[0], c.read(topic)[0].AppendTime
		if got.Timestamp.UnixMilli() != want.UnixMilli() || got.Attrs.TimestampType() != 1 {
			t.Errorf("%s shows the time %v, want the append time %v", topic, got.Timestamp, want)
		}
	}
}

// Some libraries ignore LogAppendTime, and would show the producer's times of a copy.
func TestUnknownLibraryGetsAppendTimesInItsRecords(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1, "message.timestamp.type=LogAppendTime", "compression.type=producer"))
	w := c.dial(0)
	check(t, w.produce(requestFrame("t", compressiontest.ListStandard(compressiontest.MakeRecords(30))[0], 30)))
	res := w.call(&kmsg.FetchRequest{Version: 11, MaxBytes: 1 << 20, Topics: []kmsg.FetchRequestTopic{
		{Topic: "t", Partitions: []kmsg.FetchRequestTopicPartition{{PartitionMaxBytes: 1 << 20}}},
	}})
	var b kmsg.RecordBatch
	check(t, b.ReadFrom(res.(*kmsg.FetchResponse).Topics[0].Partitions[0].RecordBatches))
	if want := c.read("t")[0].AppendTime.UnixMilli(); b.FirstTimestamp != want {
		t.Errorf("the records count from the time %d, want the append time %d", b.FirstTimestamp, want)
	}
}

// A transaction joins its batches in one stored batch, which a small Fetch takes apart again.
func TestTransactionKeepsItsCompressedBatches(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	k := c.connect(kgo.TransactionalID("x"), kgo.ProducerBatchCompression(kgo.Lz4Compression()))
	commit := func(topic string, values ...string) []string {
		check(t, k.BeginTransaction())
		for _, value := range values {
			check(t, k.ProduceSync(t.Context(), &kgo.Record{Topic: topic, Value: []byte(value)}).FirstErr())
		}
		check(t, k.EndTransaction(t.Context(), kgo.TryCommit))
		return values
	}
	short := strings.Repeat("a", 200)
	var long string // it has about 2,000 bytes after compression
	for i := range 300 {
		long += fmt.Sprintf("%030x", i*i*7919)
	}
	c.createPartitioned("kept", 1)
	values := slices.Concat(commit("kept", short, long, long+"b", long+"c"), commit("kept", short))
	for _, limit := range []int32{100, 1000, 4000, 6000, 1 << 20} {
		c.wantValues(c.connect(kgo.ConsumeTopics("kept"), kgo.FetchMaxBytes(limit)), values, compression.LZ4)
	}
	c.createPartitioned("mixed", 1)
	values = commit("mixed", short, "this does not shrink", long)
	c.wantValues(c.connect(kgo.ConsumeTopics("mixed")), values, compression.None)
}

func TestMirrorKeepsCompressedBatches(t *testing.T) {
	t.Parallel()
	s := standby{cluster: start(t, testcluster.New(t, 1)), source: start(t, testcluster.New(t, 1))}
	s.properties = writeProperties(t, "bootstrap.servers="+s.source.seeds[0])
	s.source.createPartitioned("t", 1)
	values := s.source.sendCompressed("t", kgo.GzipCompression())
	s.source.roll("t") // the next segment begins with an unused offset
	values = append(values, s.source.sendCompressed("t", kgo.GzipCompression())...)
	s.catchUp()
	s.wantValues(s.connect(kgo.ConsumeTopics("t")), values, compression.Gzip)
	s.wantCopyOf(s.source, "t", 1)
	s.wantCount("t", len(values))
}

func TestFetchOfCopiesHasABoundedSizeAfterDecompression(t *testing.T) {
	t.Parallel()
	const records, recordBytes, limit = 80, 1 << 20, 64 << 20
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	k := c.connect(kgo.ProducerBatchCompression(kgo.Lz4Compression()), kgo.ProducerBatchMaxBytes(2*recordBytes))
	for range records {
		check(t, k.ProduceSync(t.Context(), &kgo.Record{Topic: "t", Value: make([]byte, recordBytes)}).FirstErr())
	}
	consumer := c.connect(kgo.ConsumeTopics("t"))
	first := len(c.poll(consumer, 1))
	if first != limit/recordBytes {
		t.Fatalf("the first response has %d records of 1 MiB, want %d", first, limit/recordBytes)
	}
	c.poll(consumer, records-first)
}

func TestRateLimitCountsCopiesUncompressed(t *testing.T) {
	t.Parallel()
	const records, partitions = 12_000, 4
	plain := compressiontest.MakeRecords(records)
	frame := compressiontest.ListStandard(plain)[0]
	c := startEnforcing(t)
	c.createPartitioned("t", partitions)
	testcluster.Call(t, c.native.Admin().UpdateTopic,
		&v1.UpdateTopicRequest{Name: "t", Overrides: map[string]string{"compression.type": "producer"}})
	w, _ := c.signIn(c.addUser(&v1.User{
		Name: "app", Grants: &v1.Grants{Read: []string{"t"}, Write: []string{"t"}},
		Limits: &v1.UserLimits{ReadBytesPerSecond: uint64(2 * len(plain))},
	}))
	asked := kmsg.FetchRequestTopic{Topic: "t"}
	for p := range int32(partitions) {
		req := requestFrame("t", frame, records)
		req.Topics[0].Partitions[0].Partition = p
		for range 4 {
			check(t, w.produce(req))
		}
		asked.Partitions = append(asked.Partitions,
			kmsg.FetchRequestTopicPartition{Partition: p, PartitionMaxBytes: 8 << 20})
	}
	res := w.call(&kmsg.FetchRequest{Version: 11, MaxBytes: 8 << 20, Topics: []kmsg.FetchRequestTopic{asked}})
	batches := 0
	for _, p := range res.(*kmsg.FetchResponse).Topics[0].Partitions {
		batches += bytes.Count(p.RecordBatches, frame.Data)
	}
	if charged := int(c.readMetric(`user_read.*"app"`)) / len(plain); batches != 2 || charged != 2 {
		t.Errorf("%d batches were sent and %d charged, want the 2 of one second", batches, charged)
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
