package access

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
)

func transactRequest(producer, value string, topics ...string) *v1.TransactRequest {
	req := &v1.TransactRequest{Producer: producer, Sequence: 1}
	for _, topic := range topics {
		req.Writes = append(req.Writes, &v1.TopicWrite{Topic: topic, Records: record(topic, value).GetRecords()})
	}
	return req
}

// transact returns the first result that is final.
func (c *cluster) transact(credential string, req *v1.TransactRequest) (final *client.Error) {
	testwait.Until(c.t, "the transaction has a result", func() bool {
		final = client.AsError("transact", failure(c.as(credential, 0).Transact(c.t.Context(), req)))
		return final == nil || !final.Temporary()
	})
	return final
}

func (c *cluster) wantRecords(topic string, want int) {
	c.t.Helper()
	if got := asAdmin(c, caller.Fetch, &v1.FetchRequest{Topic: topic}).GetRecords(); len(got) != want {
		c.t.Errorf("%s has %d records, want %d", topic, len(got), want)
	}
}

func TestTransactNeedsTheGrantOfEachPart(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	c := startCluster(t, 1)
	c.addTopics("shop.a", "shop.in", "bank.a")
	key := c.addUser(&v1.User{Name: "shop", Grants: &v1.Grants{
		Write: []string{"shop.*"}, Consume: []string{"shop.in/g"}, Transaction: []string{"relay-*", "a%2Cb"},
	}})
	token, err := c.as(key, 0).CreateToken(t.Context(), &v1.CreateTokenRequest{
		Grants: &v1.Grants{Write: []string{"shop.a"}, Transaction: []string{"relay-2"}},
	})
	check(t, err)
	at := func(topic, group string) *v1.TransactRequest {
		req := transactRequest("", "v", "shop.a")
		req.Position = &v1.TransactPosition{Topic: topic, Group: group}
		return req
	}
	for _, test := range []struct {
		credential string
		req        *v1.TransactRequest
		lacks      string
	}{
		{key, transactRequest("~p", "v", "shop.a", "bank.a"), "write bank.a"},
		{key, at("shop.in", "other"), "consume shop.in/other"},
		{key, at("bank.a", "g"), "consume bank.a/g"},
		{key, transactRequest("other, 1", "v", "shop.a"), "transaction other%2C%201"},
		{token.GetToken(), transactRequest("relay-1", "v", "shop.a"), "transaction relay-1"},
		{token.GetToken(), transactRequest("relay-2", "v", "shop.a"), ""},
		{key, transactRequest("relay-1", "v", "shop.a"), ""},
		{key, transactRequest("a,b", "v", "shop.a"), ""},
		{key, transactRequest("~p", "v", "shop.a"), ""},
	} {
		if e := c.transact(test.credential, test.req); (e == nil) != (test.lacks == "") ||
			(e != nil && (!e.Is(client.ErrPermissionDenied) || e.Metadata["grant"] != test.lacks)) {
			t.Errorf("%v: got %#v, want a denial for %q", test.req, e, test.lacks)
		}
	}
	c.wantRecords("shop.a", 4)
	c.wantRecords("bank.a", 0)
	_, err = c.sdk(key).OpenProducer(t.Context(), "relay-1")
	check(t, err)
	if _, err = c.sdk(key).OpenProducer(t.Context(), "other"); !errors.Is(err, client.ErrPermissionDenied) {
		t.Errorf("reading another producer: %v", err)
	}

	// A member needs no grant for its own producer.
	asAdmin(c, caller.Produce, record("shop.in", "v"))
	key = c.addUser(&v1.User{Name: "worker", Grants: &v1.Grants{
		Write: []string{"bank.a"}, Consume: []string{"shop.in/g"},
	}})
	m, err := c.sdk(key).ConsumeGroup("shop.in", "g", client.GroupConfig{ExitAtEnd: true})
	check(t, err)
	check(t, m.Process(t.Context(), func(_ context.Context, batch []client.Record, out *client.Output) error {
		out.Add("bank.a", batch...)
		return nil
	}))
	c.wantRecords("bank.a", 1)
}

func TestPrivateProducersOfTwoUsersDoNotMeet(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	grants := &v1.Grants{Write: []string{"shop.a"}, Transaction: []string{"*"}}
	ann, bob := c.addUser(&v1.User{Name: "ann", Grants: grants}), c.addUser(&v1.User{Name: "bob", Grants: grants})
	for _, key := range []string{ann, bob} {
		p, err := c.sdk(key).OpenProducer(t.Context(), "~p")
		if err != nil || p.Sequence() != 0 {
			t.Fatalf("want a new producer: %+v, %v", p, err)
		}
		check(t, p.Transact(t.Context(), client.Write{Topic: "shop.a", Records: make([]client.Record, 1)}))
	}
	c.wantRecords("shop.a", 2)
	ids := asAdmin(c, caller.ListTransactions, &v1.ListTransactionsRequest{All: true}).GetTransactions()
	if len(ids) != 2 {
		t.Fatalf("want two IDs: %v", ids)
	}
	for _, id := range ids {
		req := transactRequest(id.GetId(), "v", "shop.a")
		req.Sequence = 2
		if e := c.transact(bob, req); e == nil || !e.Is(client.ErrInvalid) {
			t.Errorf("with the full ID %s: %v", id.GetId(), e)
		}
	}
}

