// Package kafka tests the Kafka listener of real brokers with Kafka's clients and tools.
package kafka

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

type cluster struct {
	*testcluster.Cluster
	t      testing.TB
	native *client.Client
	seeds  []string
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// start starts the brokers with Kafka listeners, and creates topics of four ranges.
func start(t testing.TB, base *testcluster.Cluster, topics ...string) *cluster {
	c := &cluster{Cluster: base, t: t, seeds: testport.Reserve(t, len(base.Brokers))}
	for i, b := range c.Brokers {
		b.Kafka, b.Vnodes = c.seeds[i], 1
	}
	c.Start()
	c.native = c.Client()
	for _, name := range topics {
		testcluster.Call(
			t,
			c.native.Admin().CreateTopic,
			&v1.CreateTopicRequest{Name: name, Nonce: name, InitialRanges: 4},
		)
	}
	return c
}

func (c *cluster) connect(options ...kgo.Opt) *kgo.Client {
	k, err := kgo.NewClient(append(options, kgo.SeedBrokers(c.seeds...), kgo.MetadataMinAge(100*time.Millisecond))...)
	check(c.t, err)
	c.t.Cleanup(k.Close)
	return k
}

// read returns all records of a topic, through the native API.
func (c *cluster) read(topic string) (out []client.Record) {
	consumer, err := c.native.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
	check(c.t, err)
	for r, err := range consumer.Records(c.t.Context()) {
		check(c.t, err)
		r.Key, r.Value = bytes.Clone(r.Key), bytes.Clone(r.Value)
		out = append(out, r)
	}
	return out
}

func (c *cluster) wantCount(topic string, want int) {
	c.t.Helper()
	if got := len(c.read(topic)); got != want {
		c.t.Fatalf("%s has %d records, want %d", topic, got, want)
	}
}

func (c *cluster) awaitLog(text string) {
	c.t.Helper()
	testwait.Until(c.t, "the log has "+text, func() bool { return strings.Contains(c.Brokers[0].Log.String(), text) })
}

// wire is a connection without a client's retries.
type wire struct {
	net.Conn
	t testing.TB
}

func (c *cluster) dial(broker int) wire {
	conn, err := net.Dial("tcp", c.seeds[broker])
	check(c.t, err)
	c.t.Cleanup(func() { conn.Close() })
	w := wire{conn, c.t}
	w.call(&kmsg.ApiVersionsRequest{}) // or a slow test would miss the timeout of the first request
	return w
}

// call sends requests, and returns the first response, or nil if the connection ends.
func (w wire) call(requests ...kmsg.Request) kmsg.Response {
	for _, req := range requests {
		encoded := new(kmsg.RequestFormatter).AppendRequest(nil, req, 1)
		if encoded == nil {
			w.t.Fatalf("a field of %T is too long for the protocol", req)
		}
		w.Write(encoded)
	}
	var size uint32
	if binary.Read(w, binary.BigEndian, &size) != nil {
		return nil
	}
	body, res := make([]byte, size), requests[0].ResponseKind()
	_, err := io.ReadFull(w, body)
	header := 4
	if res.IsFlexible() && res.Key() != kmsg.ApiVersions.Int16() {
		header++ // its tags
	}
	check(w.t, errors.Join(err, res.ReadFrom(body[header:])))
	return res
}

// produce returns the error for the first topic of the first request.
func (w wire) produce(requests ...kmsg.Request) error {
	if res, ok := w.call(requests...).(*kmsg.ProduceResponse); ok {
		return kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)
	}
	return io.EOF
}

// request holds one batch of producer 1.
func request(topic string, epoch int16, sequence int32, all ...kmsg.Record) *kmsg.ProduceRequest {
	return requestWith(topic, kmsg.RecordBatch{ProducerID: 1, ProducerEpoch: epoch, FirstSequence: sequence}, all...)
}

func requestWith(topic string, b kmsg.RecordBatch, all ...kmsg.Record) *kmsg.ProduceRequest {
	b.NumRecords = int32(len(all))
	for _, r := range all {
		r.Length = int32(len(r.AppendTo(nil)) - 1)
		b.Records = r.AppendTo(b.Records)
	}
	return requestEncoded(topic, b)
}

// requestEncoded completes a batch that has its records and their number.
func requestEncoded(topic string, b kmsg.RecordBatch) *kmsg.ProduceRequest {
	b.Magic, b.LastOffsetDelta = 2, b.NumRecords-1
	raw := b.AppendTo(nil)
	b.Length, b.CRC = int32(len(raw)-12), int32(crc32.Checksum(raw[21:], crc32.MakeTable(crc32.Castagnoli)))
	return &kmsg.ProduceRequest{Version: 8, Acks: -1, TimeoutMillis: 30_000, Topics: []kmsg.ProduceRequestTopic{
		{Topic: topic, Partitions: []kmsg.ProduceRequestTopicPartition{{Records: b.AppendTo(nil)}}},
	}}
}

func wantError(t testing.TB, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}
