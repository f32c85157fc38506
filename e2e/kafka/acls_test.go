package kafka

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

type creation = kmsg.CreateACLsRequestCreation

// allow parses an ACL such as "app READ TOPIC shop.*". The last * of a longer name marks a prefix.
// A ! before the operation denies it instead.
func allow(text string) creation {
	words := strings.Fields(text + " kafka-cluster")
	a := creation{
		Principal: "User:" + words[0], Host: "*", ResourceName: words[3], PermissionType: kmsg.ACLPermissionTypeAllow,
		ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
	}
	operation, denies := strings.CutPrefix(words[1], "!")
	if denies {
		a.PermissionType = kmsg.ACLPermissionTypeDeny
	}
	a.Operation, _ = kmsg.ParseACLOperation(operation)
	a.ResourceType, _ = kmsg.ParseACLResourceType(words[2])
	if prefix, ok := strings.CutSuffix(a.ResourceName, "*"); ok && prefix != "" {
		a.ResourceName, a.ResourcePatternType = prefix, kmsg.ACLResourcePatternTypePrefixed
	}
	return a
}

// formatACL is the inverse of allow.
func formatACL(
	principal string, permission kmsg.ACLPermissionType, o kmsg.ACLOperation,
	r kmsg.ACLResourceType, p kmsg.ACLResourcePatternType, name string,
) string {
	if p == kmsg.ACLResourcePatternTypePrefixed {
		name += "*"
	}
	operation := o.String()
	if permission == kmsg.ACLPermissionTypeDeny {
		operation = "!" + operation
	}
	text := fmt.Sprint(strings.TrimPrefix(principal, "User:"), " ", operation, " ", r, " ", name)
	return strings.TrimSuffix(text, " kafka-cluster")
}

func errorOf(code int16, message *string) error {
	if code == 0 {
		return nil
	}
	if message == nil {
		return kerr.ErrorForCode(code)
	}
	return fmt.Errorf("%s: %w", *message, kerr.ErrorForCode(code))
}

func (a adminClient) tryACLs(all ...creation) (errs []error) {
	for _, r := range a.call(&kmsg.CreateACLsRequest{Creations: all}).(*kmsg.CreateACLsResponse).Results {
		errs = append(errs, errorOf(r.ErrorCode, r.ErrorMessage))
	}
	return errs
}

func (a adminClient) createACLs(texts ...string) error {
	var all []creation
	for _, text := range texts {
		all = append(all, allow(text))
	}
	return errors.Join(a.tryACLs(all...)...)
}

// anyACL is the filter that matches all.
func anyACL() kmsg.DeleteACLsRequestFilter {
	return kmsg.DeleteACLsRequestFilter{
		ResourceType: kmsg.ACLResourceTypeAny, ResourcePatternType: kmsg.ACLResourcePatternTypeAny,
		Operation: kmsg.ACLOperationAny, PermissionType: kmsg.ACLPermissionTypeAny,
	}
}

func aclsOf(name string) kmsg.DeleteACLsRequestFilter {
	f := anyACL()
	f.Principal = new("User:" + name)
	return f
}

func describeRequest(f kmsg.DeleteACLsRequestFilter) *kmsg.DescribeACLsRequest {
	return &kmsg.DescribeACLsRequest{
		ResourceType: f.ResourceType, ResourceName: f.ResourceName, ResourcePatternType: f.ResourcePatternType,
		Principal: f.Principal, Host: f.Host, Operation: f.Operation, PermissionType: f.PermissionType,
	}
}

// listACLs returns the sorted matches of a filter.
func (a adminClient) listACLs(f kmsg.DeleteACLsRequestFilter) (all []string) {
	res := a.call(describeRequest(f)).(*kmsg.DescribeACLsResponse)
	check(a.t, errorOf(res.ErrorCode, res.ErrorMessage))
	for _, r := range res.Resources {
		for _, e := range r.ACLs {
			all = append(all, formatACL(e.Principal, e.PermissionType, e.Operation,
				r.ResourceType, r.ResourcePatternType, r.ResourceName))
		}
	}
	slices.Sort(all)
	return all
}

