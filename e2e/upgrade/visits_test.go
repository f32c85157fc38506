package upgrade

import (
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	connectrpc "connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The formats of feature level 22, other than mirrors and ACLs:
//
//   - "visits" has verbatim batches, a misplaced key, and settings that only this level applies.
//   - "jobs" has a counted erasure, a skipped record and a key cursor.
//   - "profiles" has the hold of an inherited retention.
//   - "drained" and "purged" are deleted.

const (
	visitsLevel = 22
	// Undeletes and holds must work however old an archive is.
	century = 100 * 365 * 24 * time.Hour
	// drainedRecords is the number of records that "drained" had at its deletion.
	drainedRecords = 10
)

var (
	visitOverrides = map[string]string{"compression.type": "producer", "delete.retention.ms": "3600000"}
	visitValue     = strings.Repeat("visit ", 100)
	// visitCodecs has the codec of each offset. The last record is not uploaded.
	visitCodecs = []struct {
		codec kgo.CompressionCodec
		id    kgo.CompressionCodecType
	}{
		{kgo.GzipCompression(), kgo.CodecGzip},
		{kgo.SnappyCompression(), kgo.CodecSnappy},
		{kgo.Lz4Compression(), kgo.CodecLz4},
		{kgo.ZstdCompression(), kgo.CodecZstd},
		{kgo.ZstdCompression(), kgo.CodecZstd},
	}
)

// writeVisit writes the n-th record to partition 0, although murmur2 chooses 1 for its key.
func writeVisit(t *testing.T, b *broker, n int) {
	t.Helper()
	k := openKafka(t, b, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.DisableIdempotentWrite(),
		kgo.ProducerBatchCompression(visitCodecs[n].codec))
	defer k.Close()
	r := &kgo.Record{Topic: "visits", Key: []byte("d"), Value: []byte(visitValue)}
	if err := k.ProduceSync(t.Context(), r).FirstErr(); err != nil {
		t.Fatal(err)
	}
}

func writeVisits(t *testing.T, b *broker) {
	t.Helper()
	c := connect(t, "none", b)
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{
		Name: "visits", KafkaPartitions: 2, Partitioner: "murmur2", Overrides: visitOverrides,
	})
	for n := range len(visitCodecs) - 1 {
		writeVisit(t, b, n)
	}
	testwait.Until(t, "the misplaced key is recorded", func() bool {
		return describeTopic(t, c, "visits").GetHasMisplacedKeys()
	})
}

func checkVisits(t *testing.T, b *broker, c *client.Client, restored bool) {
	t.Helper()
	topic := describeTopic(t, c, "visits")
	if !maps.Equal(topic.GetOverrides(), visitOverrides) || !topic.GetHasMisplacedKeys() {
		t.Errorf("got the topic %v, want its overrides and a misplaced key", topic)
	}
	codecs := visitCodecs
	if restored {
		codecs = codecs[:len(codecs)-1]
	}
	k := openKafka(t, b, kgo.ConsumeTopics("visits"))
	defer k.Close()
	for n, want := range codecs {
		if r := pollOne(t, k); string(r.Value) != visitValue || r.Attrs.CompressionType() != uint8(want.id) {
			t.Errorf("record %d has %.12q in codec %d, want codec %d", n, r.Value, r.Attrs.CompressionType(), want.id)
		}
	}
}

// fetchJob reads the next record of the key "a", and returns a key cursor.
func fetchJob(t *testing.T, b *broker, cursor string) *v1.FetchResponse {
	t.Helper()
	api := malachiv1connect.NewFetchServiceClient(
		connectrpc.NewClient(connecthttp.NewTransport(http.DefaultClient, b.URL())))
	return testcluster.Call(t, api.Fetch, &v1.FetchRequest{
		Topic: "jobs", Cursor: cursor, KeyCursor: true, MaxRecords: 1, Encoding: v1.Encoding_TEXT,
		Filter: &v1.Filter{Key: &v1.Payload{Form: &v1.Payload_Text{Text: "a"}}},
	})
}

