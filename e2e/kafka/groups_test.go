package kafka

import (
	"fmt"
	"math"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

func (c *cluster) resetGroup(name string, start *v1.StartPosition) error {
	_, err := c.native.Groups().ResetGroup(c.t.Context(),
		&v1.ResetGroupRequest{Topic: "t", Group: name, To: &v1.ResetGroupRequest_Start{Start: start}, Force: true})
	return err
}

var fromEarliest = &v1.StartPosition{At: &v1.StartPosition_Earliest{Earliest: true}}

func wantText(t *testing.T, err error, text string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		t.Fatalf("got %v, want %q", err, text)
	}
}

func TestGroupSharesPartitionsAndResumes(t *testing.T) {
	inv.Covers(t, "INV-W7", "INV-W8")
	t.Parallel()
	c := &team{cluster: start(t, testcluster.New(t, 3))}
	c.createPartitioned("t", 4)
	first := c.add()
	c.expect(c.send(spread("t", 0, 100, 4)...))
	second := c.add(kgo.MaxVersions(kversion.V0_11_0()))
	before := c.awaitMembers(2)

	split := &v1.SplitVnodeRequest{Vnode: new(int32(0)), Token: fmt.Sprint(metadata.HashName("g")), Nonce: "g"}
	testcluster.Call(t, c.native.Admin().SplitVnode, split)
	testwait.Until(t, "the split has finished", func() bool {
		all := testcluster.Call(t, c.native.Admin().ListVnodes, &v1.ListVnodesRequest{}).GetVnodes()
		return len(all) == 2 && all[0].GetState() == v1.Vnode_ACTIVE && all[1].GetState() == v1.Vnode_ACTIVE
	})
	c.expect(c.send(spread("t", 100, 200, 4)...))
	if after := c.describeGroup(); after.GetGeneration() != before.GetGeneration() {
		t.Fatalf("the split caused a rebalance: %v", after)
	}
	testwait.Until(t, "one broker lists the group", func() bool {
		list, err := (&kmsg.ListGroupsRequest{StatesFilter: []string{"stable"}}).RequestWith(t.Context(), c.connect())
		return err == nil && len(list.Groups) == 1
	})
	first()
	c.awaitMembers(1)
	c.expect(c.send(spread("t", 200, 300, 4)...))
	second()
	c.awaitMembers(0)

	c.send(spread("t", 300, 350, 4)...)
	c.wantLag(50)
	if _, err := exec.LookPath("kcat"); err == nil || os.Getenv("CI") == "true" {
		out, err := exec.CommandContext(t.Context(), "kcat", "-b", c.seeds[0], "-G", "g", "-e", "t").Output()
		if err != nil || strings.Count(string(out), "\n") != 50 {
			t.Fatalf("kcat: %s, %v", out, err)
		}
		c.wantLag(0)
	}
}

func TestOneRequestDescribesAndDeletesSeveralGroups(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	w, names := c.dial(0), []string{"a", "missing", "b"}
	for _, topic := range []string{"t", "u"} {
		c.createPartitioned(topic, 1)
		for _, name := range []string{"a", "b", "kept"} {
			check(t, w.commit(name, topic, place{}, ""))
		}
	}
	described := w.call(&kmsg.DescribeGroupsRequest{Groups: names}).(*kmsg.DescribeGroupsResponse).Groups
	for i, want := range []string{"Empty", "Dead", "Empty"} {
		if described[i].State != want {
			t.Errorf("got %+v, want the state %s", described[i], want)
		}
	}
	w.call(&kmsg.DeleteGroupsRequest{Groups: names})
	left := w.call(&kmsg.ListGroupsRequest{}).(*kmsg.ListGroupsResponse).Groups
	if len(left) != 1 || left[0].Group != "kept" {
		t.Errorf("the remaining groups are %+v", left)
	}
}

func TestOperatorsManageAKafkaGroup(t *testing.T) {
	inv.Covers(t, "INV-W7", "INV-W9")
	t.Parallel()
	c := &team{cluster: start(t, testcluster.New(t, 1), "t")}
	c.writeNative("t", 0, 100) // a history of several ranges in partition 0
	c.repartition("t", 2)
	c.send(spread("t", 100, 200, 2)...)
	all, leave, w := c.fetchAll("t", 2), c.add(), c.dial(0)
	c.expect(all)
	c.wantLag(0)
	if g := w.describeGroup("g"); g.State != "Stable" || len(g.Members[0].MemberAssignment) == 0 {
		t.Fatalf("got %+v, want a stable group with an assignment", g)
	}
	wantText(t, c.resetGroup("g", fromEarliest), "stop them first")
	_, err := c.native.Groups().DeleteGroup(t.Context(), &v1.DeleteGroupRequest{Topic: "t", Group: "g"})
	wantText(t, err, "stop them first")
	if strings.Contains(err.Error(), "force") {
		t.Fatal(err)
	}
	wantError(t, w.deleteGroup("g"), kerr.NonEmptyGroup)
	wantError(t, w.commit("g", "t", place{}, ""), kerr.UnknownMemberID)
	leave()

	check(t, c.resetGroup("g", fromEarliest))
	c.wantLag(200)
	check(t, w.commit("g", "t", place{0, all[70].Offset}, ""))
	c.wantLag(130)
	testwait.Until(
		t,
		"the metrics have the lag",
		func() bool { return c.readMetric(`group_lag_records.*group="g"`) == 130 },
	)
	leave = c.add()
	c.expect(all[70:])
	leave()
	check(t, c.resetGroup("g", fromEarliest))
	check(t, w.commit("g", "t", place{0, math.MaxInt64}, ""))
	c.wantLag(uint64(len(c.fetchFrom("t", place{1, 0}))))
	check(t, c.resetGroup("g", &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}))
	w.wantCommitted("g", "t", c.findOffset("t", 0, latest), "", nil)

	check(t, w.deleteGroup("g"))
	wantError(t, w.deleteGroup("g"), kerr.GroupIDNotFound)
	w.wantCommitted("g", "t", -1, "", nil)
}

func TestBadGroupRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "elastic")
	c.createPartitioned("t", 1)
	w := c.dial(0)
	check(t, w.commit("g", "t", place{0, 5}, "\xff"))
	wantError(t, w.commit("\xff", "t", place{}, ""), kerr.InvalidGroupID)
	wantError(t, w.commit("g", "t", place{1, 0}, ""), kerr.UnknownTopicOrPartition)
	wantError(t, w.commit("g", "missing", place{}, ""), kerr.UnknownTopicOrPartition)
	wantError(t, w.commit("g", "elastic", place{}, ""), kerr.InvalidTopicException)
	wantError(t, w.commit("g", "t", place{}, strings.Repeat("x", 4097)), kerr.OffsetMetadataTooLarge)
	_, err := c.native.Groups().Join(t.Context(), &v1.JoinRequest{Topic: "t", Group: "g"})
	wantText(t, err, "both Kafka and native")
	w.wantCommitted("g", "t", 5, "\xff", nil)
	w.wantCommitted("g", "missing", -1, "", nil)

	check(t, c.resetGroup("native", fromEarliest))
	testcluster.Call(t, c.native.Groups().Join, &v1.JoinRequest{Topic: "t", Group: "native"})
	wantError(t, w.commit("native", "t", place{}, ""), kerr.InconsistentGroupProtocol)
	w.wantCommitted("native", "t", -1, "", kerr.InconsistentGroupProtocol)
	wantError(t, w.deleteGroup("native"), kerr.GroupIDNotFound)
	c.repartition("t", 0)
	if g := c.describeGroup(); g.Lag != nil || !g.GetKafka() || len(g.GetPositions()) > 0 {
		t.Fatalf("got %v, want an unknown lag", g)
	}
}

func TestGroupResumesAfterARestore(t *testing.T) {
	inv.Covers(t, "INV-W9")
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	base.Brokers[0].Bucket = bucket
	c := start(t, base)
	c.createPartitioned("t", 2)
	sent := c.send(spread("t", 0, 100, 1)...)
	check(t, c.dial(0).commit("g", "t", place{0, sent[60].Offset}, "note"))
	check(t, c.dial(0).commit("g", "t", place{1, 500}, "")) // its records never reach the bucket
	testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
	uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic().GetUid()

	restored := &team{cluster: start(t, testcluster.New(t, 1))}
	testcluster.Call(t, restored.native.Admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid})
	restored.dial(0).wantCommitted("g", "t", sent[60].Offset, "note", nil)
	later := restored.send(spread("t", 100, 150, 2)...)
	restored.wantLag(90)
	restored.add(kgo.ConsumeResetOffset(kgo.NoResetOffset()))
	restored.expect(append(later, sent[60:]...))
	restored.wantLag(0)
}