func (a adminClient) wantACLs(f kmsg.DeleteACLsRequestFilter, want ...string) {
	a.t.Helper()
	if got := a.listACLs(f); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		a.t.Fatalf("got the ACLs %q, want %q", got, want)
	}
}

// deleteACLs returns the sorted ACLs that were deleted, and the errors of the filter and of others.
func (a adminClient) deleteACLs(f kmsg.DeleteACLsRequestFilter) (deleted []string, _ error) {
	req := &kmsg.DeleteACLsRequest{Filters: []kmsg.DeleteACLsRequestFilter{f}}
	res := a.call(req).(*kmsg.DeleteACLsResponse).Results[0]
	err := errorOf(res.ErrorCode, res.ErrorMessage)
	for _, e := range res.MatchingACLs {
		if e.ErrorCode == 0 {
			deleted = append(deleted, formatACL(e.Principal, e.PermissionType, e.Operation,
				e.ResourceType, e.ResourcePatternType, e.ResourceName))
		}
		err = errors.Join(err, errorOf(e.ErrorCode, e.ErrorMessage))
	}
	slices.Sort(deleted)
	return deleted, err
}

func (c *cluster) adminWith(key string) adminClient {
	a, _ := c.connectAdmin(withKey(key))
	return a
}

func (c *cluster) asAdmin() adminClient { return adminClient{t: c.t, k: c.connectAsAdmin()} }

// nativeWith returns a native client with a key or token.
func (c *cluster) nativeWith(credential string) *client.Client {
	own := c.ClientConfig.Credential
	defer func() { c.ClientConfig.Credential = own }()
	c.ClientConfig.Credential = client.StaticCredential(credential)
	return c.Client()
}

func TestACLsReadBackAsDeclared(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	a := c.asAdmin()
	declared := []string{
		"app ALL TOPIC shop.*", "app READ TOPIC shop.carts", "app DESCRIBE TOPIC *", "app WRITE GROUP a,%b",
		"app IDEMPOTENT_WRITE CLUSTER", "app WRITE TRANSACTIONAL_ID app-*", "ANONYMOUS READ TOPIC news",
		"CN=etl,O=Acme READ TOPIC shop.carts", "app !WRITE GROUP a,%b", "* READ TOPIC news", "* !ALL GROUP x*",
	}
	check(t, a.createACLs(declared...))
	check(t, a.createACLs(declared[0], declared[0]))
	a.wantACLs(anyACL(), declared...)
	carts := anyACL()
	carts.ResourceType, carts.ResourceName = kmsg.ACLResourceTypeTopic, new("shop.carts")
	a.wantACLs(carts, declared[1], declared[7])
	carts.ResourcePatternType = kmsg.ACLResourcePatternTypeMatch
	a.wantACLs(carts, declared[0], declared[1], declared[2], declared[7])

	// Users come and go, and are replaced whole, without a change of the ACLs.
	c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Read: []string{"shop.carts"}}})
	a.wantACLs(anyACL(), declared...)
	testcluster.Call(t, c.native.Access().DeleteUser, &v1.DeleteUserRequest{Name: "app", KeepAcls: true})
	a.wantACLs(anyACL(), declared...)
	c.Brokers[0].Stop()
	c.Brokers[0].Start()
	a = c.asAdmin()

	// A tool that deletes undeclared ACLs does not meet the grants.
	c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Write: []string{"shop.*"}}})
	deleted, err := a.deleteACLs(carts)
	check(t, err)
	if len(deleted) != 4 {
		t.Errorf("deleted %q", deleted)
	}
	a.wantACLs(carts)
	carts.Operation = kmsg.ACLOperationUnknown
	_, err = a.deleteACLs(carts)
	wantError(t, err, kerr.InvalidRequest)
	c.awaitLog("procedure=/malachi.v1.AccessService/ChangeAcls")

	// A program that knows no ACLs leaves only DENY ACLs to the next user of the name.
	testcluster.Call(t, c.native.Access().DeleteUser, &v1.DeleteUserRequest{Name: "app"})
	a.wantACLs(aclsOf("app"), "app !WRITE GROUP a,%b")

	// Without declared ACLs, a grant is shown as an ACL, but cannot be deleted as one.
	c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Write: []string{"shop.*"}}})
	_, err = a.deleteACLs(anyACL())
	check(t, err)
	a.wantACLs(anyACL(), "app WRITE TOPIC shop.*")
	_, err = a.deleteACLs(anyACL())
	wantText(t, err, "malachi user revoke")
}

