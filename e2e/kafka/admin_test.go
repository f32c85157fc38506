package kafka

import (
	"maps"
	"strings"
	"testing"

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

// adminClient makes admin calls about one topic each, and returns its error.
type adminClient struct {
	t      testing.TB
	k      *kgo.Client
	dryRun bool
}

func (c *cluster) connectAdmin(options ...kgo.Opt) (changing, validating adminClient) {
	k := c.connect(options...)
	return adminClient{c.t, k, false}, adminClient{c.t, k, true}
}

func (a adminClient) call(req kmsg.Request) kmsg.Response {
	res, err := a.k.SeedBrokers()[0].Request(a.t.Context(), req)
	check(a.t, err)
	return res
}

func (a adminClient) create(name string, partitions int32, configs ...string) error {
	return a.createReplicated(name, partitions, 1, configs...)
}

func (a adminClient) createReplicated(name string, partitions int32, factor int16, configs ...string) error {
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: partitions, ReplicationFactor: factor}
	for _, pair := range configs {
		key, value, _ := strings.Cut(pair, "=")
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: key, Value: &value})
	}
	res := a.call(
		&kmsg.CreateTopicsRequest{
			Topics:        []kmsg.CreateTopicsRequestTopic{topic},
			TimeoutMillis: 60_000,
			ValidateOnly:  a.dryRun,
		},
	)
	return kerr.ErrorForCode(res.(*kmsg.CreateTopicsResponse).Topics[0].ErrorCode)
}

func (a adminClient) remove(name string) error {
	res := a.call(&kmsg.DeleteTopicsRequest{Topics: []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}})
	return kerr.ErrorForCode(res.(*kmsg.DeleteTopicsResponse).Topics[0].ErrorCode)
}

func (a adminClient) grow(name string, count int32) error {
	res := a.call(&kmsg.CreatePartitionsRequest{
		Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: name, Count: count}}, ValidateOnly: a.dryRun,
		TimeoutMillis: 60_000,
	})
	return kerr.ErrorForCode(res.(*kmsg.CreatePartitionsResponse).Topics[0].ErrorCode)
}

const opSet, opDelete, opAppend, opSubtract = 0, 1, 2, 3

func (a adminClient) alter(name string, op kmsg.IncrementalAlterConfigOp, configs ...string) error {
	r := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: name}
	for _, pair := range configs {
		key, value, _ := strings.Cut(pair, "=")
		r.Configs = append(
			r.Configs,
			kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: key, Op: op, Value: &value},
		)
	}
	res := a.call(&kmsg.IncrementalAlterConfigsRequest{
		Resources: []kmsg.IncrementalAlterConfigsRequestResource{r}, ValidateOnly: a.dryRun,
	})
	return kerr.ErrorForCode(res.(*kmsg.IncrementalAlterConfigsResponse).Resources[0].ErrorCode)
}

// wantConfigs compares the topic's own settings, or the name of the error.
func (a adminClient) wantConfigs(name, want string) {
	a.t.Helper()
	res := a.call(&kmsg.DescribeConfigsRequest{
		Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: name}},
	}).(*kmsg.DescribeConfigsResponse).Resources[0]
	var got []string
	if res.ErrorCode != 0 {
		got = append(got, kerr.TypedErrorForCode(res.ErrorCode).Message)
	}
	for _, e := range res.Configs {
		if e.Source == kmsg.ConfigSourceDynamicTopicConfig {
			got = append(got, e.Name+"="+*e.Value)
		}
	}
	if strings.Join(got, " ") != want {
		a.t.Fatalf("%s has %q, want %q", name, got, want)
	}
}

func (a adminClient) wantTrim(name string, partition int32, offset, wantStart int64, want error) {
	a.t.Helper()
	res := a.call(&kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{
		{Topic: name, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Partition: partition, Offset: offset}}},
	}}).(*kmsg.DeleteRecordsResponse).Topics[0].Partitions[0]
	wantError(a.t, kerr.ErrorForCode(res.ErrorCode), want)
	if res.LowWatermark != wantStart {
		a.t.Fatalf("deleting below %d leaves the start at %d, want %d", offset, res.LowWatermark, wantStart)
	}
}

// expireAtOnce makes the default policy delete each segment when it is sealed.
func (c *cluster) expireAtOnce() {
	testcluster.Call(
		c.t,
		c.native.Admin().UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: "default", Settings: keepNothing()},
	)
}

func keepNothing() *v1.PolicySettings {
	return &v1.PolicySettings{
		RetentionMaxAge:      &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(0)}},
		LocalRetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Off{Off: true}},
	}
}

