package kafka

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func (c *cluster) roll(topic string) {
	testcluster.Call(c.t, c.native.Admin().RollTopic, &v1.RollTopicRequest{Topic: topic})
}

func (c *cluster) writeNative(topic string, from, to int) {
	var all []client.Record
	for _, r := range spread(topic, from, to, 1) {
		all = append(all, client.Record{Key: r.Key, Value: r.Value})
	}
	check(c.t, c.native.Produce(c.t.Context(), topic, all...))
}

func (c *cluster) wantLast(topic string, want *kgo.Record) {
	c.t.Helper()
	if got, _, err := c.native.Get(c.t.Context(), topic, want.Key); err != nil || !bytes.Equal(got.Value, want.Value) {
		c.t.Fatalf("key %s has %q, want %q: %v", want.Key, got.Value, want.Value, err)
	}
}

// wantKcat checks that kcat reads exactly these records, and notices the end.
func (c *cluster) wantKcat(topic string, want ledger) {
	c.t.Helper()
	if _, err := exec.LookPath("kcat"); err != nil && os.Getenv("CI") != "true" {
		return
	}
	out, err := exec.CommandContext(c.t.Context(), "kcat", "-C", "-b", c.seeds[0], "-t", topic, "-e",
		"-X", "check.crcs=true", "-f", `%p %o %s\n`).Output()
	check(c.t, err)
	var got []*kgo.Record
	for line := range strings.Lines(string(out)) {
		r := &kgo.Record{}
		fmt.Sscan(line, &r.Partition, &r.Offset, &r.Value)
		got = append(got, r)
	}
	want.wantEqual(c.t, got)
}

func TestConsumersSeeTheAcknowledgedOffsets(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W3")
	t.Parallel()
	c, acked := start(t, testcluster.New(t, 3), "elastic"), ledger{}
	c.createPartitioned("_t", 3)
	k := c.connect(kgo.ConsumeRegex(), kgo.ConsumeTopics("_.*"), kgo.MetadataMaxAge(time.Second))
	for i, partitions := range []int{3, 3, 5} {
		c.repartition("_t", int32(partitions))
		sent := c.send(spread("_t", 200*i, 200*(i+1), partitions)...)
		ledger{}.add(sent...).wantEqual(t, c.poll(k, len(sent)))
		acked.add(sent...)
		c.roll("_t")
	}
	acked.wantEqual(t, c.fetchAll("_t", 5))
	c.wantKcat("_t", acked)
	c.wantCount("_t", 600)

	end := c.findOffset("_t", 1, latest)
	testcluster.Call(t, c.native.Admin().TrimTopic, &v1.TrimTopicRequest{Topic: "_t", All: true})
	if first := c.findOffset("_t", 1, earliest); first != end {
		t.Fatalf("a trimmed partition is from %d to %d", first, end)
	}
	for at, want := range map[place]error{
		{1, end - 1}: kerr.OffsetOutOfRange, {1, end}: nil, {1, end + 1}: kerr.OffsetOutOfRange,
		{5, 0}: kerr.UnknownTopicOrPartition, {-1, 0}: kerr.UnknownTopicOrPartition,
	} {
		page, _ := c.dial(0).fetch("_t", at, 1)
		wantError(t, page.Err, want)
	}
}

func TestResentBatchKeepsItsOffset(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W2")
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "t")
	c.writeNative("t", 0, keys)
	c.repartition("t", 1)
	send := func(partition, sequence int32) kmsg.ProduceResponseTopicPartition {
		req := request("t", 0, sequence, kmsg.Record{Key: []byte("a")}, kmsg.Record{Key: []byte("b")})
		req.Topics[0].Partitions[0].Partition = partition
		return c.dial(0).call(req).(*kmsg.ProduceResponse).Topics[0].Partitions[0]
	}
	first := send(0, 0)
	wantError(t, kerr.ErrorForCode(send(1, 0).ErrorCode), kerr.UnknownTopicOrPartition)
	c.repartition("t", 3)
	if again := send(0, 0); again.BaseOffset != first.BaseOffset || first.BaseOffset < keys {
		t.Fatalf("%+v was resent as %+v", first, again)
	}
	wantError(t, kerr.ErrorForCode(send(0, 3).ErrorCode), kerr.OutOfOrderSequenceNumber)
	send(1, 0) // a new partition inherits no sequence
	c.wantCount("t", keys+4)
}

