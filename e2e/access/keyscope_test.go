package access

import (
	"crypto/rand"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

var shopTopics = []string{"shop.a"}

// addChatUser returns the key of a user that can read and write shop.a.
func (c *cluster) addChatUser(name string) string {
	return c.addUser(&v1.User{Name: name, Grants: &v1.Grants{Read: shopTopics, Write: shopTopics}})
}

// createPageToken returns a token that reads news, and reads and writes the subject's keys.
func (c *cluster) createPageToken(key, subject string, broker int) string {
	own := []*v1.Payload{textPayload(subject + "/")}
	return testcluster.Call(c.t, c.as(key, broker).CreateToken, &v1.CreateTokenRequest{
		Subject: subject, Keys: &v1.TokenKeys{
			Read:  &v1.KeySet{Topics: shopTopics, KeyPrefixes: own, Keys: []*v1.Payload{textPayload("news")}},
			Write: &v1.KeySet{Topics: shopTopics, KeyPrefixes: own},
		},
	}).GetToken()
}

// listStored returns the key and the headers of each record of shop.a.
func (c *cluster) listStored() (out []string) {
	req := &v1.ReadLastRequest{Topic: "shop.a", Encoding: v1.Encoding_TEXT}
	for _, r := range asAdmin(c, caller.ReadLast, req).GetRecords() {
		text := r.GetKey().GetText()
		for _, h := range r.GetHeaders() {
			text += fmt.Sprintf(" %s=%s", h.GetKey(), h.GetValue().GetText())
		}
		out = append(out, text)
	}
	return out
}

func (c *cluster) postRecords(credential, query, body string) int {
	url := c.Brokers[0].URL() + "/v1/topics/shop.a/records?" + query
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, url, strings.NewReader(body))
	check(c.t, err)
	res, err := bearer{c.http, credential}.RoundTrip(req)
	check(c.t, err)
	check(c.t, res.Body.Close())
	return res.StatusCode
}

// writeEveryWay returns the errors of the RPCs that write records.
func (c caller) writeEveryWay(t *testing.T, records ...*v1.Record) []error {
	writes := []*v1.TopicWrite{{Topic: "shop.a", Records: records}}
	return []error{
		failure(c.Produce(t.Context(), &v1.ProduceRequest{Topic: "shop.a", Records: records})),
		failure(c.Produce(t.Context(), &v1.ProduceRequest{
			Topic: "shop.a", Records: records, Producer: rand.Text(), Sequence: 1, AfterSequence: new(uint64(0)),
			AllowPartial: true,
		})),
		failure(c.Transact(t.Context(), &v1.TransactRequest{Writes: writes})),
	}
}

func TestTokenWritesOnlyItsKeys(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E7")
	c := startCluster(t, 1)
	asAdmin(c, caller.CreateTopic, &v1.CreateTopicRequest{Name: "shop.a", KafkaPartitions: 2})
	token := c.createPageToken(c.addChatUser("web"), "ann", 0)
	page, own := c.as(token, 0), textPayload("ann/1")
	for _, r := range []*v1.Record{
		{Key: textPayload("ben/1")}, {Key: textPayload("ann")}, {Key: textPayload("news")}, {Key: textPayload("")}, {},
		{Key: own, Tombstone: true}, {Key: own, ToPartition: new(int32(0))},
	} {
		for _, err := range page.writeEveryWay(t, &v1.Record{Key: own}, r) {
			wantCode(t, err, connect.CodePermissionDenied)
		}
	}
	for _, query := range []string{"", "key=ben/1", "key_field=k", "key_field=k&on_error=skip"} {
		if status := c.postRecords(token, query, `{"k":"ann/1"}`+"\n"+`{"k":"ben/1"}`); status != http.StatusForbidden {
			t.Errorf("%q: got status %d, want 403", query, status)
		}
	}
	open := strings.Fields("Produce GetRoutes GetCursor GetSchema EncodeJson ResolveKey WhoAmI")
	for _, m := range publicMethods() {
		code := c.denialOf(func() error { return page.callAbout(t.Context(), m, "shop.a") })
		if isOpen := code == 0; isOpen != slices.Contains(open, string(m.Name())) {
			t.Errorf("%s: got %v, want it open: %t", m.Name(), code, !isOpen)
		}
	}
	if got := c.listStored(); len(got) > 0 {
		t.Errorf("the refused writes have stored %q", got)
	}
	isOfRecord := func(d *v1.Denial) bool { return strings.Contains(d.GetMessage(), "cannot write tombstones") }
	if status := asAdmin(
		c,
		caller.GetAccessStatus,
		&v1.GetAccessStatusRequest{},
	); !slices.ContainsFunc(
		status.Denials,
		isOfRecord,
	) {
		t.Errorf("the access status lacks the denial of the tombstone: %v", status)
	}
}