func TestAdminCallsManageTopics(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "elastic")
	a, dry := c.connectAdmin()
	if res := a.call(kmsg.NewPtrDescribeClusterRequest()).(*kmsg.DescribeClusterResponse); len(res.Brokers) != 1 ||
		res.ClusterID != c.native.Cluster() || res.ControllerID != res.Brokers[0].NodeID {
		t.Errorf("the cluster is %+v", res)
	}
	check(t, dry.create("t", -1))
	wantError(t, a.create("t", 0), kerr.InvalidPartitions)
	wantError(t, a.create("a b", 1), kerr.InvalidTopicException)
	for _, bad := range []string{"retention.ms=7d", "unknown=1", "max.compaction.lag.ms=0", "cleanup.policy="} {
		wantError(t, a.create("t", 1, bad), kerr.InvalidConfig)
	}
	check(t, a.create("t", 2, "retention.ms=900000", "segment.bytes=1000", "message.timestamp.type=CreateTime"))
	wantError(t, dry.create("t", 2), kerr.TopicAlreadyExists)

	check(t, dry.grow("t", 5))
	check(t, a.grow("t", 3))
	wantError(t, a.grow("t", 3), kerr.InvalidPartitions)
	wantError(t, a.grow("elastic", 3), kerr.InvalidTopicException)
	c.send(spread("t", 0, 9, 3)...)

	check(t, dry.alter("t", opSet, "retention.ms=1"))
	wantError(t, a.alter("t", opSet, "retention.ms=1", "retention.bytes=x"), kerr.InvalidConfig)
	check(t, a.alter("t", opAppend, "cleanup.policy=compact"))
	a.wantConfigs("t", "cleanup.policy=compact,delete message.timestamp.type=CreateTime retention.ms=900000 "+
		"segment.bytes=1000")
	check(t, a.alter("t", opSubtract, "cleanup.policy=delete"))
	wantError(t, a.alter("t", opSubtract, "cleanup.policy=compact"), kerr.InvalidConfig)
	status := testcluster.Call(t, c.native.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: "t"})
	if !strings.Contains(status.GetWaitsFor(), "no bucket") {
		t.Errorf("compaction without a bucket reports %v", status)
	}
	a.wantTrim("t", 0, -1, -1, kerr.PolicyViolation)
	check(t, a.alter("t", opDelete, "cleanup.policy", "retention.ms", "message.timestamp.type", "segment.bytes"))
	check(t, a.alter("t", opSet, "remote.copy.lag.ms=5"))
	a.wantConfigs("t", "remote.copy.lag.ms=5")
	check(t, a.alter("t", opDelete, "remote.copy.lag.ms", "setting.of.a.later.kafka"))
	a.wantConfigs("t", "")

	for _, want := range []error{kerr.PolicyViolation, nil} {
		testcluster.Call(
			t,
			c.native.Admin().UpdateTopic,
			&v1.UpdateTopicRequest{Name: "t", DeletionProtection: new(want != nil)},
		)
		if want != nil {
			a.wantTrim("t", 0, -1, -1, want)
		}
		wantError(t, a.remove("t"), want)
	}
	wantError(t, a.remove("t"), kerr.UnknownTopicOrPartition)
}

func TestDeleteRecordsKeepsAllLaterOffsets(t *testing.T) {
	inv.Covers(t, "INV-T5")
	t.Parallel()
	c, kept := start(t, testcluster.New(t, 1)), ledger{}
	a, _ := c.connectAdmin()
	check(t, a.create("t", 2))
	var ends []int64
	for i := range 3 {
		kept.add(c.send(spread("t", 100*i, 100*(i+1), 2)...)...)
		ends = append(ends, c.findOffset("t", 0, latest))
		check(t, a.grow("t", int32(3+2*i))) // the first two continue partition 0 in a new range
		c.roll("t")
	}
	a.wantTrim("t", 0, 1<<30, -1, kerr.OffsetOutOfRange)
	a.wantTrim("t", 0, -2, -1, kerr.OffsetOutOfRange)
	a.wantTrim("t", 9, 0, -1, kerr.UnknownTopicOrPartition)
	a.wantTrim("t", 0, ends[0]-1, ends[0]-1, nil)
	a.wantTrim("t", 0, ends[1]-1, ends[1]-1, nil)
	a.wantTrim("t", 0, ends[1], ends[1], nil)
	maps.DeleteFunc(kept, func(p place, _ string) bool { return p.partition == 0 && p.offset < ends[1] })
	kept.wantEqual(t, c.fetchAll("t", 2))
	a.wantTrim("t", 0, -1, ends[2], nil)
}

