package broker_test

import (
	"fmt"
	"net/http"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testwait"
)

func (h *filterHistory) enableKeyIndex() {
	h.check(h.c.Admin().UpdatePolicy(h.t.Context(), &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{KeyIndex: new(true)},
	}))
}

func (h *filterHistory) awaitKeyIndex() {
	testwait.Until(h.t, "the key index is complete", func() bool {
		stats, err := h.c.Admin().GetTopicStats(h.t.Context(), &v1.GetTopicStatsRequest{Topics: []string{h.topic}})
		return err == nil && stats.GetTopics()[0].UnindexedOffsets != nil &&
			stats.GetTopics()[0].GetUnindexedOffsets() == 0
	})
}

// The topic has 3 MB in sealed and open segments, and every broker reads from the others' indexes.
func TestKeyIndexReplacesTheScanOnEveryBroker(t *testing.T) {
	t.Parallel()
	cluster := testcluster.New(t, 3)
	cluster.Start()
	h, ctx := &filterHistory{t: t, c: cluster.Client(), topic: "t"}, t.Context()
	testwait.Value(t, "the topic exists", func() (*v1.CreateTopicResponse, error) {
		return h.c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: "t"})
	})
	for i := range 60 {
		records := make([]client.Record, 500)
		for k := range records {
			records[k] = client.Record{Key: fmt.Append(nil, (i*500+k)%20_000), Value: make([]byte, 100)}
		}
		if h.check(nil, h.c.Produce(ctx, "t", records...)); i%15 == 10 {
			h.check(h.c.Admin().RollTopic(ctx, &v1.RollTopicRequest{Topic: "t"}))
		}
	}
	h.enableKeyIndex()
	h.awaitKeyIndex()
	for _, url := range cluster.URLs() {
		api := malachiv1connect.NewFetchServiceClient(
			connect.NewClient(connecthttp.NewTransport(http.DefaultClient, url)),
		)
		for key, want := range map[string]int{"0": 2, "9999": 2, "15000": 1, "absent": 0} {
			filter := &v1.Filter{Key: &v1.Payload{Form: &v1.Payload_Text{Text: key}}}
			testwait.NoError(t, "the broker uses the index", func() error {
				last, err := api.ReadLast(ctx, &v1.ReadLastRequest{Topic: "t", Filter: filter})
				if err != nil || len(last.GetRecords()) != want || last.GetHasOlder() ||
					last.GetScannedBytes() > 200_000 {
					return fmt.Errorf("ReadLast of %s: %v: %w", key, last, err)
				}
				page, err := api.Fetch(ctx, &v1.FetchRequest{Topic: "t", Filter: filter})
				if err != nil || len(page.GetRecords()) != want || page.GetScannedBytes() > 200_000 {
					return fmt.Errorf("Fetch of %s: %v: %w", key, page, err)
				}
				return nil
			})
		}
	}
	for i := range 20 { // the index may not have these yet
		h.check(nil, h.c.Produce(ctx, "t", client.Record{Key: []byte("0"), Value: []byte{byte(i)}}))
		if r, _, err := h.c.Get(ctx, "t", []byte("0")); err != nil || len(r.Value) != 1 || r.Value[0] != byte(i) {
			t.Fatalf("after write %d: %v, %v", i, r, err)
		}
	}
}