func TestEachCallerFindsOnlyItsPrivateProducer(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("a")
	grants := &v1.Grants{Write: []string{"a"}}
	credentials := []string{c.addUser(&v1.User{Name: "web", Grants: grants})}
	for _, subject := range []string{"ann", "bob"} {
		token, err := c.as(credentials[0], 0).
			CreateToken(t.Context(), &v1.CreateTokenRequest{Grants: grants, Subject: subject})
		check(t, err)
		credentials = append(credentials, token.GetToken())
	}
	for i, credential := range credentials {
		for sequence := range uint64(2) {
			p, err := c.sdk(credential).OpenProducer(t.Context(), "~app")
			check(t, err)
			if p.Sequence() != sequence {
				t.Fatalf("caller %d has sequence %d, want %d", i, p.Sequence(), sequence)
			}
			check(t, p.Transact(t.Context(), client.Write{Topic: "a", Records: []client.Record{{Value: []byte("v")}}}))
		}
	}
	c.wantRecords("a", 6)
}

func TestOperatorCallsOnTransactionsAreAudited(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	admin := c.as(c.adminKey, 0)
	_, _ = admin.AbortTransaction(t.Context(), &v1.AbortTransactionRequest{Id: "stuck-1", Serial: 1})
	_, _ = admin.GiveUpTransaction(t.Context(), &v1.GiveUpTransactionRequest{Id: "stuck-1", Serial: 1})
	audited := 0
	for line := range strings.Lines(c.Brokers[0].Log.String()) {
		if strings.Contains(line, "administrative call") && strings.Contains(line, "stuck-1") {
			audited++
		}
	}
	if audited != 2 {
		t.Errorf("%d of 2 calls are audited with their ID", audited)
	}
}

// The staging topic has the records of all users, whether they are committed or not.
func TestNoCallReachesTheStagingTopic(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	const staging = transaction.StagingTopic
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	if e := c.transact(c.adminKey, transactRequest("p", "v", "shop.a")); e != nil {
		t.Fatal(e)
	}
	star := []string{"*"}
	everything := c.addUser(&v1.User{Name: "everything", Grants: &v1.Grants{
		Write: star, Read: star, Consume: []string{"*/*"}, Manage: star, Group: star, Transaction: star,
	}})
	// Operators need the first two, the third names topics in a bucket, and the fourth only
	// evaluates grants. None returns records.
	exempt := []protoreflect.Name{"ListSegments", "ResolveSegment", "PlanRestore", "WhoAmI"}
	position := transactRequest("", "v", "shop.a")
	position.Position = &v1.TransactPosition{Topic: staging, Group: "g"}
	for _, who := range []struct {
		mode       v1.AccessMode
		credential string
	}{{v1.AccessMode_ENFORCE, everything}, {v1.AccessMode_ENFORCE, c.adminKey}, {v1.AccessMode_OPEN, ""}} {
		c.setMode(who.mode)
		as := c.as(who.credential, 0)
		for _, m := range publicMethods() {
			fields := m.Input().Fields()
			if (fields.ByName("topic") == nil && fields.ByName("topics") == nil &&
				(fields.ByName("name") == nil || !strings.HasSuffix(string(m.Name()), "Topic"))) ||
				slices.Contains(exempt, m.Name()) {
				continue
			}
			err := as.callAbout(t.Context(), m, staging)
			if e := client.AsError("call", err); e == nil ||
				(e.Reason != v1.Reason_INVALID_TOPIC_NAME && !e.Is(client.ErrPermissionDenied)) {
				t.Errorf("%v, %s: got %v, want INVALID_TOPIC_NAME or a denial", who.mode, m.Name(), err)
			}
		}
		for _, req := range []*v1.TransactRequest{transactRequest("~q", "v", "shop.a", staging), position} {
			if e := c.transact(who.credential, req); e == nil || e.Reason != v1.Reason_INVALID_TOPIC_NAME {
				t.Errorf("%v, %v: got %v, want INVALID_TOPIC_NAME", who.mode, req, e)
			}
		}
		for _, route := range []string{"POST /v1/topics/" + staging + "/records", "POST /v1/logs"} {
			method, path, _ := strings.Cut(route, " ")
			req, err := http.NewRequestWithContext(
				t.Context(),
				method,
				c.Brokers[0].URL()+path,
				strings.NewReader("{}"),
			)
			check(t, err)
			req.Header = http.Header{"Content-Type": {"application/json"}, rpc.TopicHeader: {staging}}
			res, err := bearer{c.http, who.credential}.RoundTrip(req)
			check(t, err)
			check(t, res.Body.Close())
			if res.StatusCode != http.StatusBadRequest {
				t.Errorf("%v, %s: status %d", who.mode, route, res.StatusCode)
			}
		}
		topics, err := as.ListTopics(t.Context(), &v1.ListTopicsRequest{})
		if err != nil || len(topics.GetTopics()) != 1 {
			t.Errorf("%v: want only shop.a: %v, %v", who.mode, topics, err)
		}
	}
	if len(asAdmin(c, caller.ListSegments, &v1.ListSegmentsRequest{Topic: staging}).GetSegments()) == 0 {
		t.Error("an operator sees no staging segment")
	}
}
