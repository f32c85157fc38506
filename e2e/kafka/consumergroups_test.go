package kafka

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// consumerJoin returns the first heartbeat of a member of the group "g".
func consumerJoin(id string, topics ...string) *kmsg.ConsumerGroupHeartbeatRequest {
	return &kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: "g", MemberID: id, RebalanceTimeoutMillis: 600_000,
		SubscribedTopicNames: append([]string{}, topics...), Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	}
}

// beat sends a heartbeat, and makes req the member's next one, which reports its assignment.
func (w wire) beat(req *kmsg.ConsumerGroupHeartbeatRequest) error {
	res := w.call(req).(*kmsg.ConsumerGroupHeartbeatResponse)
	if res.ErrorCode != 0 {
		return fmt.Errorf("%s: %w", *res.ErrorMessage, kerr.ErrorForCode(res.ErrorCode))
	}
	req.MemberEpoch = res.MemberEpoch
	if res.Assignment != nil {
		req.Topics = []kmsg.ConsumerGroupHeartbeatRequestTopic{}
		for _, t := range res.Assignment.Topics {
			req.Topics = append(req.Topics, kmsg.ConsumerGroupHeartbeatRequestTopic(t))
		}
	}
	return nil
}

// awaitTopics sends heartbeats until the member has partitions of n topics.
func (w wire) awaitTopics(req *kmsg.ConsumerGroupHeartbeatRequest, n int) {
	w.t.Helper()
	testwait.Until(w.t, fmt.Sprint("the member has ", n, " topics"), func() bool {
		check(w.t, w.beat(req))
		return len(req.Topics) == n
	})
}

func (w wire) describeConsumers() kmsg.ConsumerGroupDescribeResponseGroup {
	req := &kmsg.ConsumerGroupDescribeRequest{Version: 1, Groups: []string{"g"}}
	return w.call(req).(*kmsg.ConsumerGroupDescribeResponse).Groups[0]
}

func (w wire) awaitGroupType(want string) {
	w.t.Helper()
	req := &kmsg.ListGroupsRequest{Version: 5, TypesFilter: []string{want}, StatesFilter: []string{"stable"}}
	testwait.Until(w.t, "a stable group has the type "+want, func() bool {
		return len(w.call(req).(*kmsg.ListGroupsResponse).Groups) == 1
	})
}

func TestGroupChangesItsProtocolWithoutAStop(t *testing.T) {
	inv.Covers(t, "INV-W11")
	t.Parallel()
	c := &team{cluster: start(t, testcluster.New(t, 1))}
	c.createPartitioned("t", 4)
	w, sent := c.dial(0), 0
	pass := func() {
		c.awaitMembers(2)
		c.expect(c.send(spread("t", sent, sent+40, 4)...))
		sent += 40
	}
	leave := []func(){c.add(), c.add()}
	c.expect(c.send(spread("t", 1000, 1040, 4)...))
	pass()
	wantError(t, kerr.ErrorForCode(w.describeConsumers().ErrorCode), kerr.GroupIDNotFound)
	for _, groupType := range []string{"consumer", "classic"} {
		for i := range leave {
			leave[i]()
			if groupType == "consumer" {
				leave[i] = c.add(kgo.ServerSideBalancer())
			} else {
				leave[i] = c.add()
			}
			pass()
		}
		w.awaitGroupType(groupType)
	}
	pass()
}

