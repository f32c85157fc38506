package broker_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// startIndexedTopic starts a cluster with the topic t, and returns a connection to each broker.
func startIndexedTopic(t testing.TB, cluster *testcluster.Cluster) (brokers []*connect.Client) {
	cluster.Start()
	admin := cluster.Client().Admin()
	testcluster.Call(t, admin.UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{KeyIndex: new(true)}})
	testcluster.Call(t, admin.CreateTopic, &v1.CreateTopicRequest{Name: "t", InitialRanges: 2, Nonce: "t"})
	for _, url := range cluster.URLs() {
		brokers = append(brokers, connect.NewClient(connecthttp.NewTransport(http.DefaultClient, url)))
	}
	return brokers
}

// newProduceIf returns a request of a new producer. An empty lastID means if_absent.
func newProduceIf(key, lastID string, values ...string) *v1.ProduceIfRequest {
	req := &v1.ProduceIfRequest{
		Topic: "t", Producer: rand.Text(), Condition: &v1.ProduceIfRequest_IfLastId{IfLastId: lastID},
	}
	if lastID == "" {
		req.Condition = &v1.ProduceIfRequest_IfAbsent{IfAbsent: true}
	}
	for _, value := range values {
		req.Records = append(req.Records, &v1.Record{
			Key:   &v1.Payload{Form: &v1.Payload_Text{Text: key}},
			Value: &v1.Payload{Form: &v1.Payload_Text{Text: value}}, Tombstone: value == "",
		})
	}
	return req
}

// Between two conditional appends, the key's last record is buried under other keys.
func TestProduceIfSucceedsInABusyRange(t *testing.T) {
	t.Parallel()
	cluster := testcluster.New(t, 1)
	api := malachiv1connect.NewConditionalServiceClient(startIndexedTopic(t, cluster)[0])
	others := make([]client.Record, 100)
	for i := range others {
		others[i].Key = fmt.Append(nil, i)
	}
	var writers sync.WaitGroup
	var batches atomic.Int64
	defer writers.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for range 4 {
		c := cluster.Client()
		writers.Go(func() {
			for c.Produce(ctx, "t", others...) == nil && ctx.Err() == nil {
				batches.Add(1)
			}
		})
	}
	last := ""
	for range 20 {
		goal := batches.Load() + 40
		testwait.Until(t, "other keys are written", func() bool { return batches.Load() >= goal })
		last = testcluster.Call(t, api.ProduceIf, newProduceIf("k", last, "v")).GetIds()[0]
	}
}

func TestProduceIfOverJSON(t *testing.T) {
	t.Parallel()
	cluster := testcluster.New(t, 1)
	startIndexedTopic(t, cluster)
	for _, c := range []struct{ value, want string }{
		{`{"json":0.12345678901234567890123}`, `INVALID_JSON_NUMBER`},
		{`{"json":{"n":1}}`, `"ids": ?\["[\w-]+"\]`},
		{`{"json":{"n":2}}`, `"failed_precondition".*"last_id": ?"[\w-]+"`},
	} {
		res, err := http.Post(cluster.URLs()[0]+malachiv1connect.ConditionalServiceProduceIfProcedure,
			"application/json",
			strings.NewReader(`{"topic":"t","ifAbsent":true,"records":[{"key":{"text":"k"},"value":`+c.value+`}]}`))
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(res.Body)
		res.Body.Close()
		if !regexp.MustCompile(c.want).Match(body) {
			t.Errorf("%s: got %s, want %s", c.value, body, c.want)
		}
	}
}

// BenchmarkProduceIf compares the median latencies of ProduceIf and Produce on three broker
// processes, for keys in the open segment. The calls alternate. Use -benchtime 3000x.
func BenchmarkProduceIf(b *testing.B) {
	brokers := startIndexedTopic(b, testcluster.NewProcesses(b, 3, testhost.Binary(b)))
	for _, keys := range []int{1, 100} {
		b.Run(fmt.Sprint("keys=", keys), func(b *testing.B) {
			producer, last := rand.Text(), make([]string, keys)
			var plain, conditional []float64
			for i := 0; b.Loop(); i++ {
				conn, value := brokers[i%len(brokers)], strings.Repeat("v", 100)
				req := newProduceIf(fmt.Sprint(producer, i%keys), last[i%keys], value)
				req.Producer, req.Sequence = producer, uint64(i)
				other := &v1.ProduceRequest{
					Topic: "t", Producer: producer + "-plain", Sequence: uint64(i),
					Records: newProduceIf(fmt.Sprint(i), "", value).GetRecords(),
				}
				began := time.Now()
				res := testcluster.Call(b, malachiv1connect.NewConditionalServiceClient(conn).ProduceIf, req)
				conditional, began = append(conditional, time.Since(began).Seconds()), time.Now()
				testcluster.Call(b, malachiv1connect.NewProduceServiceClient(conn).Produce, other)
				plain, last[i%keys] = append(plain, time.Since(began).Seconds()), res.GetIds()[0]
			}
			slices.Sort(plain)
			slices.Sort(conditional)
			b.ReportMetric(1000*conditional[b.N/2], "ms/ProduceIf")
			b.ReportMetric(conditional[b.N/2]/plain[b.N/2], "ProduceIf/Produce")
		})
	}
}
