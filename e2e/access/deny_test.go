package access

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// deniedBy lists the DENY ACLs that keep a user with grants from each call. Like the table allowed,
// it is written independently of the broker's rules, and has every RPC that a non-admin can make.
var deniedBy = map[string]string{
	"Produce ProduceMany Transact": "TOPIC-WRITE",
	"ProduceIf":                    "TOPIC-WRITE TOPIC-READ",
	"Fetch Subscribe Follow GetCursor ReadLast ResolveKey":   "TOPIC-READ",
	"GetRoutes DescribeTopic GetTopicStats ListMirrors":      "TOPIC-DESCRIBE",
	"ListSegments PreviewPolicy GetStorageMap GetCompaction": "TOPIC-DESCRIBE",
	"Poll Join Heartbeat Commit Leave GetAssignment":         "TOPIC-READ GROUP-READ",
	"Reconcile ResetGroup":                                   "TOPIC-READ GROUP-READ",
	"DeleteGroup":                                            "TOPIC-READ GROUP-DELETE",
	"DescribeGroup ListGroups":                               "TOPIC-DESCRIBE GROUP-DESCRIBE",
	"CreateTopic":                                            "TOPIC-CREATE",
	"DeleteTopic":                                            "TOPIC-DELETE TOPIC-DESCRIBE",
	"TrimTopic":                                              "TOPIC-DELETE",
	"UpdateTopic PreviewTopic CompactTopic EraseKey":         anyChange,
	"SplitRange MergeRanges FlushTopic RollTopic":            anyChange,
	"CreateMirror AddMirrorPartitions PromoteMirror":         anyChange,
	"CopyGroups ReportMirror CheckMirror RewindMirrorGroups": anyChange,
	"CopyBatches AppendLateBatch":                            anyChange + " TOPIC-WRITE",
	"GetTransaction":                                         "TRANSACTIONAL_ID-DESCRIBE",
	"GetClusterStatus GetClusterStats GetTieringStatus":      "CLUSTER-DESCRIBE",
	"ListBlockedRanges ListVnodes ListDeletedTopics":         "CLUSTER-DESCRIBE",
	"ListTransactions":                                       "CLUSTER-DESCRIBE",
	"SetBrokerState ClearFailed SetTieringPaused":            "CLUSTER-ALTER",
	"SweepBuckets AbortTransaction":                          "CLUSTER-ALTER",
	"ListTopics GetSchema EncodeJson":                        "", // their results are filtered
	"FlushMetadata ListPolicies DescribePolicy":              "",
	"CreateToken RevokeSubject SignOut WhoAmI":               "",
}

const anyChange = "TOPIC-CREATE TOPIC-DELETE TOPIC-ALTER TOPIC-ALTER_CONFIGS"

func (c *cluster) deny(user string, o v1.Acl_Operation, r v1.Acl_ResourceType, name string) {
	asAdmin(c, caller.ChangeAcls, &v1.ChangeAclsRequest{
		CreateDeny: []*v1.Acl{{Principal: "User:" + user, Operation: o, ResourceType: r, ResourceName: name}},
	})
}

func TestDenyLimitsGrantsInEveryRPC(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O12")
	c, all := startCluster(t, 1), []string{"*"}
	grants := &v1.Grants{
		Write: all, Consume: []string{"*/*"}, Manage: all, Group: all, Transaction: all,
		Cluster: v1.ClusterRole_OPERATE,
	}
	causes := map[string][]string{}
	for methods, acls := range deniedBy {
		for method := range strings.FieldsSeq(methods) {
			causes[method] = strings.Fields(acls)
		}
	}
	for resource, name := range map[v1.Acl_ResourceType]string{
		v1.Acl_TOPIC: "shop.none", v1.Acl_GROUP: "*", v1.Acl_TRANSACTIONAL_ID: "shop.none",
		v1.Acl_CLUSTER: access.ClusterName,
	} {
		for operation := v1.Acl_READ; operation <= v1.Acl_ALTER_CONFIGS; operation++ {
			user := fmt.Sprint(resource, "-", operation)
			key := c.addUser(&v1.User{Name: user, Grants: grants})
			c.deny(user, operation, resource, name)
			var calls sync.WaitGroup
			for _, m := range publicMethods() {
				acls, isListed := causes[string(m.Name())]
				want := !isListed || slices.Contains(acls, user)
				calls.Go(func() {
					code := c.denialOf(func() error { return c.as(key, 0).call(t.Context(), m) })
					if got := code == connect.CodePermissionDenied; got != want {
						t.Errorf("%s with DENY %s: denied is %v, want %v", m.Name(), user, got, want)
					}
				})
			}
			calls.Wait()
		}
	}
}