func TestACLsThatCannotBeHonoredAreRefused(t *testing.T) {
	inv.Covers(t, "INV-O12")
	t.Parallel()
	a := startEnforcing(t).asAdmin()
	for reason, change := range map[string]func(*creation){
		"ALLOW or DENY":     func(e *creation) { e.PermissionType = kmsg.ACLPermissionTypeAny },
		"every host":        func(e *creation) { e.Host = "10.0.0.1" },
		"want User:NAME":    func(e *creation) { e.Principal = "Group:sre" },
		"LITERAL or":        func(e *creation) { e.ResourcePatternType = kmsg.ACLResourcePatternTypeMatch },
		"resource type 6":   func(e *creation) { e.ResourceType = kmsg.ACLResourceTypeDelegationToken },
		"operation 1":       func(e *creation) { e.Operation = kmsg.ACLOperationAny },
		"is kafka-cluster":  func(e *creation) { e.ResourceType = kmsg.ACLResourceTypeCluster },
		"want a name of 1 ": func(e *creation) { e.ResourceName = "" },
	} {
		bad := allow("app READ TOPIC t")
		change(&bad)
		errs := a.tryACLs(bad, allow("other READ TOPIC t"))
		wantError(t, errs[0], kerr.InvalidRequest)
		wantText(t, errs[0], reason)
		check(t, errs[1])
	}
	exception := allow("app !READ TOPIC secret")
	exception.Host = "10.0.0.1"
	wantText(t, a.tryACLs(allow("app READ TOPIC *"), exception)[0], "also has a DENY")
	a.wantACLs(anyACL(), "other READ TOPIC t")
}

func TestClientWorksWithACLsThatPrecedeItsPassword(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	a := c.asAdmin()
	check(t, a.createACLs("app WRITE TOPIC t", "app READ TOPIC t", "app READ GROUP g",
		"app WRITE TRANSACTIONAL_ID app-*"))
	check(t, alterPasswords(t, a.k, nil, upsert("app", "secret", 1)))
	login := kgo.SASL(listMechanisms("app", "secret")[0])

	p := c.connectTransactor("app-1", login)
	sent := spread("t", 0, 10, 1)
	p.begin(sent...)
	check(t, a.createACLs("auditor DESCRIBE TRANSACTIONAL_ID *"))
	auditorKey := c.addUser(&v1.User{Name: "auditor"})
	described := c.adminWith(auditorKey).call(&kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{"app-1"}})
	state := described.(*kmsg.DescribeTransactionsResponse).TransactionStates[0]
	native := testcluster.Call(t, c.nativeWith(auditorKey).Transactions().GetTransaction,
		&v1.GetTransactionRequest{Id: "app-1"}).GetTransaction()
	if state.State != "Ongoing" || len(state.Topics)+len(native.GetTopics()) > 0 {
		t.Errorf("an ACL for the ID shows %+v and %v", state, native)
	}
	check(t, p.end(kgo.TryCommit))
	k := c.connect(login, kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit())
	for got := 0; got < len(sent); {
		fetches := k.PollFetches(t.Context())
		check(t, fetches.Err())
		got += fetches.NumRecords()
	}
	check(t, k.CommitUncommittedOffsets(t.Context()))

	// A deletion applies to open connections as soon as it returns.
	producer := c.connect(login)
	check(t, producer.ProduceSync(t.Context(), numbered("t", 0)).FirstErr())
	writes := aclsOf("app")
	writes.Operation = kmsg.ACLOperationWrite
	_, err := a.deleteACLs(writes)
	check(t, err)
	wantError(t, producer.ProduceSync(t.Context(), numbered("t", 1)).FirstErr(), kerr.TopicAuthorizationFailed)
}

