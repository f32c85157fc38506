package kafka

import (
	"crypto/sha256"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

func newKey(user string) (string, access.KeyHash) {
	key := access.NewKey(sha256.Sum256([]byte(user)))
	hash, _ := access.HashKey(key)
	return key, hash
}

func startEnforcing(t testing.TB, topics ...string) *cluster {
	base := testcluster.New(t, 1)
	key, hash := newKey("admin")
	base.ClientConfig.Credential = client.StaticCredential(key)
	base.Brokers[0].AdminKeys, base.Brokers[0].KafkaAutoCreate = []access.KeyHash{hash}, true
	return start(t, base, topics...)
}

// addUser returns the key of a new user.
func (c *cluster) addUser(u *v1.User) string {
	key, hash := newKey(u.GetName())
	u.Keys = []*v1.ApiKey{{Hash: hash.String()}}
	testcluster.Call(c.t, c.native.Access().PutUser, &v1.PutUserRequest{User: u})
	return key
}

func (c *cluster) signIn(credential string) (wire, *kmsg.SASLAuthenticateResponse) {
	w := c.dial(0)
	w.call(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "PLAIN"})
	res := w.call(&kmsg.SASLAuthenticateRequest{Version: 1, SASLAuthBytes: []byte("\x00any\x00" + credential)})
	return w, res.(*kmsg.SASLAuthenticateResponse)
}

func withKey(key string) kgo.Opt { return kgo.SASL(plain.Auth{User: "any", Pass: key}.AsMechanism()) }

func TestGrantsApplyToKafkaClients(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c, record := startEnforcing(t, "own", "other"), kmsg.Record{Value: []byte("v")}
	key := c.addUser(&v1.User{Name: "writer", Grants: &v1.Grants{Write: []string{"own*"}, Manage: []string{"own.new"}}})
	send := func(topic string, options ...kgo.Opt) error {
		return c.connect(append(options, kgo.AllowAutoTopicCreation())...).
			ProduceSync(t.Context(), numbered(topic, 0)).
			FirstErr()
	}
	check(t, send("own.new", withKey(key)))
	c.awaitLog("resource=own.new")
	check(t, send("own.new", withKey(key), kgo.MaxVersions(kversion.V0_11_0())))
	for _, topic := range []string{"other", "missing", "own.unmanaged"} {
		wantError(t, send(topic, withKey(key)), kerr.TopicAuthorizationFailed)
	}
	unknown, _ := newKey("unknown")
	wantError(t, c.connect(withKey(unknown)).Ping(t.Context()), kerr.SaslAuthenticationFailed)
	wantError(t, c.dial(0).produce(request("own", 0, 0, record)), io.EOF)

	lookup, _ := c.signIn(key)
	res := lookup.call(&kmsg.MetadataRequest{Version: 8, Topics: []kmsg.MetadataRequestTopic{{Topic: new("other")}}})
	wantError(t, kerr.ErrorForCode(res.(*kmsg.MetadataResponse).Topics[0].ErrorCode), kerr.TopicAuthorizationFailed)

	// A denial fails only its own topic.
	both := request("other", 0, 0, record)
	both.Topics = append(both.Topics, request("own", 0, 0, record).Topics...)
	w, _ := c.signIn(key)
	wantError(t, w.produce(both), kerr.TopicAuthorizationFailed)
	c.awaitLog("procedure=kafka/Produce")
	c.wantCount("own", 1)
	c.wantCount("other", 0)

	// A token has an expiry, and cannot fence the producer of another caller.
	token := testcluster.Call(t, c.native.Access().CreateToken, &v1.CreateTokenRequest{Grants: &v1.Grants{Write: []string{"own"}}}).
		GetToken()
	check(t, send("own", kgo.SASL(oauth.Auth{Token: token}.AsMechanism())))
	w, session := c.signIn(token)
	check(t, w.produce(request("own", 9, 0, record)))
	if session.SessionLifetimeMillis <= 0 {
		t.Error("the session of a token does not expire")
	}
	w, _ = c.signIn(key)
	check(t, w.produce(request("own", 0, 1, record)))

	testcluster.Call(t, c.native.Access().DeleteUser, &v1.DeleteUserRequest{Name: "writer"})
	wantError(t, w.produce(request("own", 0, 2, record)), io.EOF)
	c.wantCount("own", 4)
	if log := c.Brokers[0].Log.String(); strings.Contains(log, key) || strings.Contains(log, unknown) {
		t.Error("the log has a key")
	}
}