// writeJobs returns a key cursor between the two records of the key "a". The group "workers" has
// skipped the first of them.
func writeJobs(t *testing.T, b *broker, binary string) (keyCursor string) {
	t.Helper()
	c := connect(t, "none", b)
	b.malachi(binary, "topic", "create", "jobs")
	for _, pair := range []string{"a=first", "a=second", "erased=1", "erased=2"} {
		key, value, _ := strings.Cut(pair, "=")
		if err := c.Produce(t.Context(), "jobs", client.Record{Key: []byte(key), Value: []byte(value)}); err != nil {
			t.Fatal(err)
		}
	}
	b.malachi(binary, "topic", "erase", "jobs", "--key", "erased", "--marker-retention", century.String(),
		"--yes", "--wait")
	first := fetchJob(t, b, "")
	b.malachi(binary, "group", "reset", "jobs", "workers", "--to", "earliest")
	b.malachi(binary, "group", "reset", "jobs", "workers", "--skip", first.GetRecords()[0].GetId())
	return first.GetCursor()
}

func checkJobs(t *testing.T, b *broker, c *client.Client, keyCursor string) {
	t.Helper()
	erasures := testcluster.Call(t, c.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: "jobs"}).GetErasures()
	if len(erasures) != 1 || erasures[0].GetRemovedRecords() != 2 {
		t.Errorf("got the erasures %v, want one that has removed 2 records", erasures)
	}
	m, err := c.ConsumeGroup("jobs", "workers", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	var values []string
	for r, err := range m.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		if !r.Tombstone {
			values = append(values, string(r.Value))
		}
	}
	if want := []string{"second"}; !slices.Equal(values, want) {
		t.Errorf("after the skipped record, the group got %q, want %q", values, want)
	}
	if got := fetchJob(t, b, keyCursor).GetRecords(); len(got) != 1 || got[0].GetValue().GetText() != "second" {
		t.Errorf("after the key cursor, got %v, want the second record", got)
	}
}

// writeInheritedHold shortens a retention without confirming it. The topic never reaches the limit.
func writeInheritedHold(t *testing.T, b *broker, binary string) {
	t.Helper()
	b.malachi(binary, "policy", "create", "profiles", "--retention-max-age", century.String())
	b.malachi(binary, "topic", "create", "profiles", "--policy", "profiles", "--kafka-partitions", "1")
	b.malachi(binary, "topic", "override", "profiles", "cleanup.policy=compact,delete", "--yes")
	c := connect(t, "none", b)
	shorter := &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(century / 2)}}
	testcluster.Call(t, c.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: "profiles", Settings: &v1.PolicySettings{RetentionMaxAge: shorter},
	})
	checkInheritedHold(t, c)
}

func checkInheritedHold(t *testing.T, c *client.Client) {
	t.Helper()
	if topic := describeTopic(t, c, "profiles"); !topic.GetHeldUntilConfirmed() {
		t.Errorf("got the topic %v, want a hold", topic)
	}
}

func writeDeletedTopics(t *testing.T, b *broker, binary string) {
	t.Helper()
	c := connect(t, "none", b)
	for _, topic := range []string{"drained", "purged"} {
		b.malachi(binary, "topic", "create", topic)
		for n := range drainedRecords {
			if err := c.Produce(t.Context(), topic, record(topic, n)); err != nil {
				t.Fatal(err)
			}
		}
		uid := describeTopic(t, c, topic).GetUid()
		testcluster.Call(t, c.Admin().DeleteTopic, &v1.DeleteTopicRequest{Name: topic})
		if topic == "purged" {
			testcluster.Call(t, c.Admin().PurgeTopic, &v1.PurgeTopicRequest{Name: topic, Uid: uid})
		}
	}
}

// checkDeletedTopics relies on the stored grace period, because this broker has the default one.
func checkDeletedTopics(t *testing.T, b *broker, c *client.Client) {
	t.Helper()
	if _, err := c.Admin().UndeleteTopic(t.Context(), &v1.UndeleteTopicRequest{Name: "purged"}); err == nil {
		t.Error("the purged topic was undeleted, want an error")
	}
	b.malachi(b.Binary, "topic", "undelete", "drained")
	if got, _ := read(t, c, "drained", client.Earliest()); got != drainedRecords {
		t.Errorf("the undeleted topic has %d records, want %d", got, drainedRecords)
	}
}
