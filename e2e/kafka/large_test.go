package kafka

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

func randomBytes(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

func (c *cluster) connectLarge(codec kgo.CompressionCodec, options ...kgo.Opt) *kgo.Client {
	return c.connect(append(options, kgo.ProducerBatchMaxBytes(64<<20), kgo.ProducerBatchCompression(codec))...)
}

func TestNewPartitionedTopicStoresWhatKafkaStoresByDefault(t *testing.T) {
	inv.Covers(t, "INV-P14")
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "elastic", "converted")
	c.repartition("converted", 1)
	c.createPartitioned("new", 1)
	k := c.connectLarge(kgo.GzipCompression())
	send := func(topic string, r kgo.Record) error {
		r.Topic = topic
		return k.ProduceSync(t.Context(), &r).FirstErr()
	}
	records := []kgo.Record{
		{Value: make([]byte, 7<<20)},
		{Headers: make([]kgo.RecordHeader, 1000)},
		{Headers: []kgo.RecordHeader{{Key: strings.Repeat("h", 300)}}},
		{Key: randomBytes(1_000_000)},
	}
	for i, want := range []error{kerr.MessageTooLarge, kerr.InvalidRecord, kerr.InvalidRecord, kerr.InvalidRecord} {
		wantError(t, send("elastic", records[i]), want)
		check(t, send("converted", records[i]))
		check(t, send("new", records[i]))
	}
	wantError(t, send("new", kgo.Record{Value: randomBytes(1<<20 + 1)}), kerr.MessageTooLarge)
	wantError(t, send("new", kgo.Record{Value: make([]byte, 9<<20)}), kerr.MessageTooLarge)
	wantError(t, send("new", kgo.Record{Headers: make([]kgo.RecordHeader, 1<<14+1)}), kerr.InvalidRecord)

	c.wantCount("elastic", 0)
	for i, got := range c.poll(c.connect(kgo.ConsumeTopics("new")), len(records)) {
		want := records[i]
		hasSameBytes := bytes.Equal(got.Key, want.Key) && bytes.Equal(got.Value, want.Value)
		if !hasSameBytes || len(got.Headers) != len(want.Headers) {
			t.Errorf("record %d has changed", i)
		}
	}
}

func TestDeclaredSizeLimitsTheBatchAsItIsSent(t *testing.T) {
	inv.Covers(t, "INV-P14")
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("generous", 1, "max.message.bytes=50000000"))
	c.awaitLog("a record can have at most 8126464 bytes")
	check(t, a.create("mistyped", 1, "max.message.bytes=large"))
	c.send(&kgo.Record{Topic: "mistyped", Value: make([]byte, 400)})

	small := kmsg.Record{Value: make([]byte, 400)}
	size := len(request("t", 0, 0, small, small).Topics[0].Partitions[0].Records)
	check(t, a.create("t", 1, fmt.Sprint("max.message.bytes=", size)))
	w := c.dial(0)
	check(t, w.produce(request("t", 0, 0, small, small)))
	check(t, a.alter("t", opSet, fmt.Sprint("max.message.bytes=", size-1)))
	check(t, w.produce(request("t", 0, 0, small, small))) // the retry of a stored batch
	refused := w.call(request("t", 0, 2, small, small)).(*kmsg.ProduceResponse).Topics[0].Partitions[0]
	wantError(t, kerr.ErrorForCode(refused.ErrorCode), kerr.MessageTooLarge)
	want := fmt.Sprintf("limit %d: raise the topic's max.message.bytes", size-1)
	if !strings.Contains(*refused.ErrorMessage, want) {
		t.Errorf("the message is %q", *refused.ErrorMessage)
	}
	check(t, w.produce(request("t", 0, 2, small))) // as Java splits the batch
	compressible := &kgo.Record{Topic: "t", Value: make([]byte, 100_000)}
	check(t, c.connectLarge(kgo.ZstdCompression()).ProduceSync(t.Context(), compressible).FirstErr())

	check(t, a.alter("t", opSet, "max.message.bytes=8000000"))
	a.wantConfigs("t", "max.message.bytes=8000000")
	check(t, w.produce(request("t", 0, 3, kmsg.Record{Value: make([]byte, 7_900_000)})))
	c.wantCount("t", 5)

	tooHigh := &v1.UpdateTopicRequest{Name: "t", Overrides: map[string]string{"max.message.bytes": "50000000"}}
	warnings := testcluster.Call(t, c.native.Admin().UpdateTopic, tooHigh).GetTopic().GetWarnings()
	if len(warnings) != 1 || !strings.Contains(warnings[0], "at most 8126464 bytes") {
		t.Errorf("the native API warns %q", warnings)
	}
}

func TestErasurePutsNoLargeRecordIntoATopicThatAllowsNone(t *testing.T) {
	inv.Covers(t, "INV-P14")
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "elastic")
	key := &v1.Payload{Form: &v1.Payload_Data{Data: make([]byte, 100_000)}}
	_, err := c.native.Compaction().EraseKey(t.Context(), &v1.EraseKeyRequest{Topic: "elastic", Key: key})
	if err == nil || !strings.Contains(err.Error(), "raise record_max_bytes for the erasure") {
		t.Errorf("the erasure returns %v", err)
	}
}