func TestACLsApplyToTheConsumerProtocol(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	c.createPartitioned("hidden", 1)
	a := c.asAdmin()
	check(t, a.createACLs("app READ TOPIC t", "app READ GROUP g", "auditor DESCRIBE GROUP g"))
	app, auditor := c.adminWith(c.addUser(&v1.User{Name: "app"})), c.adminWith(c.addUser(&v1.User{Name: "auditor"}))
	heartbeat := consumerJoin("m")
	heartbeat.SubscribedTopicRegex = new(".*")
	testwait.Until(t, "the member has partitions", func() bool {
		res := app.call(heartbeat).(*kmsg.ConsumerGroupHeartbeatResponse)
		if err := kerr.ErrorForCode(res.ErrorCode); kerr.IsRetriable(err) {
			return false
		}
		check(t, errorOf(res.ErrorCode, res.ErrorMessage))
		heartbeat.MemberEpoch = res.MemberEpoch
		return res.Assignment != nil && len(res.Assignment.Topics) > 0
	})

	describe := func() kmsg.ConsumerGroupDescribeResponseGroup {
		req := &kmsg.ConsumerGroupDescribeRequest{Groups: []string{"g"}, IncludeAuthorizedOperations: true}
		return auditor.call(req).(*kmsg.ConsumerGroupDescribeResponse).Groups[0]
	}
	if d := describe(); d.ErrorCode != kerr.TopicAuthorizationFailed.Code || len(d.Members) > 0 {
		t.Errorf("the ACL of the group alone shows %+v", d)
	}
	asClassic := auditor.call(&kmsg.DescribeGroupsRequest{Groups: []string{"g"}}).(*kmsg.DescribeGroupsResponse).Groups[0]
	if asClassic.ErrorCode != kerr.TopicAuthorizationFailed.Code || len(asClassic.Members) > 0 {
		t.Errorf("DescribeGroups shows %+v", asClassic)
	}
	check(t, a.createACLs("auditor DESCRIBE TOPIC t"))
	d := describe()
	check(t, errorOf(d.ErrorCode, d.ErrorMessage))
	topics := d.Members[0].TargetAssignment.TopicPartitions
	if len(topics) != 1 || topics[0].Topic != "t" || d.AuthorizedOperations != 1<<kmsg.ACLOperationDescribe {
		t.Errorf("the group is %+v", d)
	}
}

func TestChangingACLsGainsNoOtherRight(t *testing.T) {
	inv.Covers(t, "INV-O12")
	t.Parallel()
	c := startEnforcing(t)
	a := c.asAdmin()
	check(t, a.createACLs("lead ALTER CLUSTER", "lead ALL TOPIC shop.*", "auditor DESCRIBE CLUSTER"))
	leadKey := c.addUser(&v1.User{Name: "lead"})
	lead := c.adminWith(leadKey)
	check(t, lead.createACLs("app READ TOPIC shop.carts"))
	check(t, lead.createACLs("* !READ TOPIC shop.cards"))
	_, err := lead.deleteACLs(aclsOf("*"))
	wantError(t, err, kerr.ClusterAuthorizationFailed)
	for _, more := range []string{
		"lead READ TOPIC bank", "app READ TOPIC shop*", "app ALL CLUSTER", "app ALL TOPIC shop.c*", "* !ALL TOPIC *",
	} {
		wantError(t, lead.createACLs(more), kerr.ClusterAuthorizationFailed)
	}
	wantError(t, alterPasswords(t, lead.k, nil, upsert("auditor", "secret", 1)), kerr.ClusterAuthorizationFailed)
	token := testcluster.Call(t, c.nativeWith(leadKey).Access().CreateToken,
		&v1.CreateTokenRequest{Grants: &v1.Grants{Read: []string{"shop.carts"}}}).GetToken()
	auditor := c.adminWith(c.addUser(&v1.User{Name: "auditor"}))
	owner := c.adminWith(c.addUser(&v1.User{Name: "owner", Grants: &v1.Grants{Manage: []string{"*"}}}))
	for _, denied := range []adminClient{c.adminWith(token), auditor, owner} {
		wantError(t, denied.createACLs("app READ TOPIC shop.carts"), kerr.ClusterAuthorizationFailed)
		_, err := denied.deleteACLs(anyACL())
		wantError(t, err, kerr.ClusterAuthorizationFailed)
	}
	auditor.wantACLs(aclsOf("app"), "app READ TOPIC shop.carts")
	auditor.wantACLs(aclsOf("owner")) // grants are for admins to see

	// An ACL that anyone could create in an open cluster would apply once it enforces.
	testcluster.Call(t, c.native.Access().SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_OPEN})
	anonymous, _ := c.connectAdmin()
	wantError(t, anonymous.createACLs("ANONYMOUS ALL TOPIC *"), kerr.ClusterAuthorizationFailed)
	_, err = anonymous.deleteACLs(anyACL())
	wantError(t, err, kerr.ClusterAuthorizationFailed)
	anonymous.wantACLs(anyACL())
}