func TestResentBatchIsAcknowledgedAfterATrim(t *testing.T) {
	inv.Covers(t, "INV-W2")
	t.Parallel()
	c, record := start(t, testcluster.New(t, 1)), kmsg.Record{Value: []byte("v")}
	c.createPartitioned("t", 1)
	w := c.dial(0)
	check(t, w.produce(request("t", 0, 0, record)))
	c.roll("t")
	end := c.findOffset("t", 0, latest)
	check(t, w.produce(request("t", 0, 1, record)))
	a, _ := c.connectAdmin()
	a.wantTrim("t", 0, end, end, nil)
	check(t, w.produce(request("t", 0, 0, record)))
	wantError(t, w.produce(request("t", 0, 0, kmsg.Record{Value: []byte("other")})), kerr.OutOfOrderSequenceNumber)
	c.wantCount("t", 1)
}

func TestProducerIsRememberedAfterAllItsRecordsAreDeleted(t *testing.T) {
	inv.Covers(t, "INV-W2")
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	a, _ := c.connectAdmin()
	for i, seal := range []func(){func() { c.roll("t") }, func() { c.repartition("t", 2) }} {
		sent := request("t", 0, int32(i), kmsg.Record{Value: []byte("v")})
		check(t, c.dial(0).produce(sent))
		seal()
		end := c.findOffset("t", 0, latest)
		a.wantTrim("t", 0, end, end, nil)
		c.roll("t")
		saved := c.findOffset("t", 0, latest)
		a.wantTrim("t", 0, saved, saved, nil)
		if now := c.findOffset("t", 0, latest); now != saved {
			t.Errorf("purging an idle partition moved its end from %d to %d", saved, now)
		}
		check(t, c.dial(0).produce(sent))
		c.wantCount("t", 0)
	}
}

func TestResentBatchIsAcknowledgedAfterCompaction(t *testing.T) {
	inv.Covers(t, "INV-W2")
	t.Parallel()
	base := testcluster.New(t, 1)
	base.Brokers[0].Bucket = "dir:" + t.TempDir()
	c := start(t, base)
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1, "cleanup.policy=compact"))
	send := func(sequence int32) {
		record := kmsg.Record{Key: []byte("k"), Value: fmt.Append(nil, sequence)}
		check(t, c.dial(0).produce(request("t", 0, sequence, record)))
	}
	send(0) // nothing remains of its segment
	c.repartition("t", 2)
	send(1) // nothing remains of its batch
	send(2)
	testcluster.Call(t, c.native.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: "t"})
	c.awaitCompaction("t")
	for sequence := range int32(3) {
		send(sequence)
		c.wantCount("t", 1)
	}
}

func TestGroupKeepsItsBacklogThroughConversions(t *testing.T) {
	t.Parallel()
	c := &team{cluster: start(t, testcluster.New(t, 1))}
	c.createPartitioned("t", 2)
	c.send(spread("t", 0, 100, 2)...)
	w := c.dial(c.findCoordinator())
	check(t, w.commit("g", "t", place{0, 10}, "note"))
	check(t, w.commit("second", "t", place{1, 10}, ""))
	c.repartition("t", 0)
	c.repartition("t", 1)
	all := w.call(&kmsg.OffsetFetchRequest{Version: 5, Group: "second"}).(*kmsg.OffsetFetchResponse).Topics
	if len(all) != 1 || len(all[0].Partitions) != 1 || all[0].Partitions[0].Offset != c.findOffset("t", 0, earliest) {
		t.Errorf("got %+v, want only the start of partition 0", all)
	}
	check(t, w.deleteGroup("second"))
	w.wantCommitted("g", "t", c.findOffset("t", 0, earliest), "note", nil)
	c.wantLag(100)
	c.add(kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()))
	c.expect(c.fetchAll("t", 1))
	w.wantCommitted("g", "t", c.findOffset("t", 0, latest), c.describeGroup().GetMembers()[0].GetName(), nil)
}

func TestRangeLimitRefusesAConversionBeforeItStarts(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t, "t", "other")
	c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Manage: []string{"*"}}, Limits: &v1.UserLimits{Ranges: 10}})
	_, err := c.native.Admin().
		UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "t", KafkaPartitions: new(int32(7))})
	wantText(t, err, "malachi user limit app")
	got := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic()
	if got.GetActiveRanges() != 4 || got.GetKafkaPartitions() != 0 {
		t.Fatalf("the refused conversion left %v", got)
	}
	c.repartition("t", 6)
}

func TestOffsetsAreFoundByRecordTime(t *testing.T) {
	t.Parallel()
	c, all := start(t, testcluster.New(t, 1)), spread("t", 0, 9000, 1)
	c.createPartitioned("t", 1)
	for i, r := range all[:8999] {
		r.Timestamp = time.UnixMilli(int64(10 * (i + 1)))
	}
	c.send(all[:6000]...)
	c.repartition("t", 2)
	c.send(all[6000:]...)
	for millis, want := range map[int64]int64{
		0: 0, 55_555: all[5555].Offset, 70_010: all[7000].Offset, all[8999].Timestamp.UnixMilli(): all[8999].Offset,
		1 << 42: -1, 1 << 62: -1,
	} {
		if got := c.findOffset("t", 0, millis); got != want {
			t.Errorf("time %d is at offset %d, want %d", millis, got, want)
		}
	}
}