func TestOnlyTheBrokerAndAPIKeysNameTheSubjectOfARecord(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E8")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	key := c.addChatUser("web")
	page := c.createPageToken(key, "ann", 0)
	wide := testcluster.Call(t, c.as(key, 0).CreateToken, &v1.CreateTokenRequest{AllGrants: true, Subject: "eve"})
	record := &v1.Record{Key: textPayload("ann/1"), Headers: []*v1.Header{
		{Key: "Malachi-Subject", Value: textPayload("ben")}, {Key: "other", Value: textPayload("1")},
		{Key: "malachi-subject", Value: textPayload("ben")},
	}}
	var want []string
	for _, writer := range [][2]string{
		{page, "ann/1 other=1 malachi-subject=ann"}, {wide.GetToken(), "ann/1 other=1"},
		{key, "ann/1 Malachi-Subject=ben other=1 malachi-subject=ben"},
	} {
		for i, err := range c.as(writer[0], 0).writeEveryWay(t, record) {
			if isTransaction := i == 2; isTransaction && writer[0] == page {
				wantCode(t, err, connect.CodePermissionDenied)
				continue
			}
			check(t, err)
			want = append(want, writer[1])
		}
	}
	c.postRecords(page, "key=ann/2", "text")
	c.setMode(v1.AccessMode_OPEN) // an application runs unchanged on a development broker
	c.postRecords(c.createPageToken("", "dev", 0), "key=ann/3", "text")
	want = append(want, "ann/2 malachi-subject=ann", "ann/3 malachi-subject=dev")
	if got := c.listStored(); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func (c caller) follow(t *testing.T, keys ...string) (receive func() (*v1.FollowResponse, error)) {
	req := &v1.FollowRequest{Topic: "shop.a", Encoding: v1.Encoding_TEXT}
	for _, key := range keys {
		req.Keys = append(req.Keys, textPayload(key))
	}
	stream, err := api.NewFeedServiceClient(c.Client).Follow(t.Context(), req)
	check(t, err)
	return stream.Receive
}

func TestFeedOfSeveralKeysNeedsEachOfThem(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-K5")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	token := c.createPageToken(c.addChatUser("web"), "ann", 0)
	page := c.as(token, 0)
	check(t, failure(page.follow(t, "news", "ann/1")()))
	for _, keys := range [][]string{{"ben/1", "news"}, {"news", "ben/1"}, {"news", "", "ann/1"}} {
		wantCode(t, failure(page.follow(t, keys...)()), connect.CodePermissionDenied)
	}
	events := c.Brokers[0].URL() + "/v1/topics/shop.a/events?key=news&key=ann/1&token=" + token
	if status, body := c.get(events, ""); status != http.StatusForbidden {
		t.Errorf("a token that writes, in a URL: got %d %s, want 403", status, body)
	}
}

func TestRevocationEndsTheStreamsOfOneSubjectOnEveryBroker(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E9")
	c := startCluster(t, 3)
	c.addTopics("shop.a")
	web, other := c.addChatUser("web"), c.addChatUser("other")
	revoked := c.createPageToken(web, "ann", 0)
	spared := []string{c.createPageToken(web, "ben", 0), c.createPageToken(other, "ann", 0)}
	var streams []func() (*v1.FollowResponse, error)
	for broker := range c.Brokers {
		streams = append(streams, c.as(revoked, broker).follow(t, "news", "ann/1"))
		check(t, failure(streams[broker]()))
	}
	ofWeb := &v1.RevokeSubjectRequest{User: "web", Subject: "ann"}
	for _, credential := range []string{other, revoked} {
		wantCode(t, failure(c.as(credential, 0).RevokeSubject(t.Context(), ofWeb)), connect.CodePermissionDenied)
	}
	unnamed := &v1.RevokeSubjectRequest{Subject: "ann"}
	wantCode(t, failure(c.as(c.adminKey, 0).RevokeSubject(t.Context(), unnamed)), connect.CodeInvalidArgument)
	refused := c.countRefusals()
	testcluster.Call(t, c.as(web, 1).RevokeSubject, unnamed)
	check(t, c.sdk(c.adminKey).Produce(t.Context(), "shop.a", client.Record{Key: []byte("news")}))
	for broker, receive := range streams {
		m, err := receive()
		for err == nil && m.GetHeartbeat() {
			m, err = receive()
		}
		if err == nil || !strings.Contains(err.Error(), "revoked") {
			t.Errorf("broker %d: got %v, %v; want the stream to end", broker, m, err)
		}
		if broker == 0 && !maps.Equal(refused, c.countRefusals()) {
			t.Errorf("a logout counts as a refused call: %v", c.countRefusals())
		}
		for _, token := range append(spared, c.createPageToken(web, "ann", broker)) {
			check(t, failure(c.as(token, (broker+1)%3).follow(t, "news")()))
		}
	}
}

func TestVisitorCannotRaiseAnIngestionAlert(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	key := c.addChatUser("web")
	for want, credential := range []string{c.createPageToken(key, "ann", 0), key} {
		if status := c.postRecords(credential, "key=ann/1&unknown=1", "hello"); status != http.StatusBadRequest {
			t.Fatalf("got the status %d", status)
		}
		if got := c.metric("malachi_ingest_refused_requests_total", "invalid"); int(got) != want {
			t.Errorf("%v requests are counted, want %d", got, want)
		}
	}
	// Admission refuses this request.
	revoked := c.createPageToken(key, "ann", 0)
	testcluster.Call(t, c.as(key, 0).RevokeSubject, &v1.RevokeSubjectRequest{Subject: "ann"})
	status := c.postRecords(revoked, "key=ann/1", "hello")
	if got := c.metric(
		"malachi_ingest_refused_requests_total",
		"denied",
	); status != http.StatusUnauthorized ||
		got > 0 {
		t.Errorf("a revoked token gets the status %d, and is counted %v times", status, got)
	}
}

func TestTokenThatWritesKeysNeedsASubjectAndItsUsersGrants(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	reader := c.as(c.addUser(&v1.User{Name: "reader", Grants: &v1.Grants{Read: shopTopics}}), 0)
	web, set := c.as(c.addChatUser("web"), 0), &v1.KeySet{Topics: shopTopics, Keys: []*v1.Payload{textPayload("a")}}
	for _, req := range []*v1.CreateTokenRequest{
		{Keys: &v1.TokenKeys{}},
		{Keys: &v1.TokenKeys{Write: set}},
		{Keys: &v1.TokenKeys{Read: set}, AllGrants: true},
		{Keys: &v1.TokenKeys{Read: &v1.KeySet{Topics: shopTopics}}},
		{Keys: &v1.TokenKeys{Read: &v1.KeySet{Keys: set.Keys}}},
		{Keys: &v1.TokenKeys{Read: &v1.KeySet{Topics: shopTopics, KeyPrefixes: []*v1.Payload{textPayload("")}}}},
	} {
		wantCode(t, failure(web.CreateToken(t.Context(), req)), connect.CodeInvalidArgument)
	}
	writes := &v1.CreateTokenRequest{Subject: "ann", Keys: &v1.TokenKeys{Write: set}}
	wantCode(t, failure(reader.CreateToken(t.Context(), writes)), connect.CodePermissionDenied)
}
