package conformance

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"reflect"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/conformance/protocol"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func largeRecordsTravelFromKafkaAndBack(t *trial) {
	const limit = 7<<20 + 200<<10
	admin := t.client.Admin()
	testcluster.Call(t.T, admin.CreatePolicy, &v1.CreatePolicyRequest{
		Name: t.topic, Nonce: t.topic, Settings: &v1.PolicySettings{
			RecordMaxBytes:       new(uint64(limit)),
			LocalRetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(0)}},
		},
	})
	testcluster.Call(t.T, admin.CreateTopic,
		&v1.CreateTopicRequest{Name: t.topic, Nonce: t.topic, Policy: t.topic, KafkaPartitions: 1})
	k, err := kgo.NewClient(kgo.SeedBrokers(t.kafka), kgo.SASL(plain.Auth{User: "admin", Pass: t.key}.AsMechanism()),
		kgo.ProducerBatchMaxBytes(limit), kgo.ConsumeTopics(t.topic))
	check(t.T, err)
	defer k.Close()

	sent := &kgo.Record{Topic: t.topic, Key: bytes.Repeat([]byte("k"), 100_000), Value: make([]byte, 7<<20)}
	rand.Read(sent.Value)
	for i := range 100 {
		sent.Headers = append(sent.Headers, kgo.RecordHeader{Key: fmt.Sprintf("%300d", i), Value: []byte("v")})
	}
	// The newest sealed segment is not evicted, so a record without a key follows in another one.
	for _, r := range []*kgo.Record{sent, {Topic: t.topic, Value: []byte("small")}} {
		check(t.T, k.ProduceSync(t.Context(), r).FirstErr())
		testcluster.Call(t.T, admin.FlushTopic, &v1.FlushTopicRequest{Topic: t.topic})
	}
	testwait.Until(t.T, "only the bucket has the record", func() bool {
		listed := testcluster.Call(t.T, admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.topic})
		return len(listed.GetSegments()[0].GetReplicas()) == 0
	})

	var read []protocol.Record
	collect := func(r protocol.Record) protocol.Action {
		if r.Key != nil {
			read = append(read, r)
		}
		return ""
	}
	t.start("consume", job{Job: protocol.Job{ExitAtEnd: true}, handle: collect}).mustSucceed()
	t.start("get", job{Job: protocol.Job{Filter: &protocol.Filter{Key: sent.Key}}, handle: collect}).mustSucceed()
	t.start("produce", job{next: each(read)}).mustSucceed()
	beyond := []protocol.Record{{Value: make([]byte, limit+1)}}
	refused := t.start("produce", job{next: each(beyond)})
	testwait.Until(t.T, "the job has ended", refused.hasEnded)
	if refused.err == nil || !strings.Contains(refused.err.Message, "record_max_bytes") {
		t.Errorf("a record beyond the limit gives %+v", refused.err)
	}

	if len(read) != 2 {
		t.Fatalf("the SDK has read %d records", len(read))
	}
	for returned := 0; returned < 1+len(read); {
		fetches := k.PollFetches(t.Context())
		check(t.T, fetches.Err())
		for r := range fetches.RecordsAll() {
			if r.Key == nil {
				continue
			}
			hasSameBytes := bytes.Equal(r.Key, sent.Key) && bytes.Equal(r.Value, sent.Value)
			if !hasSameBytes || !reflect.DeepEqual(r.Headers, sent.Headers) {
				t.Errorf("the record at offset %d has changed", r.Offset)
			}
			returned++
		}
	}
}