func TestConcurrentChangesOfACLsAndUsersAllApply(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	a := c.asAdmin()
	check(t, a.createACLs("app READ GROUP old"))
	var want []string
	var calls sync.WaitGroup
	for i := range 10 {
		text, own := fmt.Sprint("app ", strings.Repeat("!", i%2), "READ TOPIC t", i), c.asAdmin()
		want = append(want, text)
		calls.Go(func() {
			_, err := c.native.Access().PutUser(t.Context(), &v1.PutUserRequest{
				User: &v1.User{Name: "app", Limits: &v1.UserLimits{Ranges: uint32(i)}},
			})
			if err = errors.Join(err, own.createACLs(text)); err != nil {
				t.Error(err)
			}
		})
	}
	groups := aclsOf("app")
	groups.ResourceType = kmsg.ACLResourceTypeGroup
	_, err := a.deleteACLs(groups)
	calls.Wait()
	check(t, err)
	a.wantACLs(anyACL(), want...)

	var paged int
	req := &v1.ListAclsRequest{AcceptDeny: true, Page: &v1.PageRequest{PageSize: 3}}
	for more := true; more; more = req.GetPage().GetPageToken() != "" {
		page := testcluster.Call(t, c.native.Access().ListAcls, req)
		paged, req.Page.PageToken = paged+len(page.GetAcls())+len(page.GetDenyAcls()), page.GetNextPageToken()
	}
	if paged != len(want) {
		t.Errorf("the pages have %d ACLs", paged)
	}
}