func TestOperatorsManageAGroupOfTheConsumerProtocol(t *testing.T) {
	inv.Covers(t, "INV-W9", "INV-W12")
	t.Parallel()
	c := &team{cluster: start(t, testcluster.New(t, 1))}
	c.createPartitioned("t", 2)
	leave, w := c.add(kgo.ServerSideBalancer()), c.dial(0)
	c.expect(c.send(spread("t", 0, 40, 2)...))
	c.repartition("t", 3)
	c.expect(c.send(spread("t", 40, 80, 3)...))
	c.awaitMembers(1)
	c.wantLag(0)
	d := w.describeConsumers()
	if d.State != "Stable" || d.AssignorName != "uniform" || d.Members[0].MemberType != 1 ||
		len(d.Members[0].Assignment.TopicPartitions[0].Partitions) != 3 {
		t.Fatalf("got %+v, want State Stable, AssignorName uniform, MemberType 1 and 3 partitions", d)
	}
	if g := w.describeGroup("g"); g.State != "Stable" || len(g.Members[0].MemberAssignment) == 0 {
		t.Fatalf("got %+v, want a stable group with an assignment", g)
	}
	wantText(t, c.resetGroup("g", fromEarliest), "stop them first")
	wantError(t, w.deleteGroup("g"), kerr.NonEmptyGroup)
	wantError(t, w.commit("g", "t", place{}, ""), kerr.UnknownMemberID)
	late := w.call(&kmsg.OffsetCommitRequest{
		Version: 9, Group: "g", MemberID: d.Members[0].MemberID, Generation: d.Members[0].MemberEpoch - 1,
		Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: "t", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Partition: 2}}},
		},
	}).(*kmsg.OffsetCommitResponse)
	wantError(t, kerr.ErrorForCode(late.Topics[0].Partitions[0].ErrorCode), kerr.StaleMemberEpoch)

	leave()
	c.awaitMembers(0)
	check(t, c.resetGroup("g", fromEarliest))
	c.wantLag(80)
	check(t, w.deleteGroup("g"))
	wantError(t, kerr.ErrorForCode(w.describeConsumers().ErrorCode), kerr.GroupIDNotFound)
}

func TestPatternsFollowTopicsAndGrants(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t, "own.elastic")
	for _, name := range []string{"own.a", "other.a", "own.a.longer"} {
		c.createPartitioned(name, 1)
	}
	user := &v1.User{Name: "app", Grants: &v1.Grants{Group: []string{"g"}, Consume: []string{"own.*/g"}}}
	w, _ := c.signIn(c.addUser(user))
	wantError(t, w.beat(consumerJoin("m", "other.a")), kerr.TopicAuthorizationFailed)
	theirs := consumerJoin("m", "own.a")
	theirs.Group = "theirs"
	wantError(t, w.beat(theirs), kerr.GroupAuthorizationFailed)

	member := consumerJoin("m")
	member.SubscribedTopicRegex = new(`\w+\.\w+`)
	check(t, w.beat(member))
	if len(member.Topics) != 2 {
		t.Fatalf("the member gets %d topics, but may consume two that match", len(member.Topics))
	}
	c.createPartitioned("own.b", 1)
	w.awaitTopics(member, 3)
	user.Grants.Consume = []string{"*/g"}
	c.addUser(user)
	w.awaitTopics(member, 4)
	user.Grants.Consume = []string{"own.*/g"}
	c.addUser(user)
	w.awaitTopics(member, 3)
	testcluster.Call(t, c.native.Admin().DeleteTopic, &v1.DeleteTopicRequest{Name: "own.b"})
	w.awaitTopics(member, 2)
}

func TestClassicMemberOfAMixedGroupFollowsItsGrants(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	c.createPartitioned("u", 1)
	user := &v1.User{Name: "app", Grants: &v1.Grants{Group: []string{"g"}, Consume: []string{"*/g"}}}
	w, _ := c.signIn(c.addUser(user))
	other := consumerJoin("other")
	check(t, w.beat(other))
	join := joinRequest("g", 0)
	join.ProtocolType = "consumer"
	join.Protocols[0].Metadata = (&kmsg.ConsumerMemberMetadata{Topics: []string{"t", "u"}}).AppendTo(nil)
	joined, err := w.join(join)
	check(t, err)
	join.MemberID = joined.MemberID
	for _, grant := range []struct {
		pattern string
		topics  int
	}{{"*/g", 2}, {"t/g", 1}, {"*/g", 2}} {
		user.Grants.Consume = []string{grant.pattern}
		c.addUser(user)
		testwait.Until(t, fmt.Sprint("the member has ", grant.topics, " topics"), func() bool {
			check(t, w.beat(other))
			beat := w.call(&kmsg.HeartbeatRequest{Group: "g", MemberID: join.MemberID, Generation: joined.Generation})
			if beat.(*kmsg.HeartbeatResponse).ErrorCode == kerr.RebalanceInProgress.Code {
				joined, err = w.join(join)
				check(t, err)
			}
			synced := w.call(&kmsg.SyncGroupRequest{Group: "g", MemberID: join.MemberID, Generation: joined.Generation})
			var assignment kmsg.ConsumerMemberAssignment
			check(t, assignment.ReadFrom(synced.(*kmsg.SyncGroupResponse).MemberAssignment))
			return len(assignment.Topics) == grant.topics
		})
	}
}

