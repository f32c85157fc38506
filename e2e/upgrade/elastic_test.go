package upgrade

import (
	"fmt"
	"net/http"
	"testing"

	connectrpc "connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The frozen topic "elastic" has what feature level 3 added: splits, merges, a
// consumer group and producer tables.
const (
	elasticRecords = 70 // in the bucket
	groupProcessed = 50
)

func writeElasticTopic(t *testing.T, b *broker, binary string) {
	b.malachi(binary, "topic", "create", "elastic", "--policy", "keep")
	sendBatch(t, b, 3, 0, elasticRecords/2)
	b.malachi(binary, "topic", "update", "elastic", "--ranges", "4")
	sendBatch(t, b, 1, elasticRecords/2, elasticRecords)
	b.malachi(binary, "topic", "update", "elastic", "--ranges", "2")
	b.malachi(binary, "consume", "elastic", "--group", "billing", "-n", fmt.Sprint(groupProcessed))
}

// sendBatch sends the only batch of a producer, and reports whether it was a duplicate.
func sendBatch(t *testing.T, b *broker, producer byte, from, to int) bool {
	t.Helper()
	var builder batch.Builder
	for n := from; n < to; n++ {
		r := record("elastic", n)
		headers := []batch.RecordHeader{{Key: []byte("n"), Value: r.Headers[0].Value}}
		if err := builder.Add(&batch.Record{Key: r.Key, Value: r.Value, Headers: headers, Time: 1}, 0); err != nil {
			t.Fatal(err)
		}
	}
	data, err := builder.Build(nil, batch.Options{Producer: storage.ProducerID{producer}, Sequence: 1})
	if err != nil {
		t.Fatal(err)
	}
	api := malachiv1connect.NewProduceServiceClient(connectrpc.NewClient(connecthttp.NewTransport(http.DefaultClient,
		b.URL())))
	res, err := api.Produce(t.Context(), &v1.ProduceRequest{Topic: "elastic", Batches: [][]byte{data}})
	if err != nil || res.GetResults()[0].GetError() != nil {
		t.Fatal(res, err)
	}
	return res.GetResults()[0].GetDuplicate()
}

func checkElasticTopic(t *testing.T, c *client.Client, want int) {
	t.Helper()
	if got, _ := read(t, c, "elastic", client.Earliest()); got != want {
		t.Errorf("elastic holds %d records, want %d", got, want)
	}
	member, err := c.ConsumeGroup("elastic", "billing", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	processed := groupProcessed
	for _, err := range member.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		processed++
	}
	if err := member.Leave(t.Context()); err != nil || processed != want {
		t.Errorf("the group has processed %d records, want %d: %v", processed, want, err)
	}
}

func readLevel(t *testing.T, c *client.Client) int32 {
	t.Helper()
	status, err := c.Admin().GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return status.GetLevel()
}