func TestACLsAllowNoMoreThroughTheNativeAPI(t *testing.T) {
	inv.Covers(t, "INV-O12")
	t.Parallel()
	c, ctx := startEnforcing(t, "elastic"), t.Context()
	a := c.asAdmin()
	check(t, a.create("t", 1, "segment.ms=60000"))
	earliest := &v1.ResetGroupRequest_Start{Start: &v1.StartPosition{At: &v1.StartPosition_Earliest{Earliest: true}}}
	update := func(k *client.Client, req *v1.UpdateTopicRequest) error {
		_, err := k.Admin().UpdateTopic(ctx, req)
		return err
	}
	create := func(k *client.Client, req *v1.CreateTopicRequest) error {
		req.Name = "t" // it exists, so that an allowed call changes nothing
		_, err := k.Admin().CreateTopic(ctx, req)
		return err
	}
	// Each call names the only users who may make it. The ACLs of "all" allow everything.
	calls := map[string]func(*client.Client) error{
		"create: creator all": func(k *client.Client) error { return create(k, &v1.CreateTopicRequest{}) },
		"create or describe: all": func(k *client.Client) error {
			return create(k, &v1.CreateTopicRequest{IfNotExists: true})
		},
		"create protected:": func(k *client.Client) error {
			return create(k, &v1.CreateTopicRequest{DeletionProtection: true})
		},
		"delete: deleter all": func(k *client.Client) error {
			_, err := k.Admin().DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: "t", Uid: strings.Repeat("1", 32)})
			return err
		},
		"add partitions: grower all": func(k *client.Client) error {
			return update(k, &v1.UpdateTopicRequest{Name: "t", KafkaPartitions: new(int32(1))})
		},
		"make elastic:": func(k *client.Client) error {
			return update(k, &v1.UpdateTopicRequest{Name: "t", KafkaPartitions: new(int32(0))})
		},
		"convert:": func(k *client.Client) error {
			return update(k, &v1.UpdateTopicRequest{Name: "elastic", KafkaPartitions: new(int32(1))})
		},
		"configure: tuner all": func(k *client.Client) error {
			return update(k, &v1.UpdateTopicRequest{Name: "t", Overrides: map[string]string{"flush.ms": "1"}})
		},
		"unprotect:": func(k *client.Client) error {
			return update(k, &v1.UpdateTopicRequest{
				Name: "t", Overrides: map[string]string{"flush.ms": "1"}, DeletionProtection: new(false),
			})
		},
		"see settings: tuner all": func(k *client.Client) error {
			d, err := k.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: "t", WithKafka: true})
			if err == nil && len(d.GetTopic().GetOverrides())+len(d.GetKafka().GetSettings()) == 0 {
				return client.ErrPermissionDenied
			}
			return err
		},
		"erase:": func(k *client.Client) error {
			_, err := k.Compaction().EraseKey(ctx, &v1.EraseKeyRequest{Topic: "t", DryRun: true})
			return err
		},
		"read: reader member cleaner all": func(k *client.Client) error {
			_, err := k.FindTimestamp(ctx, "t", time.Unix(1, 0))
			return err
		},
		"reset: member all": func(k *client.Client) error {
			_, err := k.Groups().ResetGroup(ctx, &v1.ResetGroupRequest{Topic: "t", Group: "g", To: earliest})
			return err
		},
		"reset another group: all": func(k *client.Client) error {
			_, err := k.Groups().ResetGroup(ctx, &v1.ResetGroupRequest{Topic: "t", Group: "other", To: earliest})
			return err
		},
		"delete the group: cleaner all": func(k *client.Client) error {
			_, err := k.Groups().DeleteGroup(ctx, &v1.DeleteGroupRequest{Topic: "t", Group: "g"})
			return err
		},
		"delete a running group:": func(k *client.Client) error {
			_, err := k.Groups().DeleteGroup(ctx, &v1.DeleteGroupRequest{Topic: "t", Group: "g", Force: true})
			return err
		},
		"see the cluster:": func(k *client.Client) error {
			_, err := k.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
			return err
		},
		"see users:": func(k *client.Client) error {
			_, err := k.Access().ListUsers(ctx, &v1.ListUsersRequest{})
			return err
		},
	}
	var running sync.WaitGroup
	for name, acls := range map[string]string{
		"creator": "CREATE TOPIC *", "deleter": "DELETE TOPIC *,DELETE GROUP *", "grower": "ALTER TOPIC *",
		"tuner": "ALTER_CONFIGS TOPIC *,DESCRIBE TOPIC *", "reader": "READ TOPIC *", "writer": "WRITE TOPIC *",
		"member": "READ TOPIC *,READ GROUP g", "cleaner": "READ TOPIC *,DELETE GROUP g",
		"all": "ALL TOPIC *,ALL GROUP *,ALL TRANSACTIONAL_ID *,ALL CLUSTER",
	} {
		for text := range strings.SplitSeq(acls, ",") {
			check(t, a.createACLs(name+" "+text))
		}
		k := c.nativeWith(c.addUser(&v1.User{Name: name}))
		for what, call := range calls {
			_, allowed, _ := strings.Cut(what, ":")
			running.Go(func() { // denials share their reads of the root group
				err := call(k)
				isDenied := errors.Is(err, client.ErrPermissionDenied) ||
					connect.CodeOf(err) == connect.CodePermissionDenied
				if isDenied == slices.Contains(strings.Fields(allowed), name) {
					t.Errorf("%q by %s: %v", what, name, err)
				}
			})
		}
	}
	running.Wait()
}