// startSmallBroker starts a process that is sized for 512 MiB. It also returns a function for the
// peak of its resident memory.
func startSmallBroker(t *testing.T) (_ *cluster, readPeakMiB func() int) {
	base, pidFile := testcluster.NewProcesses(t, 1, testhost.Binary(t)), filepath.Join(t.TempDir(), "pid")
	base.Brokers[0].Wrap = []string{
		"sh", "-c", `unset GOMEMLIMIT GOGC; echo $$ >"$0" && TEST_MALACHI_CONTAINER=512MiB exec "$@"`, pidFile,
	}
	return start(t, base), func() int {
		pid, err := os.ReadFile(pidFile)
		check(t, err)
		status, err := os.ReadFile(filepath.Join("/proc", strings.TrimSpace(string(pid)), "status"))
		if err != nil {
			t.Skipf("the peak of the memory is unknown: %v", err)
		}
		kib, err := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s+(\d+)`).FindSubmatch(status)[1]))
		check(t, err)
		return kib >> 10
	}
}

// Half of the clients use each protocol. Together they ask for several times the broker's budgets.
func TestSmallRecordsFlowBesideFiftyClientsOfLargeOnes(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-L4")
	const pairs, recordsEach = 25, 2
	c, readPeakMiB := startSmallBroker(t)
	a, _ := c.connectAdmin()
	check(t, a.create("large", 1, "max.message.bytes=8000000"))
	check(t, a.create("small", 1))
	value := randomBytes(7 << 20)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	var load sync.WaitGroup
	repeat := func(what string, do func() error) {
		load.Go(func() {
			for range recordsEach {
				if err := do(); err != nil {
					t.Errorf("%s: got %v, want no error", what, err)
				}
			}
		})
	}
	for range pairs {
		producer := c.connectLarge(kgo.NoCompression())
		repeat("a Kafka write", func() error {
			return producer.ProduceSync(ctx, &kgo.Record{Topic: "large", Value: value}).FirstErr()
		})
		consumer := c.connect(kgo.ConsumeTopics("large"))
		repeat("a Kafka read", func() error { return consumer.PollRecords(ctx, 1).Err() })
		writer, reader := c.Client(), c.Client()
		repeat("a native write", func() error { return writer.Produce(ctx, "large", client.Record{Value: value}) })
		repeat("a native read", func() error { return readFirstValue(ctx, reader, "large", value) })
	}
	loaded := make(chan struct{})
	go func() {
		load.Wait()
		close(loaded)
	}()
	defer func() { <-loaded }()

	// These calls are not retried, so a refusal for lack of memory fails the test.
	w, rounds, slowest := c.dial(0), int32(0), time.Duration(0)
	for isLoaded := true; isLoaded; rounds++ {
		began := time.Now()
		small := request("small", 0, rounds, kmsg.Record{Value: make([]byte, 10<<10)})
		stored := w.call(small).(*kmsg.ProduceResponse).Topics[0].Partitions[0]
		check(t, kerr.ErrorForCode(stored.ErrorCode))
		asked := kmsg.FetchRequestTopicPartition{
			FetchOffset: stored.BaseOffset, PartitionMaxBytes: 1 << 20, CurrentLeaderEpoch: -1,
		}
		fetched := w.call(&kmsg.FetchRequest{
			Version: 11, MinBytes: 1, MaxBytes: 1 << 20, MaxWaitMillis: 10_000,
			Topics: []kmsg.FetchRequestTopic{{Topic: "small", Partitions: []kmsg.FetchRequestTopicPartition{asked}}},
		}).(*kmsg.FetchResponse).Topics[0].Partitions[0]
		if fetched.ErrorCode != 0 || len(fetched.RecordBatches) < 10<<10 {
			t.Fatalf("round %d: %d bytes, error %d", rounds, len(fetched.RecordBatches), fetched.ErrorCode)
		}
		slowest = max(slowest, time.Since(began))
		select {
		case <-loaded:
			isLoaded = false
		default:
		}
	}
	peak := readPeakMiB()
	t.Logf("%d small records were written and read, the slowest in %v; the peak was %d MiB", rounds, slowest, peak)
	if peak > 512 {
		t.Errorf("the broker has used %d MiB", peak)
	}
}

func readFirstValue(ctx context.Context, sdk *client.Client, topic string, want []byte) error {
	consumer, err := sdk.Consume(topic, client.ConsumeConfig{})
	if err != nil {
		return err
	}
	for r, err := range consumer.Records(ctx) {
		if err == nil && !bytes.Equal(r.Value, want) {
			return fmt.Errorf("got another value, of %d bytes", len(r.Value))
		}
		return err
	}
	return ctx.Err()
}
