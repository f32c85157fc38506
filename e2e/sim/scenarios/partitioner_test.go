package scenarios

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	partitioning "github.com/malachilog/malachi/internal/core/partition"
)

// A native key settles the partitioner before a writer with another one starts. No broker watches
// that writer, so each must find its keys in a sealed segment, behind native ones.
func TestEveryBrokerRefusesToSeparateAKeyFromItsValue(t *testing.T) {
	inv.Covers(t, "INV-F5")
	simulate(t, setup{}, func(f *fixture) {
		f.createPartitioned("")
		produce := malachiv1connect.NewProduceServiceClient(f.connectTo(f.Running()[0])).Produce
		call(f, produce, newKeyedRequest("native"))
		misplaced := &v1.ProduceRequest{Topic: topic}
		for i := range 4 {
			key := fmt.Sprint("user", i)
			away := 1 - partitioning.Topic{Count: 2}.HomeOf([]byte(key))
			misplaced.Records = append(misplaced.Records, &v1.Record{Key: text(key), ToPartition: &away})
		}
		call(f, produce, misplaced)
		call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: topic})
		f.Sleep(5 * time.Second) // until the next sample is due

		var updates sync.WaitGroup
		for _, b := range f.Running() {
			service := malachiv1connect.NewProduceServiceClient(f.connectTo(b))
			for _, r := range misplaced.GetRecords() {
				updates.Go(func() {
					req := &v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{Key: r.GetKey()}}}
					_, err := service.Produce(f.ctx, req)
					if err == nil || client.AsError("", err).Reason != v1.Reason_CONFLICT {
						f.t.Errorf("the update of %s through %s: %v", r.GetKey().GetText(), b.Name, err)
					}
				})
			}
		}
		updates.Wait()
	})
}