func (c *cluster) awaitCompaction(topic string) {
	testwait.Until(c.t, "the passes are done", func() bool {
		s := testcluster.Call(c.t, c.native.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: topic})
		return !s.GetPassRequested() &&
			!slices.ContainsFunc(
				s.GetErasures(),
				func(e *v1.Erasure) bool { return e.GetState() == v1.Erasure_REWRITING },
			)
	})
}

func TestOffsetsSurviveCompactionAndRestore(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W3")
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	base.Brokers[0].Bucket = bucket
	c, kept := start(t, base), ledger{}
	testcluster.Call(
		t,
		c.native.Admin().UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{
			Compaction: new(true), KeyIndex: new(true), TieringDelay: durationpb.New(0),
		}},
	)
	c.createPartitioned("t", 3)
	for partition := range 3 { // each has all keys
		all := spread("t", 200*partition, 200*(partition+1), 1)
		for _, r := range all {
			r.Partition = int32(partition)
		}
		kept.add(c.send(all...)[200-keys+1:]...)
		kept[place{int32(partition), 202}] = "" // the marker of key 0 follows two control batches
	}
	testcluster.Call(t, c.native.Compaction().EraseKey,
		&v1.EraseKeyRequest{Topic: "t", Key: &v1.Payload{Form: &v1.Payload_Text{Text: "0"}}})
	testcluster.Call(t, c.native.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: "t"})
	c.awaitCompaction("t")
	kept.wantEqual(t, c.fetchAll("t", 3))
	c.wantKcat("t", kept)
	for i := 590; i < 600; i++ {
		c.wantLast("t", numbered("t", i))
	}

	testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
	c.send(spread("t", 600, 700, 3)...) // these never reach the bucket
	checkpoint := place{0, c.findOffset("t", 0, latest)}
	uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic().GetUid()
	restored := start(t, testcluster.New(t, 1))
	testcluster.Call(t, restored.native.Admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid})
	kept.wantEqual(t, restored.fetchAll("t", 3))
	restored.wantKcat("t", kept)
	later := ledger{}.add(restored.send(spread("t", 700, 800, 1)...)...)
	later.wantEqual(t, restored.fetchFrom("t", checkpoint))
	restored.awaitLog("a Kafka consumer skipped offsets")
	maps.Copy(kept, later)
	kept.wantEqual(t, restored.poll(restored.connect(kgo.ConsumeTopics("t")), len(kept)))
}

func TestConsumerNeedsTheReadGrant(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t)
	for _, topic := range []string{"_own", "written", "other"} {
		c.createPartitioned(topic, 1)
		c.writeNative(topic, 0, 1)
	}
	for _, elastic := range []string{"_elastic", "written-elastic"} { // only one may be read, and is listed
		testcluster.Call(t, c.native.Admin().CreateTopic, &v1.CreateTopicRequest{Name: elastic})
	}
	key := c.addUser(&v1.User{Name: "reader", Grants: &v1.Grants{Read: []string{"_*"}, Write: []string{"written*"}}})
	c.poll(c.connect(withKey(key), kgo.ConsumeTopics("_own")), 1)
	w, _ := c.signIn(key)
	page, _ := w.fetch("written", place{}, 1)
	wantError(t, page.Err, kerr.TopicAuthorizationFailed)
	if listed := w.call(&kmsg.MetadataRequest{Version: 8}).(*kmsg.MetadataResponse).Topics; len(listed) != 3 {
		t.Errorf("listed %+v", listed)
	}
}

func TestMonitorSeesEndOffsetsButSearchesNoRecords(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	monitor := c.addUser(&v1.User{Name: "monitor", Grants: &v1.Grants{Cluster: v1.ClusterRole_VIEW}})
	tenant := c.addUser(&v1.User{Name: "tenant", Grants: &v1.Grants{Manage: []string{"other"}}})
	ask := func(key string, millis int64) error {
		w, _ := c.signIn(key)
		res := w.call(&kmsg.ListOffsetsRequest{Version: 2, Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: "t", Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: millis}}},
		}})
		return kerr.ErrorForCode(res.(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].ErrorCode)
	}
	check(t, ask(monitor, earliest))
	check(t, ask(monitor, latest))
	wantError(t, ask(monitor, 0), kerr.TopicAuthorizationFailed)
	wantError(t, ask(tenant, latest), kerr.TopicAuthorizationFailed)
}
