package upgrade

import (
	"encoding/json"
	"testing"
	"time"

	connectrpc "connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// Users, keys and tokens are what feature level 6 added. The keys are made of these numbers and
// zeros.
const (
	bootstrapKey = iota + 1 // in admin_keys, only while the release runs
	operatorKey
	billingKey
	revokedKey
)

func testKey(n byte) string { return access.NewKey([32]byte{n}) }

func hashTestKey(t *testing.T, n byte) string {
	t.Helper()
	hash, err := access.HashKey(testKey(n))
	if err != nil {
		t.Fatal(err)
	}
	return hash.String()
}

// releasedAccess is the access state that the release reported.
type releasedAccess struct {
	Users []json.RawMessage
	// ACLs is set from level 21 on.
	ACLs []json.RawMessage
	// DenyACLs is set from level 22 on.
	DenyACLs []json.RawMessage
	// Token has expired, which a broker reports only if it could verify and decode the token.
	// RevokedToken was signed with an earlier secret.
	Token, RevokedToken string
}

func connectAs(t *testing.T, b *broker, credential string) *client.Client {
	t.Helper()
	return openClient(t, client.Config{Servers: []string{b.URL()}, Credential: client.StaticCredential(credential)})
}

func setAccess(t *testing.T, admin *client.Client, req *v1.SetAccessRequest) {
	t.Helper()
	if _, err := admin.Access().SetAccess(t.Context(), req); err != nil {
		t.Fatal(err)
	}
}

// writeUsers leaves the cluster in the enforce mode.
func writeUsers(t *testing.T, b *broker) *releasedAccess {
	admin := connectAs(t, b, testKey(bootstrapKey))
	billing := func(keys ...*v1.ApiKey) *v1.User {
		return &v1.User{
			Name: "billing", Keys: keys, Oidc: []string{"groups=billing"}, Limits: &v1.UserLimits{OpenCalls: 100},
			Grants: &v1.Grants{
				Read: []string{"bill*"}, Write: []string{"bills"}, Consume: []string{"elastic/billing"},
				Manage: []string{"bills.*"}, Policy: []string{"keep"},
			},
		}
	}
	kept := &v1.ApiKey{
		Hash: hashTestKey(t, billingKey), ExpireTime: timestamppb.New(time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC)),
	}
	for _, user := range []*v1.User{
		{
			Name: "operator", Grants: &v1.Grants{Cluster: v1.ClusterRole_ADMIN},
			Keys: []*v1.ApiKey{{Hash: hashTestKey(t, operatorKey)}},
		},
		billing(kept, &v1.ApiKey{Hash: hashTestKey(t, revokedKey)}),
		billing(kept),
	} {
		if _, err := admin.Access().PutUser(t.Context(), &v1.PutUserRequest{User: user}); err != nil {
			t.Fatal(err)
		}
	}
	writeKafkaUser(t, admin)
	createToken := func() string {
		res, err := connectAs(t, b, testKey(billingKey)).Access().CreateToken(t.Context(), &v1.CreateTokenRequest{
			Grants: &v1.Grants{Read: []string{"bills"}}, Lifetime: durationpb.New(time.Second), Subject: "ann",
		})
		if err != nil {
			t.Fatal(err)
		}
		return res.GetToken()
	}
	testcluster.Call(t, admin.Access().ChangeAcls, &v1.ChangeAclsRequest{CreateDeny: []*v1.Acl{
		{Principal: "User:*", ResourceType: v1.Acl_TOPIC, ResourceName: "secrets", Operation: v1.Acl_READ},
	}})
	s := &releasedAccess{Users: describeUsers(t, admin), RevokedToken: createToken()}
	s.ACLs, s.DenyACLs = describeACLs(t, admin)
	setAccess(t, admin, &v1.SetAccessRequest{Mode: v1.AccessMode_ENFORCE, RevokeTokens: true})
	s.Token = createToken()
	testwait.Until(t, "the token has expired", func() bool { return hasExpired(identify(t, b, s.Token)) })
	return s
}

