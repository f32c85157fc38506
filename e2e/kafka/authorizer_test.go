package kafka

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const (
	comparedUsers = 120
	// anchorTopic has an offset of each group, so that the groups exist until they are deleted.
	anchorTopic = "anchor"

	allowed, denied = "allowed", "denied"
)

// tenant is a user with generated ACLs. It has its own topics, groups and transactional IDs, so the
// calls of all tenants can run at once, and can really delete.
type tenant struct {
	name string
	acls []string
}

// listNames returns the names of the tenant's resources. The first is a prefix of the second.
func (u tenant) listNames() []string { return []string{u.name + ".a", u.name + ".ab"} }

func generateTenant(random *rand.Rand, number int) tenant {
	u := tenant{name: fmt.Sprint("u", number)}
	choose := func(words string) string {
		all := strings.Fields(strings.ReplaceAll(words, "@", u.name))
		return all[random.IntN(len(all))]
	}
	const operations = "ALL READ WRITE CREATE DELETE ALTER DESCRIBE CLUSTER_ACTION DESCRIBE_CONFIGS ALTER_CONFIGS " +
		"IDEMPOTENT_WRITE "
	likely := map[string]string{"GROUP": "READ READ READ DELETE DELETE DELETE", "TOPIC": "READ READ READ"}
	// A third of the tenants has no DENY ACL, a third has some, and a third has exceptions from
	// ALL.
	denyPercent := 50 * (number % 3)
	if denyPercent == 100 {
		for _, resource := range []string{"TOPIC @.*", "GROUP *", "TRANSACTIONAL_ID *", "CLUSTER"} {
			if random.IntN(4) > 0 {
				u.acls = append(u.acls, strings.ReplaceAll("@ ALL "+resource, "@", u.name))
			}
		}
	}
	for range 1 + random.IntN(8) {
		resource, name := choose("TOPIC TOPIC TOPIC GROUP GROUP TRANSACTIONAL_ID CLUSTER"), ""
		if resource != "CLUSTER" {
			name = " " + choose("* @.a @.ab @.* @.a* @.ab* @.abc* @.")
		}
		principal, operation := u.name, choose(operations+likely[resource])
		if random.IntN(100) < denyPercent {
			operation = "!" + choose(operation+" "+operation+" DESCRIBE")
		}
		// An ACL for all users must not decide the calls of other tenants, as any WRITE on a topic
		// does for InitProducerId.
		allowsWrites := resource == "TOPIC" && (operation == "WRITE" || operation == "ALL")
		if strings.Contains(name, u.name) && !allowsWrites {
			principal = choose("@ @ *")
		}
		u.acls = append(u.acls, fmt.Sprint(principal, " ", operation, " ", resource, name))
	}
	slices.Sort(u.acls)
	u.acls = slices.Compact(u.acls)
	return u
}

// prober makes the calls of one tenant on one cluster, and collects their outcomes.
type prober struct {
	ctx      context.Context
	k        *kgo.Client
	outcomes map[string]string
	err      error
}

var denials = []error{
	kerr.TopicAuthorizationFailed, kerr.GroupAuthorizationFailed, kerr.ClusterAuthorizationFailed,
	kerr.TransactionalIDAuthorizationFailed,
}

// probe records whether a request is allowed, and returns its response. It repeats the request
// while a code only says that the broker is not ready. Other errors come after authorization.
func probe[Response kmsg.Response](p *prober, what string, req kmsg.Request, codes func(Response) []int16) Response {
	for {
		res, err := p.k.SeedBrokers()[0].RetriableRequest(p.ctx, req)
		if err != nil {
			p.err = errors.Join(p.err, fmt.Errorf("%s: %w", what, err))
			return req.ResponseKind().(Response)
		}
		outcome, isReady := allowed, true
		for _, code := range codes(res.(Response)) {
			err := kerr.ErrorForCode(code)
			if slices.Contains(denials, err) {
				outcome = denied
			}
			isReady = isReady && !kerr.IsRetriable(err)
		}
		if outcome == denied || isReady {
			p.outcomes[what] = outcome
			return res.(Response)
		}
		_ = pause.For(p.ctx, 200*time.Millisecond) // the next request reports the end of ctx
	}
}

