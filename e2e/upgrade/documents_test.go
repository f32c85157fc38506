package upgrade

import (
	"bytes"
	"fmt"
	"maps"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The topic "documents" has formats of feature level 21: large records, a timestamp index, a trim
// within a segment, a chosen first offset, FNV-1a, new overrides, and a group in the consumer
// protocol.

const (
	documentsLevel = 21
	documentsGroup = "indexer"
	// The offsets of the first record, which is trimmed, and of the last, which is not uploaded.
	firstDocument, lastDocument = 1000, 1004
)

var documentOverrides = map[string]string{
	"max.message.bytes": "4194304", "key.index": "true", "message.timestamp.after.max.ms": "3600000",
}

// document returns the record at an offset. Every second record is large.
func document(offset int64) client.Record {
	r := client.Record{Value: fmt.Append(nil, offset), Time: time.Unix(offset, 0), ToPartition: new(int32(0))}
	if offset%2 == 0 {
		r.Value = bytes.Repeat(r.Value, 300_000)
	}
	return r
}

func writeDocument(t *testing.T, c *client.Client, offset int64) {
	t.Helper()
	if err := c.Produce(t.Context(), "documents", document(offset)); err != nil {
		t.Fatal(err)
	}
}

// joinIndexer returns a static member, which stays in its group when it closes.
func joinIndexer(t *testing.T, b *broker) *kgo.Client {
	t.Helper()
	return openKafka(t, b, kgo.ConsumerGroup(documentsGroup), kgo.ConsumeTopics("documents"), kgo.InstanceID("first"),
		kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer()), kgo.DisableAutoCommit())
}

func writeDocuments(t *testing.T, b *broker, binary string) {
	t.Helper()
	c := connect(t, "zstd", b)
	b.malachi(binary, "policy", "create", "large", "--record-max-bytes", "2MiB", "--retention-max-age", "off")
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{
		Name: "documents", Policy: "large", KafkaPartitions: 1, Partitioner: "fnv1a", MinKafkaOffset: firstDocument,
		Overrides: documentOverrides,
	})
	for offset := int64(firstDocument); offset < lastDocument; offset++ {
		writeDocument(t, c, offset)
	}
	// This seals the range, which then gets timestamp marks in the metadata.
	testcluster.Call(t, c.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: "documents", KafkaPartitions: new(int32(2)), Accept: []string{"moved-keys"},
	})
	testcluster.Call(t, c.Admin().TrimTopic, &v1.TrimTopicRequest{
		Topic: "documents", BeforeKafkaOffsets: map[int32]int64{0: firstDocument + 1},
	})
	member := joinIndexer(t, b)
	defer member.Close()
	if err := member.CommitRecords(t.Context(), pollOne(t, member)); err != nil {
		t.Fatal(err)
	}
}

func pollOne(t *testing.T, k *kgo.Client) *kgo.Record {
	t.Helper()
	for {
		fetches := k.PollRecords(t.Context(), 1)
		if err := fetches.Err(); err != nil {
			t.Fatal(err)
		}
		if records := fetches.Records(); len(records) > 0 {
			return records[0]
		}
	}
}

// checkDocuments expects that a bucket has neither the last record nor the group's member.
func checkDocuments(t *testing.T, b *broker, c *client.Client, restored bool) {
	t.Helper()
	topic := describeTopic(t, c, "documents")
	if !maps.Equal(topic.GetOverrides(), documentOverrides) || topic.GetPartitioner() != "fnv1a" {
		t.Errorf("the topic has lost settings: %v", topic)
	}
	last, members := int64(lastDocument), 1
	if restored {
		last, members = lastDocument-1, 0
	}
	g := testcluster.Call(
		t,
		c.Groups().DescribeGroup,
		&v1.DescribeGroupRequest{Topic: "documents", Group: documentsGroup},
	)
	if len(g.GetMembers()) != members {
		t.Errorf("the group is %v, want %d members", g, members)
	}
	readFrom := func(first int64, k *kgo.Client) {
		t.Helper()
		defer k.Close()
		for n := first; n <= last; n++ {
			got, want := pollOne(t, k), document(n)
			// A producer table takes an offset before the last record.
			isMisplaced := n < lastDocument && got.Offset != n
			if isMisplaced || !bytes.Equal(got.Value, want.Value) || !got.Timestamp.Equal(want.Time) {
				t.Fatalf("offset %d has %.8q of %v, want record %d", got.Offset, got.Value, got.Timestamp, n)
			}
		}
	}
	readFrom(firstDocument+1, openKafka(t, b, kgo.ConsumeTopics("documents")))
	readFrom(firstDocument+2, joinIndexer(t, b))
	byTime := kgo.NewOffset().AfterMilli(document(firstDocument + 3).Time.UnixMilli())
	readFrom(firstDocument+3, openKafka(t, b, kgo.ConsumeTopics("documents"), kgo.ConsumeResetOffset(byTime)))
}