func TestTokenCannotNameASubjectOverKafka(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E7", "INV-E8")
	c := startEnforcing(t, "t")
	topics := []string{"t"}
	key := c.addUser(&v1.User{Name: "writer", Grants: &v1.Grants{Write: topics}})
	create := func(req *v1.CreateTokenRequest) string {
		return testcluster.Call(t, c.native.Access().CreateToken, req).GetToken()
	}
	record := kmsg.Record{Key: []byte("ann"), Headers: []kmsg.Header{{Key: "Malachi-Subject"}, {Key: "other"}}}
	ann := &v1.KeySet{Topics: topics, Keys: []*v1.Payload{{Form: &v1.Payload_Text{Text: "ann"}}}}
	page, _ := c.signIn(create(&v1.CreateTokenRequest{Subject: "ann", Keys: &v1.TokenKeys{Write: ann}}))
	if err := page.produce(request("t", 0, 0, record)); err == nil {
		t.Error("a token that is limited to some keys has written a record")
	}
	for _, credential := range []string{create(&v1.CreateTokenRequest{Grants: &v1.Grants{Write: topics}}), key} {
		for _, codec := range []kgo.CompressionCodec{kgo.NoCompression(), kgo.GzipCompression()} {
			headers := []kgo.RecordHeader{{Key: "Malachi-Subject"}, {Key: "other"}}
			r := &kgo.Record{Topic: "t", Key: record.Key, Value: make([]byte, 1000), Headers: headers}
			producer := c.connect(withKey(credential), kgo.ProducerBatchCompression(codec))
			check(t, producer.ProduceSync(t.Context(), r).FirstErr())
		}
	}
	var got []int
	for _, r := range c.read("t") {
		got = append(got, len(r.Headers))
	}
	if want := []int{1, 1, 2, 2}; !slices.Equal(got, want) {
		t.Errorf("the records have %v headers, want %v", got, want)
	}
}

func TestWriteRateDelaysAProducer(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t, "t")
	user := &v1.User{
		Name:   "slow",
		Grants: &v1.Grants{Write: []string{"t"}},
		Limits: &v1.UserLimits{WriteBytesPerSecond: 1024},
	}
	w, _ := c.signIn(c.addUser(user))
	if res := w.call(
		request("t", 0, 0, kmsg.Record{Value: make([]byte, 1<<19)}),
	); res.(*kmsg.ProduceResponse).ThrottleMillis == 0 {
		t.Error("the response reports no throttling")
	}
	done := make(chan error)
	go func() { done <- w.produce(request("t", 0, 1, kmsg.Record{Value: []byte("v")})) }()
	c.wantCount("t", 1)
	user.Limits = nil
	c.addUser(user)
	check(t, <-done)
}

func TestMetadataNamesEachTopicOnceAndCreatesNoInternalOne(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	w, _ := c.signIn(c.addUser(&v1.User{Name: "owner", Grants: &v1.Grants{Manage: []string{"*"}}}))
	req := &kmsg.MetadataRequest{Version: 8, AllowAutoTopicCreation: true}
	for _, name := range []string{"t", "__consumer_offsets", "t", "t"} {
		req.Topics = append(req.Topics, kmsg.MetadataRequestTopic{Topic: &name})
	}
	got := w.call(req).(*kmsg.MetadataResponse).Topics
	if len(got) != 2 || got[0].ErrorCode != 0 || got[1].ErrorCode != kerr.UnknownTopicOrPartition.Code {
		t.Errorf("got %+v, want a success, and then UNKNOWN_TOPIC_OR_PARTITION", got)
	}
}

func TestDescribeACLsShowsTheGrantsToAnAdmin(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c := startEnforcing(t)
	userKey := c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{
		Write: []string{"shop.*"}, Consume: []string{"orders/a", "orders/b"}, Group: []string{"a%2Cb"},
		Transaction: []string{"app-*"},
	}})
	adminKey, _ := newKey("admin")
	describe := func(key string, name *string) (got []string) {
		w, _ := c.signIn(key)
		res := w.call(&kmsg.DescribeACLsRequest{
			Version: 1, ResourceType: kmsg.ACLResourceTypeAny, ResourceName: name, Operation: kmsg.ACLOperationAny,
			ResourcePatternType: kmsg.ACLResourcePatternTypeMatch, PermissionType: kmsg.ACLPermissionTypeAny,
		}).(*kmsg.DescribeACLsResponse)
		if res.ErrorCode != 0 {
			got = append(got, kerr.TypedErrorForCode(res.ErrorCode).Message)
		}
		for _, r := range res.Resources {
			for _, a := range r.ACLs {
				got = append(
					got,
					fmt.Sprint(
						a.Principal,
						" ",
						a.Operation,
						r.ResourceType,
						r.ResourcePatternType,
						" ",
						r.ResourceName,
					),
				)
			}
		}
		return got
	}
	all := []string{
		"User:app WRITE TOPIC PREFIXED shop.", "User:app READ TOPIC LITERAL orders", "User:app READ GROUP LITERAL a,b",
		"User:app DELETE GROUP LITERAL a,b", "User:app WRITE TRANSACTIONAL_ID PREFIXED app-",
		"User:app DESCRIBE TRANSACTIONAL_ID PREFIXED app-",
	}
	for _, c := range [][2][]string{
		{describe(adminKey, nil), all}, {describe(adminKey, new("shop.carts")), all[:1]},
		{describe(userKey, nil), {"CLUSTER_AUTHORIZATION_FAILED"}},
	} {
		if !slices.Equal(c[0], c[1]) {
			t.Errorf("got %q, want %q", c[0], c[1])
		}
	}
}