func (p *prober) probeRecords(name string) {
	plainBatch := kmsg.RecordBatch{ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1}
	probe(p, "Produce "+name, requestWith(name, plainBatch, kmsg.Record{Value: []byte("v")}),
		func(r *kmsg.ProduceResponse) []int16 { return []int16{r.Topics[0].Partitions[0].ErrorCode} })
	fetch := kmsg.NewPtrFetchRequest()
	fetch.Topics = []kmsg.FetchRequestTopic{
		{Topic: name, Partitions: []kmsg.FetchRequestTopicPartition{kmsg.NewFetchRequestTopicPartition()}},
	}
	probe(p, "Fetch "+name, fetch,
		func(r *kmsg.FetchResponse) []int16 { return []int16{r.Topics[0].Partitions[0].ErrorCode} })
	for what, timestamp := range map[string]int64{"ListOffsets ": -1, "ListOffsets/search ": 1} {
		asked := []kmsg.ListOffsetsRequestTopicPartition{{CurrentLeaderEpoch: -1, Timestamp: timestamp}}
		probe(p, what+name, &kmsg.ListOffsetsRequest{
			ReplicaID: -1, Topics: []kmsg.ListOffsetsRequestTopic{{Topic: name, Partitions: asked}},
		}, func(r *kmsg.ListOffsetsResponse) []int16 { return []int16{r.Topics[0].Partitions[0].ErrorCode} })
	}
	probe(p, "DescribeProducers "+name, &kmsg.DescribeProducersRequest{
		Topics: []kmsg.DescribeProducersRequestTopic{{Topic: name, Partitions: []int32{0}}},
	}, func(r *kmsg.DescribeProducersResponse) []int16 { return []int16{r.Topics[0].Partitions[0].ErrorCode} })
	probe(p, "DeleteRecords "+name, &kmsg.DeleteRecordsRequest{
		TimeoutMillis: 60_000,
		Topics: []kmsg.DeleteRecordsRequestTopic{
			{Topic: name, Partitions: make([]kmsg.DeleteRecordsRequestTopicPartition, 1)},
		},
	}, func(r *kmsg.DeleteRecordsResponse) []int16 { return []int16{r.Topics[0].Partitions[0].ErrorCode} })
}

func (p *prober) probeTopic(name string) {
	described := probe(p, "Metadata "+name, &kmsg.MetadataRequest{
		Topics: []kmsg.MetadataRequestTopic{{Topic: &name}}, IncludeTopicAuthorizedOperations: true,
	}, func(r *kmsg.MetadataResponse) []int16 { return []int16{r.Topics[0].ErrorCode} })
	for _, topic := range described.Topics {
		p.outcomes["Metadata/operations "+name] = formatOperations(topic.AuthorizedOperations)
	}
	created := probe(p, "CreateTopics "+name, &kmsg.CreateTopicsRequest{
		TimeoutMillis: 60_000,
		Topics:        []kmsg.CreateTopicsRequestTopic{{Topic: name + "c", NumPartitions: 1, ReplicationFactor: 1}},
	}, func(r *kmsg.CreateTopicsResponse) []int16 { return []int16{r.Topics[0].ErrorCode} })
	for _, topic := range created.Topics {
		p.outcomes["CreateTopics/settings "+name] = fmt.Sprint(len(topic.Configs) > 0)
	}
	probe(p, "CreatePartitions "+name, &kmsg.CreatePartitionsRequest{
		TimeoutMillis: 60_000, Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: name, Count: 2}},
	}, func(r *kmsg.CreatePartitionsResponse) []int16 { return []int16{r.Topics[0].ErrorCode} })
	p.probeConfigs("DescribeConfigs "+name, kmsg.ConfigResourceTypeTopic, name)
	probe(p, "IncrementalAlterConfigs "+name, &kmsg.IncrementalAlterConfigsRequest{
		Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: name,
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "segment.ms", Value: new("600000")}},
		}},
	}, func(r *kmsg.IncrementalAlterConfigsResponse) []int16 { return []int16{r.Resources[0].ErrorCode} })
}