// A program that does not set accept_deny could make a backup without the DENY ACLs.
func TestListWithoutAcceptDenyNeitherMisreadsNorOmitsADeny(t *testing.T) {
	inv.Covers(t, "INV-O12")
	t.Parallel()
	c := startEnforcing(t)
	c.addUser(&v1.User{Name: "app"})
	check(t, c.asAdmin().createACLs("app !READ TOPIC t"))
	_, err := c.native.Access().ListAcls(t.Context(), &v1.ListAclsRequest{})
	wantText(t, err, "upgrade it")
	_, err = c.native.Access().ListUsers(t.Context(), &v1.ListUsersRequest{})
	wantText(t, err, "upgrade it")
	own := testcluster.Call(t, c.native.Access().ListAcls, &v1.ListAclsRequest{Principal: "User:app"})
	user := testcluster.Call(t, c.native.Access().ListUsers, &v1.ListUsersRequest{Name: "app"}).GetUsers()[0]
	if len(own.GetAcls())+len(user.GetAcls()) > 0 {
		t.Errorf("got %v and %v, want no ALLOW ACL", own, user)
	}
	testcluster.Call(t, c.native.Access().ChangeAcls, &v1.ChangeAclsRequest{Delete: own.GetDenyAcls()})
	c.asAdmin().wantACLs(anyACL(), "app !READ TOPIC t")

	// The listener lists all users too, but makes no backup.
	res := c.asAdmin().call(&kmsg.DescribeUserSCRAMCredentialsRequest{}).(*kmsg.DescribeUserSCRAMCredentialsResponse)
	check(t, errorOf(res.ErrorCode, res.ErrorMessage))
}

func TestDenyLimitsTheGrantsOfAnOpenConnection(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t, "t")
	k := c.connect(withKey(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Write: []string{"*"}}})))
	check(t, k.ProduceSync(t.Context(), numbered("t", 0)).FirstErr())
	check(t, c.asAdmin().createACLs("* !WRITE TOPIC t"))
	wantError(t, k.ProduceSync(t.Context(), numbered("t", 1)).FirstErr(), kerr.TopicAuthorizationFailed)
	check(t, c.connectAsAdmin().ProduceSync(t.Context(), numbered("t", 2)).FirstErr())
}

func TestRangeLimitCoversTheTopicsOfACLs(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	check(t, c.asAdmin().createACLs("app CREATE TOPIC app.*"))
	app := c.adminWith(c.addUser(&v1.User{Name: "app", Limits: &v1.UserLimits{Ranges: 3}}))
	check(t, app.create("app.a", 2))
	wantError(t, app.create("app.b", 2), kerr.PolicyViolation)
}

func TestAuthorizedOperationsFollowGrants(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	testcluster.Call(t, c.native.Groups().ResetGroup,
		&v1.ResetGroupRequest{Topic: "t", Group: "g", To: &v1.ResetGroupRequest_Cursor{Cursor: "0@0"}})
	a := c.adminWith(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{
		Write: []string{"t"}, Group: []string{"g"}, Cluster: v1.ClusterRole_VIEW,
	}}))
	topics := a.call(&kmsg.MetadataRequest{IncludeTopicAuthorizedOperations: true}).(*kmsg.MetadataResponse).Topics
	groups := a.call(&kmsg.DescribeGroupsRequest{Groups: []string{"g"}, IncludeAuthorizedOperations: true})
	whole := a.call(&kmsg.DescribeClusterRequest{IncludeClusterAuthorizedOperations: true, EndpointType: 1})
	got := []string{
		formatOperations(topics[0].AuthorizedOperations),
		formatOperations(whole.(*kmsg.DescribeClusterResponse).ClusterAuthorizedOperations),
		formatOperations(groups.(*kmsg.DescribeGroupsResponse).Groups[0].AuthorizedOperations),
	}
	want := []string{"WRITE DESCRIBE DESCRIBE_CONFIGS", "DESCRIBE DESCRIBE_CONFIGS", "READ DELETE DESCRIBE"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func formatOperations(bits int32) string {
	var names []string
	for o := kmsg.ACLOperationAll; o <= kmsg.ACLOperationIdempotentWrite; o++ {
		if bits&(1<<o) != 0 {
			names = append(names, o.String())
		}
	}
	return strings.Join(names, " ")
}
