package kafka

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestPartitionsWithoutACommitHaveLag(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 2)
	c.send(spread("t", 0, 100, 2)...)
	w := c.dial(0)
	check(t, w.commit("g", "t", place{}, ""))
	c.wantLag(50) // it has never had members
	check(t, w.deleteGroup("g"))

	k := c.connect(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit())
	records := c.poll(k, 100)
	if g := c.describeGroup(); g.GetLag() != 100 || g.GetPositions()[1].GetKafkaOffset() != -1 {
		t.Fatalf("before the first commit: %v", g)
	}
	wantText(t, c.resetGroup("g", fromEarliest), "group g has Kafka consumers but no")
	c.wantLag(100)
	testwait.Until(t, "the metrics have the lag", func() bool {
		return c.readMetric(`group_lag_records.*group="g"`) == 100
	})
	check(t, w.commit("h", "t", place{}, ""))
	for _, topic := range []string{"", "t"} {
		req := &v1.ListGroupsRequest{Topic: topic, Page: &v1.PageRequest{PageSize: 1}}
		for _, want := range []string{"g", "h"} {
			page := testcluster.Call(t, c.native.Groups().ListGroups, req)
			if len(page.GetGroups()) != 1 || page.GetGroups()[0].GetName() != want {
				t.Fatalf("got %v, want the group %s", page, want)
			}
			req.Page.PageToken = page.GetNextPageToken()
		}
	}
	check(t, k.CommitRecords(t.Context(), records[0]))
	c.wantLag(99)
	testcluster.Call(t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: "t", KafkaPartitions: new(int32(3)), Accept: []string{"moved-keys"},
	})
	if g := c.describeGroup(); len(g.GetPositions()) != 3 {
		t.Fatalf("before the member has noticed a new partition: %v", g)
	}
	k.LeaveGroup()
	c.awaitMembers(0)
	c.wantLag(99)
}

func TestRestoreKeepsTheLagOfPartitionsWithoutACommit(t *testing.T) {
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	base.Brokers[0].Bucket = bucket
	c := start(t, base)
	c.createPartitioned("t", 2)
	c.send(spread("t", 0, 100, 2)...)
	k := c.connect(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit())
	check(t, k.CommitRecords(t.Context(), c.poll(k, 100)[0]))
	k.LeaveGroup()
	check(t, c.dial(0).commit("h", "t", place{}, "")) // it never joins
	testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
	uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic().GetUid()

	restored := start(t, testcluster.New(t, 1))
	testcluster.Call(t, restored.native.Admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid})
	readLag := func(c *cluster, group string) uint64 {
		req := &v1.DescribeGroupRequest{Topic: "t", Group: group}
		return testcluster.Call(t, c.native.Groups().DescribeGroup, req).GetLag()
	}
	// The lag of restored segments can include an internal entry of each.
	if g, h := readLag(restored, "g"), readLag(restored, "h"); g < 99 || g > 101 || h < 50 || h > 51 {
		t.Errorf("the lags are %d and %d, want about 99 and 50", g, h)
	}
	if got := restored.dial(0).describeGroup("g").ProtocolType; got != "consumer" {
		t.Errorf("the protocol type is %q", got)
	}
}

func TestMembershipDoesNotReachAnotherTenantsTopic(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	w, _ := c.signIn(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Group: []string{"g"}}}))
	subscription := kmsg.ConsumerMemberMetadata{Topics: []string{"t"}}
	joined := w.call(&kmsg.JoinGroupRequest{
		Group: "g", SessionTimeoutMillis: 600_000, ProtocolType: "consumer",
		Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: subscription.AppendTo(nil)}},
	}).(*kmsg.JoinGroupResponse)
	assign := func(partitions ...int32) error {
		a := kmsg.ConsumerMemberAssignment{
			Topics: []kmsg.ConsumerMemberAssignmentTopic{{Topic: "t", Partitions: partitions}},
		}
		return kerr.ErrorForCode(w.call(&kmsg.SyncGroupRequest{
			Group: "g", Generation: joined.Generation, MemberID: joined.MemberID,
			GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{
				{MemberID: joined.MemberID, MemberAssignment: a.AppendTo(nil)},
			},
		}).(*kmsg.SyncGroupResponse).ErrorCode)
	}
	wantError(t, assign(0), kerr.GroupAuthorizationFailed)
	reset := &v1.ResetGroupRequest{Topic: "t", Group: "g", To: &v1.ResetGroupRequest_Start{Start: fromEarliest}}
	_, err := c.native.Groups().ResetGroup(t.Context(), reset)
	wantText(t, err, "Kafka consumers are joining")
	reset.Force, reset.DryRun = true, true
	testcluster.Call(t, c.native.Groups().ResetGroup, reset)
	check(t, assign())
	_, err = c.native.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: "t", Group: "g"})
	wantText(t, err, "no such")
	check(t, c.resetGroup("g", fromEarliest))
	if g := c.describeGroup(); g.GetKafka() || len(g.GetMembers()) > 0 {
		t.Fatalf("got %v, want an empty native group", g)
	}
}