func TestOverridesDecideWhatIsDeleted(t *testing.T) {
	inv.Covers(t, "INV-T5")
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	base.Brokers[0].Bucket = bucket
	c := start(t, base)
	a, _ := c.connectAdmin()
	for topic, config := range map[string]string{
		"state": "cleanup.policy=compact", "long": "retention.ms=-1", "short": "retention.ms=0", "plain": "flush.ms=1",
	} {
		check(t, a.create(topic, 1, config))
		c.send(spread(topic, 0, 200, 1)...)
		c.roll(topic)
	}
	effects := testcluster.Call(t, c.native.Admin().PreviewPolicy,
		&v1.PreviewPolicyRequest{Name: "default", Settings: keepNothing()}).GetTopics()
	if len(effects) != 1 || effects[0].GetTopic() != "plain" {
		t.Fatalf("the policy would affect %v", effects)
	}
	testwait.Until(t, "the override expires records", func() bool { return c.findOffset("short", 0, earliest) > 0 })
	c.wantCount("plain", 200)
	c.expireAtOnce()
	testwait.Until(t, "the policy expires records", func() bool { return c.findOffset("plain", 0, earliest) > 0 })
	testcluster.Call(t, c.native.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: "state"})
	c.awaitCompaction("state")
	c.wantCount("state", keys)
	c.wantCount("long", 200)

	testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "long"})
	uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "long"}).
		GetTopic().
		GetUid()
	restored := start(t, testcluster.New(t, 1))
	restored.expireAtOnce()
	testcluster.Call(t, restored.native.Admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid})
	a, _ = restored.connectAdmin()
	a.wantConfigs("long", "retention.ms=-1")
	restored.wantCount("long", 200)
}

func TestAdminCallsNeedGrants(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c, denied := startEnforcing(t), kerr.TopicAuthorizationFailed
	c.createPartitioned("other", 1)
	c.expireAtOnce()
	user := &v1.User{Name: "app", Grants: &v1.Grants{Manage: []string{"own*"}, Write: []string{"*"}}}
	key := c.addUser(user)
	a, dry := c.connectAdmin(withKey(key))
	check(t, a.create("own", 1, "retention.ms=0"))
	c.awaitLog("resource=own")
	for _, a := range []adminClient{a, dry} {
		for _, name := range []string{"other", "missing"} {
			for _, err := range []error{a.create(name, 1), a.grow(name, 2), a.alter(name, opSet), a.remove(name)} {
				wantError(t, err, denied)
			}
			a.wantTrim(name, 0, -1, -1, denied)
			a.wantConfigs(name, denied.Message)
		}
		wantError(t, a.create("own2", 1, "cleanup.policy=compact"), denied)
		wantError(t, a.alter("own", opSet, "retention.ms=1"), denied)
	}

	// A topic cannot take its overrides to a stricter policy either.
	testcluster.Call(t, c.native.Admin().CreatePolicy, &v1.CreatePolicyRequest{Name: "lax"})
	testcluster.Call(t, c.native.Admin().UpdateTopic,
		&v1.UpdateTopicRequest{Name: "own", Policy: new("lax"), Overrides: map[string]string{"retention.ms": "5"}})
	c.ClientConfig.Credential = client.StaticCredential(key)
	check(t, a.alter("own", opSet, "segment.ms=1")) // it does not change what the topic keeps
	_, err := c.Client().Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "own", Policy: new("default")})
	if err == nil || !strings.Contains(err.Error(), "`policy default`") {
		t.Errorf("binding returns %v", err)
	}
	user.Grants.Policy = []string{"default"}
	c.addUser(user)
	check(t, a.create("own2", 1, "cleanup.policy=compact"))
}

func TestProtectedTopicRefusesOverridesThatDelete(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, dry := c.connectAdmin()
	check(t, a.create("t", 1, "retention.ms=900000"))
	testcluster.Call(t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{Name: "t", DeletionProtection: new(true)})
	for _, config := range []string{"retention.ms=1000", "retention.bytes=1", "cleanup.policy=compact"} {
		wantError(t, dry.alter("t", opSet, config), kerr.PolicyViolation)
		wantError(t, a.alter("t", opSet, config), kerr.PolicyViolation)
	}
	check(t, a.alter("t", opSet, "retention.ms=-1"))
	a.wantConfigs("t", "retention.ms=-1")
	c.expireAtOnce()
	wantError(t, a.alter("t", opDelete, "retention.ms"), kerr.PolicyViolation)
}
