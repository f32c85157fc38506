package kafka

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// describeAll returns the settings of a resource by their names.
func (a adminClient) describeAll(
	kind kmsg.ConfigResourceType, name string,
) map[string]kmsg.DescribeConfigsResponseResourceConfig {
	res := a.call(&kmsg.DescribeConfigsRequest{
		IncludeSynonyms: true, Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: kind, ResourceName: name}},
	}).(*kmsg.DescribeConfigsResponse).Resources[0]
	check(a.t, kerr.ErrorForCode(res.ErrorCode))
	all := map[string]kmsg.DescribeConfigsResponseResourceConfig{}
	for _, e := range res.Configs {
		all[e.Name] = e
	}
	return all
}

func TestDescribedSettingsCanBeWrittenBack(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1, "retention.ms=5000000"))
	all := a.describeAll(kmsg.ConfigResourceTypeTopic, "t")
	if got := all["retention.ms"].ConfigSynonyms; len(got) != 2 || *got[0].Value != "5000000" ||
		got[1].Name != "log.retention.ms" || *got[1].Value != "-1" {
		t.Errorf("the synonyms are %+v", got)
	}
	if e := all["segment.ms"]; *e.Value != "3600000" || e.ConfigType != kmsg.ConfigTypeLong {
		t.Errorf("segment.ms is %+v", e)
	}
	var pairs []string
	for name, e := range all {
		pairs = append(pairs, name+"="+*e.Value)
	}
	check(t, a.replace("t", pairs...))
	described := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic()
	if warnings := described.GetWarnings(); len(warnings) != 1 || !strings.Contains(warnings[0], "no effect") {
		t.Errorf("the warnings are %q", warnings)
	}
}

func TestTopicsWithoutACountGetTheDefaultPartitions(t *testing.T) {
	t.Parallel()
	base := testcluster.New(t, 1)
	b := base.Brokers[0]
	b.KafkaAutoCreate, b.KafkaDefaultPartitions, b.Attributes = true, 4, map[string]string{"zone": "a"}
	c := start(t, base)
	a, _ := c.connectAdmin()
	check(t, a.create("declared", -1))
	res := a.call(&kmsg.MetadataRequest{
		AllowAutoTopicCreation: true,
		Topics:                 []kmsg.MetadataRequestTopic{{Topic: new("declared")}, {Topic: new("automatic")}},
	}).(*kmsg.MetadataResponse)
	for _, topic := range res.Topics {
		if len(topic.Partitions) != 4 {
			t.Errorf("%s has %d partitions", *topic.Topic, len(topic.Partitions))
		}
	}
	all := a.describeAll(kmsg.ConfigResourceTypeBroker, fmt.Sprint(res.Brokers[0].NodeID))
	if *all["num.partitions"].Value != "4" || *all["broker.rack"].Value != "a" {
		t.Errorf("the broker has %s partitions in rack %s", *all["num.partitions"].Value, *all["broker.rack"].Value)
	}
}

func TestOneRequestCreatesManyTopics(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	req := &kmsg.CreateTopicsRequest{TimeoutMillis: 60_000}
	const count = 100
	for i := range count + 1 { // the last entry repeats the one before it
		req.Topics = append(req.Topics, kmsg.CreateTopicsRequestTopic{
			Topic: fmt.Sprint("t", min(i, count-1)), NumPartitions: int32(1 + i%3), ReplicationFactor: -1,
		})
	}
	results := a.call(req).(*kmsg.CreateTopicsResponse).Topics
	wantError(t, kerr.ErrorForCode(results[count].ErrorCode), kerr.TopicAlreadyExists)
	for i, got := range results[:count] {
		stored := a.describe(kmsg.MetadataRequestTopic{Topic: &req.Topics[i].Topic})
		if got.ErrorCode != 0 || got.TopicID != stored.TopicID || len(stored.Partitions) != 1+i%3 {
			t.Fatalf("entry %d has the code %d, and its topic is %+v", i, got.ErrorCode, stored)
		}
	}
}

func TestTimestampLimitsRefuseOnlyTheirBatches(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1, "message.timestamp.after.max.ms=3600000", "message.timestamp.difference.max.ms=86400000"))
	k := c.connect()
	send := func(ahead time.Duration) error {
		record := &kgo.Record{Topic: "t", Value: []byte("v"), Timestamp: time.Now().Add(ahead)}
		return k.ProduceSync(t.Context(), record).FirstErr()
	}
	for ahead, isValid := range map[time.Duration]bool{
		0: true, -12 * time.Hour: true, -48 * time.Hour: false, 2 * time.Hour: false,
	} {
		if err := send(ahead); (err == nil) != isValid || errors.Is(err, kerr.InvalidTimestamp) == isValid {
			t.Errorf("a record that is %v ahead: %v", ahead, err)
		}
	}
	check(t, a.alter("t", opSet, "message.timestamp.type=LogAppendTime"))
	check(t, send(2*time.Hour))
	c.wantCount("t", 3)
}

func TestKeylessRecordsOfACompactedTopicAreStoredAndCounted(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("table", 1, "cleanup.policy=compact"))
	check(t, a.create("events", 1))
	c.send(&kgo.Record{Topic: "table"}, &kgo.Record{Topic: "table", Key: []byte{}}, &kgo.Record{Topic: "events"})
	c.wantCount("table", 2)
	c.awaitLog("records without a key to a compacted topic")
	if got := c.readMetric(`kafka_keyless_records_total`); got != 1 {
		t.Errorf("%v records were counted, want 1", got)
	}
}