func TestMembersKeepTheirSessionsAboveTheirWriteRate(t *testing.T) {
	t.Parallel()
	c, user, key := startLimited(t)
	w, _ := c.signIn(key)
	member := consumerJoin("m")
	check(t, w.beat(member))
	debtor, _ := c.signIn(key)
	testwait.NoError(t, "a join leaves a debt of four minutes", func() error {
		_, err := debtor.join(joinRequest("large", 250<<10))
		return err
	})
	check(t, w.beat(member)) // a wait would end with an error after a minute
	member.SubscribedTopicNames = []string{"t"}
	wantError(t, w.beat(member), kerr.CoordinatorLoadInProgress)
	c.wantDelayed(user, func() error { return w.beat(consumerJoin("new")) }) // it removes the limit
	w.awaitTopics(member, 1)
}

func TestHundredMembersShareAPatternOfManyTopics(t *testing.T) {
	if testing.Short() {
		t.Skip("creates 240 topics")
	}
	t.Parallel()
	base := testcluster.New(t, 1)
	base.Brokers[0].KafkaSessionTimeout = 30 * time.Minute
	c := start(t, base)
	for i := range 240 {
		c.createPartitioned(fmt.Sprint(strings.Repeat("a-long-name.", 5), i), 1)
	}
	w, members := c.dial(0), make([]*kmsg.ConsumerGroupHeartbeatRequest, 100)
	for i := range members {
		members[i] = consumerJoin(fmt.Sprint(i))
		members[i].SubscribedTopicRegex = new("a-long.*")
	}
	testwait.Until(t, "the members share the topics", func() bool {
		total, isEven := 0, true
		for _, m := range members {
			check(t, w.beat(m))
			total += len(m.Topics)
			isEven = isEven && len(m.Topics) >= 2 && len(m.Topics) <= 3
		}
		return isEven && total == 240
	})
}

func TestBadHeartbeatsChangeNothing(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	w, static := c.dial(0), consumerJoin("static", "t")
	static.InstanceID = new("i")
	w.awaitTopics(static, 1)
	type request = kmsg.ConsumerGroupHeartbeatRequest
	tooMany := slices.Repeat([]string{strings.Repeat("x", 200)}, 1500) // 300 kB
	for _, bad := range []struct {
		spoil func(*request)
		want  error
	}{
		{func(r *request) { r.Group = "" }, kerr.InvalidGroupID},
		{func(r *request) { r.MemberID = "" }, kerr.InvalidRequest},
		{func(r *request) { r.MemberEpoch = -3 }, kerr.InvalidRequest},
		{func(r *request) { r.RebalanceTimeoutMillis = -1 }, kerr.InvalidRequest},
		{func(r *request) { r.SubscribedTopicNames = nil }, kerr.InvalidRequest},
		{func(r *request) { r.Topics = static.Topics }, kerr.InvalidRequest},
		{func(r *request) { r.ServerAssignor = new("sticky") }, kerr.UnsupportedAssignor},
		{func(r *request) { r.SubscribedTopicRegex = new("a)|(b") }, kerr.InvalidRegularExpression},
		{func(r *request) { r.SubscribedTopicRegex = new(strings.Repeat(".{999}", 9)) }, kerr.InvalidRegularExpression},
		{func(r *request) { r.SubscribedTopicNames = tooMany }, kerr.GroupMaxSizeReached},
		{func(r *request) { r.InstanceID = static.InstanceID }, kerr.UnreleasedInstanceID},
		{func(r *request) { r.InstanceID, r.MemberEpoch = static.InstanceID, 1 }, kerr.FencedInstanceID},
		{func(r *request) { r.MemberEpoch = 1 }, kerr.UnknownMemberID},
		{func(r *request) { r.MemberID, r.MemberEpoch = static.MemberID, 9 }, kerr.FencedMemberEpoch},
	} {
		req := consumerJoin("m", "t")
		bad.spoil(req)
		wantError(t, kerr.ErrorForCode(w.call(req).(*kmsg.ConsumerGroupHeartbeatResponse).ErrorCode), bad.want)
	}
	if d := w.describeConsumers(); len(d.Members) != 1 || d.Epoch != static.MemberEpoch {
		t.Errorf("got %+v, want one member, at epoch %d", d, static.MemberEpoch)
	}
}