func (p *prober) probeConfigs(what string, kind kmsg.ConfigResourceType, name string) {
	probe(p, what, &kmsg.DescribeConfigsRequest{
		Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: kind, ResourceName: name}},
	}, func(r *kmsg.DescribeConfigsResponse) []int16 { return []int16{r.Resources[0].ErrorCode} })
}

func (p *prober) probeCoordinator(what string, kind int8, name string) {
	probe(p, what, &kmsg.FindCoordinatorRequest{CoordinatorType: kind, CoordinatorKeys: []string{name}},
		func(r *kmsg.FindCoordinatorResponse) []int16 { return []int16{r.Coordinators[0].ErrorCode} })
}

func (p *prober) commit(group, topic string) {
	probe(p, "OffsetCommit "+group+" "+topic, &kmsg.OffsetCommitRequest{
		Group: group, Generation: -1,
		Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: topic, Partitions: make([]kmsg.OffsetCommitRequestTopicPartition, 1)},
		},
	}, func(r *kmsg.OffsetCommitResponse) []int16 { return []int16{r.Topics[0].Partitions[0].ErrorCode} })
}

func (p *prober) probeOffsets(group, topic string) {
	p.commit(group, topic)
	probe(p, "OffsetFetch "+group+" "+topic, &kmsg.OffsetFetchRequest{Groups: []kmsg.OffsetFetchRequestGroup{
		{Group: group, Topics: []kmsg.OffsetFetchRequestGroupTopic{{Topic: topic, Partitions: []int32{0}}}},
	}}, func(r *kmsg.OffsetFetchResponse) []int16 {
		codes := []int16{r.Groups[0].ErrorCode}
		for _, t := range r.Groups[0].Topics {
			codes = append(codes, t.Partitions[0].ErrorCode)
		}
		return codes
	})
	probe(p, "OffsetDelete "+group+" "+topic, &kmsg.OffsetDeleteRequest{
		Group: group,
		Topics: []kmsg.OffsetDeleteRequestTopic{
			{Topic: topic, Partitions: make([]kmsg.OffsetDeleteRequestTopicPartition, 1)},
		},
	}, func(r *kmsg.OffsetDeleteResponse) []int16 {
		codes := []int16{r.ErrorCode}
		for _, t := range r.Topics {
			codes = append(codes, t.Partitions[0].ErrorCode)
		}
		return codes
	})
}

func (p *prober) probeGroup(name string) {
	p.probeCoordinator("FindCoordinator/group "+name, 0, name)
	probe(p, "Heartbeat "+name, &kmsg.HeartbeatRequest{Group: name, MemberID: "m"},
		func(r *kmsg.HeartbeatResponse) []int16 { return []int16{r.ErrorCode} })
	probe(p, "LeaveGroup "+name,
		&kmsg.LeaveGroupRequest{Group: name, Members: []kmsg.LeaveGroupRequestMember{{MemberID: "m"}}},
		func(r *kmsg.LeaveGroupResponse) []int16 { return []int16{r.ErrorCode} })
	described := probe(p, "DescribeGroups "+name,
		&kmsg.DescribeGroupsRequest{Groups: []string{name}, IncludeAuthorizedOperations: true},
		func(r *kmsg.DescribeGroupsResponse) []int16 { return []int16{r.Groups[0].ErrorCode} })
	const used = 1<<kmsg.ACLOperationRead | 1<<kmsg.ACLOperationDelete | 1<<kmsg.ACLOperationDescribe
	for _, g := range described.Groups { // groups have no settings in Malachi
		p.outcomes["DescribeGroups/operations "+name] = formatOperations(g.AuthorizedOperations & used)
	}
	listed := probe(p, "ListGroups", &kmsg.ListGroupsRequest{},
		func(r *kmsg.ListGroupsResponse) []int16 { return []int16{r.ErrorCode} })
	delete(p.outcomes, "ListGroups") // it is never denied
	p.outcomes["ListGroups "+name] = fmt.Sprint(
		slices.ContainsFunc(listed.Groups, func(g kmsg.ListGroupsResponseGroup) bool { return g.Group == name }))
	probe(p, "DeleteGroups "+name, &kmsg.DeleteGroupsRequest{Groups: []string{name}},
		func(r *kmsg.DeleteGroupsResponse) []int16 { return []int16{r.Groups[0].ErrorCode} })
}

