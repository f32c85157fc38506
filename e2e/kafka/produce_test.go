package kafka

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const keys = 50

func numbered(topic string, i int) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: fmt.Append(nil, i%keys), Value: fmt.Appendf(nil, "%0100d", i)}
}

// wantNumbered checks that a topic has the first n numbered records, once each and in key order.
func (c *cluster) wantNumbered(topic string, n int) {
	c.t.Helper()
	var seen [keys]int
	for _, r := range c.read(topic) {
		key, _ := strconv.Atoi(string(r.Key))
		if want := numbered(topic, key+keys*seen[key]); !bytes.Equal(r.Value, want.Value) {
			c.t.Fatalf("got %s, want %s", r.Value, want.Value)
		}
		seen[key]++
	}
	c.wantCount(topic, n)
}

func TestFranzProducesWithEveryCodec(t *testing.T) {
	t.Parallel()
	c, n := start(t, testcluster.New(t, 1), "a", "b"), 0
	for _, options := range [][]kgo.Opt{
		{kgo.ProducerBatchCompression(kgo.NoCompression())},
		{kgo.ProducerBatchCompression(kgo.GzipCompression())},
		{kgo.ProducerBatchCompression(kgo.SnappyCompression())},
		{kgo.ProducerBatchCompression(kgo.Lz4Compression())},
		{kgo.ProducerBatchCompression(kgo.ZstdCompression())},
		{kgo.MaxVersions(kversion.V0_11_0())},
		{kgo.DisableIdempotentWrite(), kgo.RequiredAcks(kgo.LeaderAck())},
		{kgo.DisableIdempotentWrite(), kgo.RequiredAcks(kgo.NoAck())},
	} {
		var all []*kgo.Record
		for ; len(all) < 1000; n++ {
			all = append(all, numbered("a", n), numbered("b", n))
		}
		check(t, c.connect(options...).ProduceSync(t.Context(), all...).FirstErr())
	}
	for _, topic := range []string{"a", "b"} {
		testwait.Until(t, "the records without acks arrive", func() bool { return len(c.read(topic)) >= n })
		c.wantNumbered(topic, n)
	}
}

func (c *cluster) resize(topic string, ranges int32) {
	testcluster.Call(c.t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, Ranges: &ranges})
}

func TestBadInputStoresNothing(t *testing.T) {
	inv.Covers(t, "INV-W2")
	t.Parallel()
	c, good := start(t, testcluster.New(t, 1), "t", "other"), kmsg.Record{Value: []byte("v")}
	corrupt := request("t", 0, 0, good)
	corrupt.Topics[0].Partitions[0].Records[62]++
	for want, req := range map[error]*kmsg.ProduceRequest{
		kerr.CorruptMessage:          corrupt,
		kerr.MessageTooLarge:         request("t", 0, 0, good, kmsg.Record{Value: make([]byte, 2<<20)}),
		kerr.InvalidRecord:           request("t", 0, 0, good, kmsg.Record{Key: make([]byte, 65<<10)}),
		kerr.InvalidTimestamp:        request("t", 0, 0, good, kmsg.Record{TimestampDelta64: 1 << 60}),
		kerr.UnknownTopicOrPartition: request("missing", 0, 0, good),
		kerr.InvalidTopicException:   request("a b", 0, 0, good),
	} {
		w := c.dial(0)
		wantError(t, w.produce(req), want)
		// A later batch does not pass the failed one, and the connection still serves other topics.
		if errors.Is(want, kerr.CorruptMessage) {
			want = kerr.NotLeaderForPartition // the client will retry both
		} else if req.Topics[0].Topic == "t" {
			want = kerr.OutOfOrderSequenceNumber
		}
		wantError(t, w.produce(request(req.Topics[0].Topic, 0, 2, good)), want)
		check(t, w.produce(request("other", 0, 0, good)))
	}
	wantError(t, c.connect(kgo.ConsumeTopics("t")).PollFetches(t.Context()).Err(), kerr.TopicAuthorizationFailed)
	c.awaitLog("cannot read an elastic topic")
	c.wantCount("t", 0)
}

func TestKcatProduces(t *testing.T) {
	if _, err := exec.LookPath("kcat"); err != nil && os.Getenv("CI") != "true" {
		t.Skip("kcat is not installed")
	}
	t.Parallel()
	c, n := startEnforcing(t, "t"), 0
	key := c.addUser(&v1.User{Name: "writer", Grants: &v1.Grants{Write: []string{"t"}}})
	for i, codec := range []string{"none", "gzip", "snappy", "lz4", "zstd"} {
		var lines bytes.Buffer
		for ; n < 500*(i+1); n++ {
			r := numbered("t", n)
			fmt.Fprintf(&lines, "%s:%s\n", r.Key, r.Value)
		}
		cmd := exec.CommandContext(t.Context(), "kcat", "-P", "-b", c.seeds[0], "-t", "t", "-K:", "-d", "msg",
			"-X", "compression.codec="+codec, "-X", fmt.Sprint("enable.idempotence=", i%2 == 0),
			"-X", "security.protocol=SASL_PLAINTEXT", "-X", "sasl.mechanism=PLAIN",
			"-X", "sasl.username=any", "-X", "sasl.password="+key)
		cmd.Stdin = &lines
		if out, err := cmd.CombinedOutput(); err != nil || (i > 0 && !bytes.Contains(out, []byte(", "+codec+")"))) {
			t.Fatalf("%s: got %v, want batches in that codec\n%s", codec, err, out)
		}
	}
	c.wantNumbered("t", n)
}

func TestRefusedBatchNamesItsInvalidRecord(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "t")
	testcluster.Call(t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: "t", Overrides: map[string]string{"confluent.key.schema.validation": "true"},
	})
	keyless, plain := kmsg.Record{Value: []byte("v")}, kmsg.Record{Key: []byte("k"), Value: []byte("v")}
	req := request("t", 0, 0, keyless, plain, keyless)
	req.Version = 8 // the first with errors of records
	got := c.dial(0).call(req).(*kmsg.ProduceResponse).Topics[0].Partitions[0]
	if len(got.ErrorRecords) != 1 || got.ErrorRecords[0].RelativeOffset != 1 {
		t.Errorf("got %+v", got)
	}
}
