package world

import (
	"context"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// A degraded broker fails to upload only if it is cut off from the topic's metadata leader. So the
// test cuts each link in turn, and has segments on all brokers and topics in all shards.
func TestFlushDoesNotWaitForADegradedBroker(t *testing.T) {
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		all, topics := f.Brokers(), []string{"a", "b", "c", "d", "e", "f"}
		for i, b := range all {
			for _, topic := range topics {
				f.createTopic(topic)
				for key := range byte(8) {
					f.check(f.Client.Produce(f.newContext(), topic, client.Record{Key: []byte{key}}))
				}
			}
			f.Net.Cut(b.Host, all[(i+1)%len(all)].Host)
			f.Sleep(15 * time.Second)
			for _, topic := range topics {
				if err := f.flushWithin(time.Minute, topic); err != nil {
					f.t.Fatalf("topic %s is not flushed while a link of %s is cut: %v", topic, b.Name, err)
				}
			}
			f.Net.Heal()
			f.Sleep(15 * time.Second)
		}
	})
}

func (f *fixture) flushWithin(limit time.Duration, topic string) error {
	ctx, cancel := context.WithTimeout(f.t.Context(), limit)
	defer cancel()
	for ; ; f.Sleep(time.Second) {
		_, err := f.Client.Admin().FlushTopic(ctx, &v1.FlushTopicRequest{Topic: topic})
		if err == nil || ctx.Err() != nil {
			return err
		}
	}
}