func TestGroupsNeedTheirGrants(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := &team{cluster: startEnforcing(t)}
	c.createPartitioned("t", 2)
	c.createPartitioned("other", 1)
	adminKey, _ := newKey("admin")
	admin, _ := c.signIn(adminKey)
	check(t, admin.commit("theirs", "t", place{}, ""))
	check(t, admin.commit("g", "other", place{}, ""))
	key := c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Consume: []string{"t/*"}, Group: []string{"g*"}}})
	w, _ := c.signIn(key)
	for _, code := range []int16{
		w.call(&kmsg.FindCoordinatorRequest{CoordinatorKey: "theirs"}).(*kmsg.FindCoordinatorResponse).ErrorCode,
		w.call(&kmsg.JoinGroupRequest{Group: "theirs"}).(*kmsg.JoinGroupResponse).ErrorCode,
		w.call(&kmsg.SyncGroupRequest{Group: "theirs"}).(*kmsg.SyncGroupResponse).ErrorCode,
		w.call(&kmsg.HeartbeatRequest{Group: "theirs"}).(*kmsg.HeartbeatResponse).ErrorCode,
		w.call(&kmsg.LeaveGroupRequest{Group: "theirs"}).(*kmsg.LeaveGroupResponse).ErrorCode,
		w.describeGroup("theirs").ErrorCode,
	} {
		wantError(t, kerr.ErrorForCode(code), kerr.GroupAuthorizationFailed)
	}
	wantError(t, w.commit("theirs", "t", place{}, ""), kerr.GroupAuthorizationFailed)
	wantError(t, w.commit("g", "other", place{}, ""), kerr.TopicAuthorizationFailed)
	w.wantCommitted("theirs", "t", -1, "", kerr.GroupAuthorizationFailed)
	w.wantCommitted("g", "other", -1, "", kerr.TopicAuthorizationFailed)
	check(t, w.commit("g", "t", place{}, ""))
	wantError(t, w.deleteGroup("theirs"), kerr.GroupAuthorizationFailed)
	wantError(t, w.deleteGroup("g"), kerr.GroupAuthorizationFailed)
	groups := w.call(&kmsg.ListGroupsRequest{}).(*kmsg.ListGroupsResponse).Groups
	topics := w.call(&kmsg.OffsetFetchRequest{Version: 5, Group: "g"}).(*kmsg.OffsetFetchResponse).Topics
	if len(groups) != 1 || len(topics) != 1 {
		t.Fatalf("the user sees %+v and %+v", groups, topics)
	}

	scope := &v1.CreateTokenRequest{Grants: &v1.Grants{Consume: []string{"t/g"}, Group: []string{"g"}}}
	c.add(withKey(testcluster.Call(t, c.native.Access().CreateToken, scope).GetToken()))
	c.writeNative("t", 0, 10)
	c.expect(c.poll(c.connect(withKey(key), kgo.ConsumeTopics("t")), 10))
}

func TestOffsetDeleteRemovesOnlyTheNamedPartitions(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 2)
	w := c.dial(0)
	remove := func(partition int32) error {
		res := w.call(&kmsg.OffsetDeleteRequest{Group: "g", Topics: []kmsg.OffsetDeleteRequestTopic{
			{Topic: "t", Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: partition}}},
		}}).(*kmsg.OffsetDeleteResponse)
		if res.ErrorCode != 0 {
			return kerr.ErrorForCode(res.ErrorCode)
		}
		return kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)
	}
	check(t, w.commit("g", "t", place{0, 5}, "kept"))
	check(t, w.commit("g", "t", place{1, 6}, ""))
	wantError(t, remove(2), kerr.UnknownTopicOrPartition)
	check(t, remove(1))
	all := w.call(&kmsg.OffsetFetchRequest{Version: 5, Group: "g"}).(*kmsg.OffsetFetchResponse).Topics
	if len(all) != 1 || len(all[0].Partitions) != 1 || all[0].Partitions[0].Offset != 5 {
		t.Errorf("the group keeps %+v", all)
	}
	check(t, remove(0))
	wantError(t, remove(0), kerr.GroupIDNotFound)

	check(t, w.commit("g", "t", place{0, 5}, ""))
	join := joinRequest("g", 0)
	join.ProtocolType, join.Protocols[0].Metadata = "consumer", (&kmsg.ConsumerMemberMetadata{Topics: []string{"t"}}).AppendTo(
		nil,
	)
	_, err := w.join(join)
	check(t, err)
	wantError(t, remove(0), kerr.GroupSubscribedToTopic)
	w.wantCommitted("g", "t", 5, "", nil)
}

func TestAnyGroupNameWorksWithGrantsAndBackups(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	key, hash := newKey("admin")
	base.ClientConfig.Credential = client.StaticCredential(key)
	base.Brokers[0].AdminKeys, base.Brokers[0].Bucket = append(base.Brokers[0].AdminKeys, hash), bucket
	c := start(t, base)
	c.createPartitioned("t", 1)
	c.writeNative("t", 0, 3)
	names := []string{"team/app", "$Default", "order service", "a*", "größe\n" + strings.Repeat("x", 1000)}
	patterns := []string{"team/app", "$Default", "order service", "a%2A", "größe*"}
	w, _ := c.signIn(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Group: patterns, Consume: []string{"t/*"}}}))
	for _, name := range names {
		check(t, w.commit(name, "t", place{0, 1}, ""))
		testcluster.Call(t, c.native.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: "t", Group: name})
	}
	wantError(t, w.commit("ab", "t", place{}, ""), kerr.GroupAuthorizationFailed)
	if listed := w.call(&kmsg.ListGroupsRequest{}).(*kmsg.ListGroupsResponse).Groups; len(listed) != len(names) {
		t.Errorf("%d groups are listed", len(listed))
	}
	testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
	uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic().GetUid()
	restored := start(t, testcluster.New(t, 1))
	testcluster.Call(t, restored.native.Admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid})
	for _, name := range names {
		restored.dial(0).wantCommitted(name, "t", 1, "", nil)
		check(t, restored.resetGroup(name, fromEarliest))
		check(t, restored.dial(0).deleteGroup(name))
	}
}