// writeKafkaUser adds what needs feature level 21: an ACL, and a choice of the password for PLAIN.
func writeKafkaUser(t *testing.T, admin *client.Client) {
	t.Helper()
	verifier := func(m v1.ScramMechanism, size int) *v1.ScramVerifier {
		key := make([]byte, size) // of no password
		return &v1.ScramVerifier{Mechanism: m, Iterations: 4096, Salt: []byte("salt"), StoredKey: key, ServerKey: key}
	}
	const short, long = v1.ScramMechanism_SCRAM_SHA_256, v1.ScramMechanism_SCRAM_SHA_512
	passwords := &v1.Passwords{Scram: []*v1.ScramVerifier{verifier(short, 32), verifier(long, 64)}, Plain: long}
	testcluster.Call(
		t,
		admin.Access().PutUser,
		&v1.PutUserRequest{User: &v1.User{Name: "search", Passwords: passwords}},
	)
	testcluster.Call(t, admin.Access().ChangeAcls, &v1.ChangeAclsRequest{Create: []*v1.Acl{
		{
			Principal:    "User:search",
			ResourceType: v1.Acl_TOPIC,
			ResourceName: "doc",
			Prefixed:     true,
			Operation:    v1.Acl_READ,
		},
	}})
}

func describeACLs(t *testing.T, admin *client.Client) (allow, deny []json.RawMessage) {
	t.Helper()
	res := testcluster.Call(t, admin.Access().ListAcls, &v1.ListAclsRequest{AcceptDeny: true})
	for _, acl := range res.GetAcls() {
		allow = append(allow, toJSON(t, acl))
	}
	for _, acl := range res.GetDenyAcls() {
		deny = append(deny, toJSON(t, acl))
	}
	return allow, deny
}

func describeUsers(t *testing.T, admin *client.Client) (users []json.RawMessage) {
	t.Helper()
	res, err := admin.Access().ListUsers(t.Context(), &v1.ListUsersRequest{AcceptDeny: true})
	if err != nil {
		t.Fatal(err)
	}
	for _, u := range res.GetUsers() {
		users = append(users, toJSON(t, u))
	}
	return users
}

// identify returns the error with which a broker refuses a credential, if any.
func identify(t *testing.T, b *broker, credential string) error {
	_, err := connectAs(t, b, credential).Access().WhoAmI(t.Context(), &v1.WhoAmIRequest{})
	return err
}

func hasExpired(err error) bool {
	return err != nil && client.AsError("identify", err).Reason == v1.Reason_TOKEN_EXPIRED
}

// checkUsers leaves the cluster in the audit mode, so that other checks need no credential.
func checkUsers(t *testing.T, b *broker, want *releasedAccess) {
	t.Helper()
	admin, billing := connectAs(t, b, testKey(operatorKey)), connectAs(t, b, testKey(billingKey))
	checkContains(t, "users", describeUsers(t, admin), want.Users)
	allow, deny := describeACLs(t, admin)
	checkContains(t, "ACLs", allow, want.ACLs)
	checkContains(t, "DENY ACLs", deny, want.DenyACLs)
	if got, _ := read(t, billing, "bills", client.Earliest()); got != written["bills"] {
		t.Errorf("the user billing read %d records, want %d", got, written["bills"])
	}
	describe := func(c *client.Client) error {
		_, err := c.Admin().DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "orders"})
		return err
	}
	if err := describe(billing); connectrpc.CodeOf(err) != connectrpc.CodePermissionDenied {
		t.Errorf("a call without its grant: %v", err)
	}
	for what, err := range map[string]error{
		"no credential":   describe(connect(t, "none", b)),
		"a revoked key":   identify(t, b, testKey(revokedKey)),
		"a revoked token": identify(t, b, want.RevokedToken),
	} {
		if connectrpc.CodeOf(err) != connectrpc.CodeUnauthenticated || hasExpired(err) {
			t.Errorf("a call with %s: %v", what, err)
		}
	}
	if err := identify(t, b, want.Token); !hasExpired(err) {
		t.Errorf("the release's token is not recognized as expired: %v", err)
	}
	setAccess(t, admin, &v1.SetAccessRequest{Mode: v1.AccessMode_AUDIT})
}
