package access

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

var refusedLine = regexp.MustCompile(
	`(?m)^malachi_calls_refused_total\{limit="(.*)",method="(?:.*/)?(.*)",reason="(.*)",topic="(.*)",user="(.*)"\} (\d+)$`,
)

// countRefusals returns the nonzero series by "method reason limit topic user", without empty
// words.
func (c *cluster) countRefusals() map[string]int {
	counts := map[string]int{}
	_, page := c.get("http://"+c.Brokers[0].Ops+"/metrics", c.adminKey)
	for _, m := range refusedLine.FindAllStringSubmatch(page, -1) {
		if n, _ := strconv.Atoi(m[6]); n > 0 {
			counts[strings.Join(strings.Fields(fmt.Sprintln(m[2], m[3], m[1], m[4], m[5])), " ")] += n
		}
	}
	return counts
}

func (c *cluster) post(path, credential, body string, headers ...string) {
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, c.Brokers[0].URL()+path,
		strings.NewReader(body))
	check(c.t, err)
	for _, header := range headers {
		name, value, _ := strings.Cut(header, ": ")
		req.Header.Set(name, value)
	}
	res, err := bearer{c.http, credential}.RoundTrip(req)
	check(c.t, err)
	check(c.t, res.Body.Close())
}

func TestEveryRefusalIsCountedOnce(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-N4")
	c, ctx := newCluster(t, testcluster.New(t, 1)), t.Context()
	c.Brokers[0].Kafka = testport.Reserve(t, 1)[0]
	c.Start()
	c.addTopics("shop.a", "other")
	key := c.addUser(tenant("shop"))
	slow := c.as(c.addUser(&v1.User{
		Name: "slow", Grants: tenant("shop").GetGrants(), Limits: &v1.UserLimits{WriteBytesPerSecond: 1 << 10},
	}), 0)
	kafka, err := kgo.NewClient(kgo.SeedBrokers(c.Brokers[0].Kafka), kgo.ClientID("billing"),
		kgo.SASL(plain.Auth{User: "shop", Pass: key}.AsMechanism()))
	check(t, err)
	defer kafka.Close()
	listOffsets := func(topic string) {
		req := kmsg.NewPtrListOffsetsRequest()
		req.Topics = []kmsg.ListOffsetsRequestTopic{{
			Topic: topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: -2, CurrentLeaderEpoch: -1}},
		}}
		check(t, failure(kafka.SeedBrokers()[0].Request(ctx, req)))
	}
	write := func(who caller, topic string, size int) func() {
		return func() { _, _ = who.Produce(ctx, record(topic, strings.Repeat("x", size))) }
	}
	const fetch, asJSON = "/malachi.v1.FetchService/Fetch", "Content-Type: application/json"
	base, want := c.Brokers[0].URL(), c.countRefusals()
	for _, step := range []struct {
		series string // "" if nothing is refused
		call   func()
	}{
		{"", func() { check(t, c.sdk(key).Produce(ctx, "shop.a", client.Record{Value: []byte("v")})) }},
		{"", func() { c.get(base+"/favicon.ico", "") }},
		{"", write(slow, "shop.a", 500<<10)},
		{"Produce OVERLOADED write_bytes_per_second slow", write(slow, "shop.a", 1)},
		{"Produce PERMISSION_DENIED other shop", write(c.as(key, 0), "other", 1)},
		{"Produce PERMISSION_DENIED other shop", write(c.as(key, 0, connecthttp.WithGRPC()), "other", 1)},
		{"Produce PERMISSION_DENIED other shop", write(c.as(key, 0, connecthttp.WithGRPCWeb()), "other", 1)},
		{"Produce UNAUTHENTICATED anonymous", write(c.as("", 0), "shop.a", 1)},
		{"Produce TOPIC_NOT_FOUND _missing shop", write(c.as(key, 0), "shop.typo", 1)},
		{"Produce LIMIT_EXCEEDED record_bytes shop.a shop", write(c.as(key, 0), "shop.a", 2<<20)},
		{"records PERMISSION_DENIED other shop", func() { c.post("/v1/topics/other/records", key, "{}", asJSON) }},
		{"events INVALID_CURSOR shop.a shop", func() { c.get(base+"/v1/topics/shop.a/events?key=k&cursor=x", key) }},
		{"Fetch INVALID_ARGUMENT shop", func() { c.post(fetch, key, "{", asJSON) }},
		{"_others INVALID_ARGUMENT", func() { c.post(fetch, key, "{}", "Content-Type: text/csv") }},
		{"ListOffsets PERMISSION_DENIED other shop", func() { listOffsets("other") }},
		{"ListOffsets ELASTIC_TOPIC shop.a shop", func() { listOffsets("shop.a") }},
	} {
		step.call()
		if step.series != "" {
			want[step.series]++
		}
	}
	// A call is counted just after its response. A connection serves its Kafka requests in order.
	check(t, failure(kafka.SeedBrokers()[0].Request(ctx, kmsg.NewPtrApiVersionsRequest())))
	// These need no wait, because an HTTP response without a body is sent after its handler.
	for _, series := range []string{"_others INVALID_ARGUMENT", "ListOffsets ELASTIC_TOPIC shop.a shop"} {
		if got := c.countRefusals()[series]; got != want[series] {
			t.Fatalf("%s has %v refusals, want %v", series, got, want[series])
		}
	}
	testwait.Value(t, "the metrics have each refusal once", func() (any, error) {
		if got := c.countRefusals(); !maps.Equal(got, want) {
			return nil, fmt.Errorf("got %v, want %v", got, want)
		}
		return want, nil
	})

	health := asAdmin(c, caller.GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true}).GetHealth()
	first := health.GetRefusals()[0]
	if first.GetClientId() != "billing" || first.GetAdvice() != "malachi topic update shop.a --kafka-partitions 1" {
		t.Errorf("the first refusal is %v, want that of the Kafka consumer", first)
	}
	if !strings.Contains(health.GetSummary(), "including 8 writes") {
		t.Errorf("the summary is %q", health.GetSummary())
	}
}

func TestHealthShowsAProducerThatCannotLookUpItsTopic(t *testing.T) {
	t.Parallel()
	c := newCluster(t, testcluster.New(t, 1))
	c.Start()
	c.addTopics("other")
	err := c.sdk(c.addUser(tenant("shop"))).Produce(t.Context(), "other", client.Record{})
	if !errors.Is(err, client.ErrPermissionDenied) {
		t.Fatalf("got %v, want a denial", err)
	}
	isOfProducer := func(r *v1.RefusedCalls) bool { return r.GetUser() == "shop" && r.GetTopic() == "other" }
	testwait.NoError(t, "the health has the refusal", func() error {
		health := asAdmin(c, caller.GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true}).GetHealth()
		isListed := slices.ContainsFunc(health.GetRefusals(), isOfProducer)
		if !isListed || !strings.Contains(health.GetSummary(), "have refused") {
			return fmt.Errorf("the health is %v", health)
		}
		return nil
	})
}
