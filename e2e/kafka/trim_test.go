package kafka

import (
	"fmt"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestDeleteRecordsCutsABatchForEveryReader(t *testing.T) {
	inv.Covers(t, "INV-T14", "INV-F5")
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	base.Brokers[0].Bucket = bucket
	c := start(t, base)
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1))
	testcluster.Call(t, c.native.Admin().UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{KeyIndex: new(true)}})
	var records []kmsg.Record
	for i := range int32(4) {
		records = append(records, kmsg.Record{OffsetDelta: i, Key: fmt.Append(nil, i), Value: []byte("v")})
	}
	check(t, c.dial(0).produce(request("t", 0, 0, records...)))
	wantKeys := func(topic string, want ...string) {
		t.Helper()
		var kafka, forward, backward []string
		for _, r := range c.fetchAll(topic, 1) {
			kafka = append(kafka, string(r.Key))
		}
		consumer, err := c.native.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
		check(t, err)
		for r, err := range consumer.Records(t.Context()) {
			check(t, err)
			forward = append(forward, string(r.Key))
		}
		for r, err := range c.native.Search(t.Context(), topic, client.SearchConfig{}) {
			check(t, err)
			backward = slices.Insert(backward, 0, string(r.Key))
		}
		if !slices.Equal(kafka, want) || !slices.Equal(forward, want) || !slices.Equal(backward, want) {
			t.Fatalf("the readers of %s get %q, %q and %q, want %q", topic, kafka, forward, backward, want)
		}
	}
	a.wantTrim("t", 0, 2, 2, nil)
	a.wantTrim("t", 0, 1, 2, nil)
	wantKeys("t", "2", "3")
	below, _ := c.dial(0).fetch("t", place{0, 1}, 1000)
	wantError(t, below.Err, kerr.OffsetOutOfRange)
	if got := c.findOffset("t", 0, 0); got != 2 {
		t.Errorf("a search by timestamp returns offset %d", got)
	}

	admin := c.native.Admin()
	uid := testcluster.Call(t, admin.DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic().GetUid()
	restoreAs := func(name string) {
		testcluster.Call(t, admin.RestoreTopic,
			&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid, As: name})
	}
	restoreAs("early") // the trim ends in a segment that the bucket lacks
	c.send(spread("early", 0, 1, 1)...)
	c.wantCount("early", 1)

	// This seals the segment, which is then uploaded at any time.
	for key, isAbsent := range map[string]bool{"1": true, "2": false} {
		_, err := c.native.ProduceIf(t.Context(), "t", client.IfAbsent(), client.Record{Key: []byte(key)})
		if (err == nil) != isAbsent {
			t.Fatalf("the creation of key %s: %v", key, err)
		}
	}
	testcluster.Call(t, admin.FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
	restoreAs("copy")
	wantKeys("copy", "2", "3", "1")

	c.send(spread("t", 0, 1, 1)...)
	testcluster.Call(t, admin.TrimTopic,
		&v1.TrimTopicRequest{Topic: "t", BeforeKafkaOffsets: map[int32]int64{0: 1000}})
	wantKeys("t")
	c.send(spread("t", 0, 1, 1)...)
	c.wantCount("t", 1)
}