func TestDeniedOverrideFailsAlsoWithOtherChanges(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	key := c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Manage: []string{"*"}}})
	c.deny("app", v1.Acl_ALTER, v1.Acl_CLUSTER, access.ClusterName)
	for _, req := range []*v1.UpdateTopicRequest{
		{Overrides: map[string]string{"replication.factor": "1"}},
		{Overrides: map[string]string{"replication.factor": "1", "retention.ms": "1"}},
		{Overrides: map[string]string{"replication.factor": "1"}, DeletionProtection: new(true)},
	} {
		req.Name = "shop.none"
		wantCode(t, failure(c.as(key, 0).UpdateTopic(t.Context(), req)), connect.CodePermissionDenied)
	}
}

func TestDenyReachesTokensStreamsListsAndSchemas(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O12")
	c, ctx := startCluster(t, 1), t.Context()
	c.addTopics("shop.orders", "shop.cards")
	asAdmin(c, caller.Produce, record("shop.cards", "v"))
	read := &v1.Grants{Read: []string{"shop.*"}}
	key := c.addUser(&v1.User{Name: "app", Grants: read})
	viewer := c.addUser(&v1.User{Name: "viewer", Grants: principals["view"]})
	owner := c.addUser(&v1.User{Name: "owner", Grants: principals["subject"]})
	const versions = " /subjects/shop.cards-value/versions"
	c.wantFromRegistry(owner, "POST"+versions, `{"schema":"\"int\""}`, http.StatusOK)
	c.wantFromRegistry(key, "GET"+versions, "", http.StatusOK)
	created, err := c.as(key, 0).CreateToken(ctx, &v1.CreateTokenRequest{Grants: read})
	check(t, err)
	token := created.GetToken()
	stream, err := c.as(token, 0).Subscribe(ctx, &v1.SubscribeRequest{Topic: "shop.cards"})
	check(t, err)
	check(t, failure(stream.Receive()))

	c.deny("*", v1.Acl_READ, v1.Acl_TOPIC, "shop.cards")
	for err == nil {
		_, err = stream.Receive()
	}
	wantCode(t, err, connect.CodePermissionDenied)
	for _, path := range []string{"/events?key=k", "/keys/k"} {
		status, body := c.get(c.Brokers[0].URL()+"/v1/topics/shop.cards"+path, token)
		if status != http.StatusForbidden {
			t.Errorf("%s: got %d %s, want 403", path, status, body)
		}
	}
	c.wantFromRegistry(key, "GET"+versions, "", http.StatusForbidden)
	c.wantFromRegistry(viewer, "GET"+versions, "", http.StatusOK)
	check(t, failure(c.as(key, 0).CreateToken(ctx, &v1.CreateTokenRequest{Grants: read})))
	_, err = c.as(key, 0).CreateToken(ctx, &v1.CreateTokenRequest{Grants: &v1.Grants{Read: []string{"shop.cards"}}})
	wantCode(t, err, connect.CodePermissionDenied)
	me, err := c.as(key, 0).WhoAmI(ctx, &v1.WhoAmIRequest{Topic: "shop.cards"})
	check(t, err)
	reads := slices.Contains(me.GetPermissions().GetAllowed(), v1.Permissions_READ_RECORDS)
	if reads || len(me.GetAcls()) != 0 || len(me.GetDenyAcls()) != 1 {
		t.Errorf("got %v, want one DENY ACL and no READ_RECORDS", me)
	}
	if me, err = c.as("", 0).WhoAmI(ctx, &v1.WhoAmIRequest{}); err != nil || len(me.GetDenyAcls()) > 0 {
		t.Errorf("without a credential: got %v, %v, want no ACLs", me, err)
	}

	c.deny("*", v1.Acl_DESCRIBE, v1.Acl_TOPIC, "shop.cards")
	c.wantFromRegistry(viewer, "GET"+versions, "", http.StatusForbidden)
	c.wantFromRegistry(viewer, "GET /schemas/ids/1", "", http.StatusNotFound)
	for _, credential := range []string{key, token, viewer} {
		listed, err := c.as(credential, 0).ListTopics(ctx, &v1.ListTopicsRequest{})
		if err != nil || len(listed.GetTopics()) != 1 {
			t.Errorf("got %v, %v, want only shop.orders", listed, err)
		}
	}
}