func (p *prober) probeTransaction(id string) {
	p.probeCoordinator("FindCoordinator/transaction "+id, 1, id)
	p.initProducer("InitProducerId/transaction "+id, &id)
	probe(p, "DescribeTransactions "+id, &kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{id}},
		func(r *kmsg.DescribeTransactionsResponse) []int16 { return []int16{r.TransactionStates[0].ErrorCode} })
}

func (p *prober) initProducer(what string, id *string) {
	probe(p, what, &kmsg.InitProducerIDRequest{
		TransactionalID: id, TransactionTimeoutMillis: 60_000, ProducerID: -1, ProducerEpoch: -1,
	}, func(r *kmsg.InitProducerIDResponse) []int16 { return []int16{r.ErrorCode} })
}

func (p *prober) probeCluster() {
	p.initProducer("InitProducerId", nil)
	p.probeConfigs("DescribeConfigs/broker", kmsg.ConfigResourceTypeBroker, "")
	probe(p, "DescribeLogDirs", &kmsg.DescribeLogDirsRequest{Topics: []kmsg.DescribeLogDirsRequestTopic{}},
		func(r *kmsg.DescribeLogDirsResponse) []int16 { return []int16{r.ErrorCode} })
	probe(p, "DescribeAcls", describeRequest(aclsOf("nobody")),
		func(r *kmsg.DescribeACLsResponse) []int16 { return []int16{r.ErrorCode} })
	probe(p, "DeleteAcls", &kmsg.DeleteACLsRequest{Filters: []kmsg.DeleteACLsRequestFilter{aclsOf("nobody")}},
		func(r *kmsg.DeleteACLsResponse) []int16 { return []int16{r.Results[0].ErrorCode} })
	described := probe(p, "DescribeCluster", &kmsg.DescribeClusterRequest{IncludeClusterAuthorizedOperations: true},
		func(r *kmsg.DescribeClusterResponse) []int16 { return []int16{r.ErrorCode} })
	const unused = 1<<kmsg.ACLOperationClusterAction | 1<<kmsg.ACLOperationAlterConfigs
	p.outcomes["DescribeCluster"] = formatOperations(described.ClusterAuthorizedOperations &^ unused)
}

func (p *prober) probeAll(u tenant) {
	p.probeCluster()
	for _, name := range u.listNames() {
		p.probeRecords(name)
		p.probeTopic(name)
		p.probeTransaction(name)
		for _, topic := range u.listNames() {
			p.probeOffsets(name, topic)
		}
		p.probeGroup(name)
	}
	for _, name := range u.listNames() {
		probe(p, "DeleteTopics "+name,
			&kmsg.DeleteTopicsRequest{TimeoutMillis: 60_000, Topics: []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}},
			func(r *kmsg.DeleteTopicsResponse) []int16 { return []int16{r.Topics[0].ErrorCode} })
	}
}

// newProber signs in as a user, whose password is the text of its key. It uses the last versions
// that name topics instead of giving their IDs.
func (c *cluster) newProber(ctx context.Context, user string) *prober {
	versions := kversion.V3_0_0()
	versions.SetMaxKeyVersion(kmsg.DescribeLogDirs.Int16(), 3) // the first with an error code
	key, _ := newKey(user)
	return &prober{ctx: ctx, outcomes: map[string]string{}, k: c.connect(
		kgo.SASL(plain.Auth{User: user, Pass: key}.AsMechanism()), kgo.MaxVersions(versions),
		kgo.RequestTimeoutOverhead(time.Minute),
	)}
}

