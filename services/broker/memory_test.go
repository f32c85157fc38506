package broker_test

import (
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/broker/memory"
)

func TestTheSmallestBrokerServesTheLargestRequests(t *testing.T) {
	t.Parallel()
	cluster := testcluster.New(t, 1)
	cluster.Brokers[0].Memory = memory.Minimum
	cluster.ClientConfig.MaxBatchBytes = 7 << 20
	cluster.Start()
	c := cluster.Client()
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", Nonce: "t"})
	records, random := make([]client.Record, 7), rand.NewChaCha8([32]byte{})
	for i := range records {
		records[i] = client.Record{Key: []byte("k"), Value: make([]byte, 1e6)}
		random.Read(records[i].Value[:9e5]) // so that the batch is large, and also compressed
	}
	if err := c.Produce(t.Context(), "t", records...); err != nil {
		t.Fatal(err)
	}
	for _, call := range []struct {
		path, body, text string
	}{
		{malachiv1connect.FetchServiceFetchProcedure, `{"topic":"t","maxBytes":8388608}`, `"records"`},
		{"/v1/topics/t/records", strings.Repeat(`"`+strings.Repeat("x", 1<<19-3)+"\"\n", 128), "128"},
		{"/v1/logs", `{"resourceLogs":[` + strings.Repeat("{},", 600_000) + "{}]}", "{}"},
	} {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, cluster.Brokers[0].URL()+call.path,
			strings.NewReader(call.body))
		req.Header = http.Header{"Content-Type": {"application/json"}, rpc.TopicHeader: {"t"}}
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		text, _ := io.ReadAll(res.Body)
		res.Body.Close()
		if res.StatusCode != http.StatusOK || !strings.Contains(string(text), call.text) {
			t.Errorf("%s: got %s, want status OK and the text %q: %.300s", call.path, res.Status, call.text, text)
		}
	}
}
