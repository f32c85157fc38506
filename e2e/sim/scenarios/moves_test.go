package scenarios

import (
	"encoding/binary"
	"hash/crc32"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
)

// pinnedClient sends requests for partition 0 to one broker, whichever is the leader.
type pinnedClient struct {
	f      *fixture
	broker *kgo.Broker
}

func (f *fixture) pinClient(b *world.Broker, options ...kgo.Opt) pinnedClient {
	options = append(options, kgo.SeedBrokers(b.Config.Kafka), kgo.MaxVersions(kversion.V2_4_0()))
	return pinnedClient{f, f.newKafka(options...).SeedBrokers()[0]}
}

// produce sends one record, and returns the error code. producer is -1 without idempotence.
func (c pinnedClient) produce(producer int64, sequence int32) int16 {
	// The positions of the length and the checksum, which each cover all bytes after them.
	const length, checksum = 8, 17
	record := kbin.AppendVarintBytes(kbin.AppendVarintBytes([]byte{0, 0, 0}, nil), []byte("value"))
	now := time.Now().UnixMilli()
	b := (&kmsg.RecordBatch{
		Magic: 2, FirstTimestamp: now, MaxTimestamp: now, ProducerID: producer, FirstSequence: sequence,
		NumRecords: 1, Records: kbin.AppendVarintBytes(nil, append(record, 0)),
	}).AppendTo(nil)
	binary.BigEndian.PutUint32(b[length:], uint32(len(b)-length-4))
	binary.BigEndian.PutUint32(b[checksum:], crc32.Checksum(b[checksum+4:], crc32.MakeTable(crc32.Castagnoli)))
	res, err := c.broker.Request(c.f.ctx, &kmsg.ProduceRequest{Topics: []kmsg.ProduceRequestTopic{
		{Topic: topic, Partitions: []kmsg.ProduceRequestTopicPartition{{Records: b}}},
	}})
	c.f.must(err)
	if topics := res.(*kmsg.ProduceResponse).Topics; len(topics) > 0 {
		return topics[0].Partitions[0].ErrorCode
	}
	return 0 // without acks
}

func (c pinnedClient) fetch(rack string) int16 {
	req := kmsg.NewPtrFetchRequest()
	req.Rack = rack
	req.Topics = []kmsg.FetchRequestTopic{
		{Topic: topic, Partitions: []kmsg.FetchRequestTopicPartition{kmsg.NewFetchRequestTopicPartition()}},
	}
	res, err := c.broker.Request(c.f.ctx, req)
	c.f.must(err)
	return res.(*kmsg.FetchResponse).Topics[0].Partitions[0].ErrorCode
}

func TestForwardingBrokerSendsClientsToTheLeaderOnlyIfThatIsSafe(t *testing.T) {
	inv.Covers(t, "INV-W10")
	simulate(t, setup{zones: []string{"a", "b", "c"}}, func(f *fixture) {
		f.writePartitions(1)
		leader := f.findPrimary(topic)
		other := without(f.Brokers(), leader)[0]
		idempotent, plain, atLeader := f.pinClient(other), f.pinClient(other), f.pinClient(leader)
		unknown := f.pinClient(other, kgo.SoftwareNameAndVersion("unknown", "1"))
		noAcks := f.pinClient(other, kgo.RequiredAcks(kgo.NoAck()), kgo.DisableIdempotentWrite())
		consumer, inZone := f.pinClient(other), f.pinClient(other)
		moved := kerr.NotLeaderForPartition.Code
		expect := func(what string, got []int16, want ...int16) {
			if !slices.Equal(got, want) {
				f.t.Errorf("%s: got error codes %v, want %v", what, got, want)
			}
		}
		var fetches []int16
		const rounds = 4
		for n := range int32(rounds) { // after 0, 6, 12 and 18 seconds
			if n == 2 {
				// The batch behind the refused one must not overtake it.
				expect("the move", []int16{idempotent.produce(1, n), idempotent.produce(1, n+1)}, moved, moved)
			}
			expect("producers", []int16{
				idempotent.produce(1, n), plain.produce(-1, -1), atLeader.produce(2, n), unknown.produce(3, n),
				noAcks.produce(4, n),
			}, 0, 0, 0, 0, 0)
			expect("consumers that stay", []int16{atLeader.fetch(""), inZone.fetch(other.Zone)}, 0, 0)
			fetches = append(fetches, consumer.fetch(""))
			f.Sleep(6 * time.Second)
		}
		expect("the consumer", fetches, 0, 0, moved, 0)
		if got, want := f.findOffset(0, latest), int64(1+5*rounds); got != want {
			f.t.Errorf("the partition has %d records, want %d", got, want)
		}
	})
}
