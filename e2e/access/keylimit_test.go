package access

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func textPayload(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }

// readEveryWay returns the values that each read RPC gives, or its error code.
func readEveryWay(ctx context.Context, as caller, f *v1.Filter, encoding v1.Encoding) (results []string) {
	add := func(records []*v1.FetchedRecord, err error) {
		var values []string
		for _, r := range records {
			values = append(values, r.GetValue().GetText())
		}
		slices.Sort(values) // different keys have no order
		if err != nil {
			values = append(values, connect.CodeOf(err).String())
		}
		results = append(results, strings.Join(values, " "))
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	page, err := as.Fetch(ctx, &v1.FetchRequest{Topic: "shop.a", Filter: f, Encoding: encoding})
	add(page.GetRecords(), err)
	last, err := as.ReadLast(ctx, &v1.ReadLastRequest{Topic: "shop.a", Filter: f, Encoding: encoding})
	add(last.GetRecords(), err)
	var first *v1.SubscribeResponse
	stream, err := as.Subscribe(ctx, &v1.SubscribeRequest{Topic: "shop.a", Filter: f, Encoding: encoding})
	if err == nil {
		first, err = stream.Receive()
	}
	add(first.GetPage().GetRecords(), err)
	return results
}

func TestLimitedTokenReadsOnlyItsKeys(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-K5")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	records := []client.Record{{Value: []byte("keyless")}}
	for _, key := range []string{"ann", "ann/1", "ann/2", "anna", "bob", ""} {
		records = append(records, client.Record{Key: []byte(key), Value: []byte(key)})
	}
	check(t, c.sdk(c.adminKey).Produce(t.Context(), "shop.a", records...))
	create := func(limit *v1.ReadKeys) string {
		limit.Topics = []string{"shop.*"}
		return asAdmin(c, caller.CreateToken, &v1.CreateTokenRequest{ReadKeys: limit}).GetToken()
	}
	exact := create(&v1.ReadKeys{Keys: &v1.ReadKeys_Key{Key: textPayload("ann")}})
	empty := create(&v1.ReadKeys{Keys: &v1.ReadKeys_Key{Key: textPayload("")}})
	prefix := create(&v1.ReadKeys{Keys: &v1.ReadKeys_KeyPrefix{KeyPrefix: textPayload("ann/")}})
	const denied, text = "permission_denied", v1.Encoding_TEXT
	for i, read := range []struct {
		token    string
		filter   *v1.Filter
		encoding v1.Encoding
		want     string
	}{
		{exact, &v1.Filter{Key: textPayload("ann")}, text, "ann"},
		{exact, &v1.Filter{Key: textPayload("ann")}, v1.Encoding_RAW, denied},
		{exact, &v1.Filter{Key: textPayload("anna")}, text, denied},
		{exact, &v1.Filter{KeyPrefix: textPayload("ann")}, text, denied},
		{exact, nil, text, denied},
		{empty, nil, text, denied},
		{prefix, &v1.Filter{KeyPrefix: textPayload("ann/")}, text, "ann/1 ann/2"},
		{prefix, &v1.Filter{Key: textPayload("ann/2")}, text, "ann/2"},
		{prefix, &v1.Filter{KeyPrefix: textPayload("ann")}, text, denied},
		{prefix, &v1.Filter{Key: textPayload("bob"), KeyPrefix: textPayload("ann/")}, text, denied},
	} {
		got := readEveryWay(t.Context(), c.as(read.token, 0), read.filter, read.encoding)
		if !slices.Equal(got, slices.Repeat([]string{read.want}, 3)) {
			t.Errorf("read %d: got %q, want %q", i, got, read.want)
		}
	}
	resolve := c.as(exact, 0).ResolveKey
	own, err := resolve(t.Context(), &v1.ResolveKeyRequest{Topic: "shop.a", DecodedKey: textPayload("ann")})
	if err != nil || own.GetRecord() == nil {
		t.Errorf("got %v, %v, want the token's own record", own, err)
	}
	other := &v1.ResolveKeyRequest{Topic: "shop.a", DecodedKey: textPayload("bob")}
	wantCode(t, failure(resolve(t.Context(), other)), connect.CodePermissionDenied)
	wantCode(t, failure(c.as(exact, 0).Poll(t.Context(), &v1.PollRequest{Topic: "shop.a", Group: "g"})),
		connect.CodePermissionDenied)
	for path, want := range map[string]int{
		"shop.a/keys/ann/1": http.StatusOK, "shop.a/keys/ann%2F1": http.StatusOK,
		"shop.a/keys/ann/3": http.StatusNotFound, "shop.a/keys/ann%2F..%2Fbob": http.StatusNotFound,
		"shop.a/keys/bob": http.StatusForbidden, "shop.a/keys/": http.StatusForbidden,
		"bank.a/keys/ann/1": http.StatusForbidden,
	} {
		status, body := c.get(c.Brokers[0].URL()+"/v1/topics/"+path, prefix)
		if status != want || (status == http.StatusOK && !strings.Contains(body, `"ann/1"`)) {
			t.Errorf("%s: got %d %s, want status %d, and the key ann/1 after a success", path, status, body, want)
		}
	}
}

func TestReadKeysIsASpellingOfKeys(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	topics, key := []string{"shop.a"}, textPayload("ann")
	short := &v1.ReadKeys{Topics: topics, Keys: &v1.ReadKeys_Key{Key: key}}
	long := &v1.TokenKeys{Read: &v1.KeySet{Topics: topics, Keys: []*v1.Payload{key}}}
	for _, req := range []*v1.CreateTokenRequest{{ReadKeys: short}, {Keys: long}} {
		holder := c.as(asAdmin(c, caller.CreateToken, req).GetToken(), 0)
		me, err := holder.WhoAmI(t.Context(), &v1.WhoAmIRequest{})
		if err != nil || !proto.Equal(me.GetKeys(), long) || !proto.Equal(me.GetReadKeys(), short) {
			t.Errorf("%v: got %v, %v, want both spellings", req, me, err)
		}
		for _, err := range []error{
			failure(holder.DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "shop.a"})),
			failure(holder.GetTopicStats(t.Context(), &v1.GetTopicStatsRequest{Topics: topics})),
			failure(holder.ListTopics(t.Context(), &v1.ListTopicsRequest{})),
		} {
			wantCode(t, err, connect.CodePermissionDenied)
		}
	}
}