// probeTenants creates the tenants' ACLs and resources, and returns the outcomes of their calls.
func (c *cluster) probeTenants(tenants []tenant) []map[string]string {
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*testwait.Limit)
	defer cancel()
	setup := c.newProber(ctx, "admin")
	a := adminClient{t: c.t, k: setup.k}
	check(c.t, a.create(anchorTopic, 1))
	var declared []string
	for _, u := range tenants {
		declared = append(declared, u.acls...)
		for _, name := range u.listNames() {
			check(c.t, a.create(name, 1))
		}
	}
	check(c.t, a.createACLs(declared...))
	testwait.Until(c.t, "the broker has the ACLs", func() bool { return len(a.listACLs(anyACL())) >= len(declared) })
	a.wantACLs(anyACL(), declared...)
	setup.probeCoordinator("groups", 0, "any") // Kafka creates its internal topics for these calls
	setup.probeCoordinator("transactions", 1, "any")
	probers := make([]*prober, len(tenants))
	for i, u := range tenants {
		probers[i] = c.newProber(ctx, u.name)
		for _, name := range u.listNames() {
			setup.commit(name, anchorTopic)
		}
	}
	check(c.t, setup.err)
	each.Run(len(tenants), 40, func(i int) {
		probers[i].probeAll(tenants[i])
		probers[i].k.Close()
	})
	var outcomes []map[string]string
	for _, p := range probers {
		check(c.t, p.err)
		outcomes = append(outcomes, p.outcomes)
	}
	return outcomes
}

// startAuthorizingKafka returns a Kafka broker with its standard authorizer, and these users.
func startAuthorizingKafka(t *testing.T, tenants []tenant) *cluster {
	login := `org.apache.kafka.common.security.plain.PlainLoginModule\trequired`
	for _, u := range append([]tenant{{name: "admin"}}, tenants...) {
		key, _ := newKey(u.name)
		login += fmt.Sprintf(`\tuser_%s=%q`, u.name, key)
	}
	key, _ := newKey("admin")
	settings := fmt.Sprintf(`
		listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
		inter.broker.listener.name=PLAINTEXT sasl.enabled.mechanisms=PLAIN sasl.mechanism.inter.broker.protocol=PLAIN
		listener.name.plaintext.plain.sasl.jaas.config=%s\tusername="admin"\tpassword=%q;
		authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
		super.users=User:admin;User:ANONYMOUS auto.create.topics.enable=false log.index.size.max.bytes=65536`,
		login, key)
	admin := kgo.SASL(plain.Auth{User: "admin", Pass: key}.AsMechanism())
	return apacheKafka{settings: settings, login: []kgo.Opt{admin}}.start(t)
}

// isKnownToBeStricter reports whether the manual says that Malachi denies a call that Kafka allows.
func isKnownToBeStricter(u tenant, call string) bool {
	deletesInCluster := slices.Contains(u.acls, u.name+" ALL CLUSTER") ||
		slices.Contains(u.acls, u.name+" DELETE CLUSTER")
	cannotSeeACLs := slices.Contains(u.acls, u.name+" !DESCRIBE CLUSTER")
	return (call == "DeleteTopics" && deletesInCluster) || (call == "DeleteAcls" && cannotSeeACLs)
}

func generateFilter(random *rand.Rand, u tenant) kmsg.DeleteACLsRequestFilter {
	f, like := anyACL(), allow(u.acls[random.IntN(len(u.acls))])
	f.ResourcePatternType += kmsg.ACLResourcePatternType(random.IntN(4))
	for _, narrow := range []func(){
		func() { f.Principal = &like.Principal },
		func() { f.ResourceType = like.ResourceType },
		func() { f.ResourceName = &like.ResourceName },
		func() { f.ResourceName = &u.listNames()[1] },
		func() { f.Operation = like.Operation },
		func() { f.PermissionType = like.PermissionType },
		func() { f.Host = new("*") },
	} {
		if random.IntN(2) == 0 {
			narrow()
		}
	}
	return f
}

