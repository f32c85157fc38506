package kafka

import (
	"net"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
)

func TestStalledConsumersOnlyShrinkTheResponsesOfOthers(t *testing.T) {
	inv.Covers(t, "INV-L4")
	t.Parallel()
	const partitions, batches, recordBytes, stalled = 8, 4, 250_000, 40
	base := testcluster.New(t, 1)
	base.Brokers[0].ResponseBytes = 128 << 20 // less than half of what the stalled consumers ask for
	c := start(t, base, "quiet")
	c.createPartitioned("t", partitions)
	w, asked := c.dial(0), kmsg.FetchRequestTopic{Topic: "t"}
	for p := range int32(partitions) {
		for i := range int32(batches) {
			req := request("t", 0, i, kmsg.Record{Value: make([]byte, recordBytes)})
			req.Topics[0].Partitions[0].Partition = p
			check(t, w.produce(req))
		}
		asked.Partitions = append(asked.Partitions,
			kmsg.FetchRequestTopicPartition{Partition: p, PartitionMaxBytes: 1 << 20})
	}
	all := &kmsg.FetchRequest{Version: 11, MaxBytes: 50 << 20, Topics: []kmsg.FetchRequestTopic{asked}}
	for range stalled {
		slow := c.dial(0)
		check(t, slow.Conn.(*net.TCPConn).SetReadBuffer(4096))
		for range 8 { // more than the kernel buffers
			slow.Write(new(kmsg.RequestFormatter).AppendRequest(nil, all, 1))
		}
		_, err := slow.Read(make([]byte, 1))
		check(t, err)
	}

	received := 0
	for _, p := range w.call(all).(*kmsg.FetchResponse).Topics[0].Partitions {
		check(t, kerr.ErrorForCode(p.ErrorCode))
		received += len(p.RecordBatches) / recordBytes
	}
	if received == 0 || received == partitions*batches {
		t.Errorf("the response has %d of %d records", received, partitions*batches)
	}
	if n := len(c.fetchAll("t", partitions)); n != partitions*batches {
		t.Errorf("a consumer of the same topic got %d records", n)
	}
	c.writeNative("quiet", 0, keys)
	c.wantCount("quiet", keys)
}