func TestLimitedTokenNeedsALimitAndTheReadGrant(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	user := c.as(c.addUser(&v1.User{Name: "web", Grants: &v1.Grants{Read: []string{"shop.a"}}}), 0)
	topics, key := []string{"shop.a"}, &v1.ReadKeys_Key{Key: textPayload("ann")}
	for _, req := range []*v1.CreateTokenRequest{
		{ReadKeys: &v1.ReadKeys{Topics: topics}},
		{ReadKeys: &v1.ReadKeys{Topics: topics, Keys: &v1.ReadKeys_KeyPrefix{KeyPrefix: textPayload("")}}},
		{ReadKeys: &v1.ReadKeys{Topics: topics, Keys: key}, AllGrants: true},
		{ReadKeys: &v1.ReadKeys{Topics: topics, Keys: key}, Grants: &v1.Grants{Read: topics}},
	} {
		wantCode(t, failure(user.CreateToken(t.Context(), req)), connect.CodeInvalidArgument)
	}
	other := &v1.CreateTokenRequest{ReadKeys: &v1.ReadKeys{Topics: []string{"bank.a"}, Keys: key}}
	wantCode(t, failure(user.CreateToken(t.Context(), other)), connect.CodePermissionDenied)
}

func TestProduceIfNeedsWriteAndReadOfAllKeys(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	asAdmin(c, caller.UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{KeyIndex: new(true)}})
	topics := []string{"shop.a"}
	produce := func(scope *v1.CreateTokenRequest) error {
		as := c.as(asAdmin(c, caller.CreateToken, scope).GetToken(), 0)
		api := malachiv1connect.NewConditionalServiceClient(as.Client)
		return failure(api.ProduceIf(t.Context(), &v1.ProduceIfRequest{
			Topic: "shop.a", Records: []*v1.Record{{Key: textPayload("ann")}},
			Condition: &v1.ProduceIfRequest_IfAbsent{IfAbsent: true},
		}))
	}
	for _, scope := range []*v1.CreateTokenRequest{
		{Grants: &v1.Grants{Write: topics, Read: []string{"shop.b"}}},
		{ReadKeys: &v1.ReadKeys{Topics: topics, Keys: &v1.ReadKeys_Key{Key: textPayload("ann")}}},
	} {
		wantCode(t, produce(scope), connect.CodePermissionDenied)
	}
	check(t, produce(&v1.CreateTokenRequest{Grants: &v1.Grants{Write: topics, Read: topics}}))
}