func TestACLsAllowAndDenyAsInApacheKafka(t *testing.T) {
	inv.Covers(t, "INV-O12")
	findTool(t, "kafka") // skips the test before it starts any broker
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	ours, tenants := startEnforcing(t), make([]tenant, comparedUsers)
	for i := range tenants {
		tenants[i] = generateTenant(random, i)
		ours.addUser(&v1.User{Name: tenants[i].name})
	}
	got := ours.probeTenants(tenants)
	theirs := startAuthorizingKafka(t, tenants)
	want := theirs.probeTenants(tenants)

	seen, count := map[string]map[string]bool{}, 0
	for i, u := range tenants {
		for _, what := range slices.Sorted(maps.Keys(want[i])) {
			call := strings.Fields(what)[0]
			if seen[call] == nil {
				seen[call] = map[string]bool{}
			}
			seen[call][want[i][what]] = true
			count++
			if got[i][what] != want[i][what] && (got[i][what] != denied || !isKnownToBeStricter(u, call)) {
				t.Errorf("%s: Malachi %q, Kafka %q, with %q", what, got[i][what], want[i][what], u.acls)
			}
		}
	}
	t.Logf("compared %d outcomes of %d kinds", count, len(seen))
	for call, outcomes := range seen {
		if len(outcomes) < 2 {
			t.Errorf("%s always has the outcome %v, so the ACLs do not test it", call, outcomes)
		}
	}

	a, b := ours.asAdmin(), adminClient{t: t, k: theirs.newProber(t.Context(), "admin").k}
	for _, u := range tenants {
		f := generateFilter(random, u)
		a.wantACLs(f, b.listACLs(f)...)
	}
	for _, u := range tenants {
		f := generateFilter(random, u)
		f.Principal = new("User:" + u.name)
		deleted, err := a.deleteACLs(f)
		check(t, err)
		wanted, err := b.deleteACLs(f)
		check(t, err)
		if !slices.Equal(deleted, wanted) {
			t.Errorf("%+v deletes %q, but in Kafka %q", f, deleted, wanted)
		}
	}
}

// Kafka has no grants, so the reference for a user with grants is a user with ALLOW ACLs.
func TestDenyLimitsGrantsAsItLimitsACLs(t *testing.T) {
	inv.Covers(t, "INV-O12")
	t.Parallel()
	c, all := startEnforcing(t), []string{"*"}
	grants := &v1.Grants{
		Write: all, Consume: []string{"*/*"}, Manage: all, Group: all, Transaction: all,
		Cluster: v1.ClusterRole_OPERATE,
	}
	var tenants []tenant
	for i, deny := range []string{
		"READ TOPIC", "WRITE TOPIC", "CREATE TOPIC", "DELETE TOPIC", "ALTER TOPIC", "DESCRIBE TOPIC",
		"DESCRIBE_CONFIGS TOPIC", "ALTER_CONFIGS TOPIC", "READ GROUP", "DELETE GROUP", "DESCRIBE GROUP",
		"WRITE TRANSACTIONAL_ID", "DESCRIBE TRANSACTIONAL_ID", "DESCRIBE CLUSTER", "DESCRIBE_CONFIGS CLUSTER",
	} {
		if !strings.HasSuffix(deny, "CLUSTER") {
			deny += " @.*"
		}
		reference := newTenant(fmt.Sprint("acls", i), "!"+deny, "ALL TOPIC *", "ALL GROUP *", "ALL TRANSACTIONAL_ID *",
			"DESCRIBE CLUSTER", "DESCRIBE_CONFIGS CLUSTER")
		granted := newTenant(fmt.Sprint("grants", i), "!"+deny)
		c.addUser(&v1.User{Name: reference.name})
		c.addUser(&v1.User{Name: granted.name, Grants: grants})
		tenants = append(tenants, reference, granted)
	}
	outcomes := c.probeTenants(tenants)
	for i := 0; i < len(tenants); i += 2 {
		reference, granted := tenants[i], tenants[i+1]
		for what, want := range outcomes[i] {
			what = strings.ReplaceAll(what, reference.name, granted.name)
			if got := outcomes[i+1][what]; want == denied && got != denied {
				t.Errorf("%s with %q: got %q, want %q", what, granted.acls, got, want)
			}
		}
	}
}

// newTenant takes ACLs without their principal, in which @ stands for the tenant's name.
func newTenant(name string, acls ...string) tenant {
	u := tenant{name: name}
	for _, a := range acls {
		u.acls = append(u.acls, strings.ReplaceAll("@ "+a, "@", name))
	}
	return u
}
