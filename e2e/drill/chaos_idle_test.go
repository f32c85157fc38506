package drill

import (
	"context"
	"fmt"
	"sync"

	"github.com/malachilog/malachi/client"
)

// idleTopic is new, and has an empty open segment in every range. Neither their age nor a write
// replaces such segments, so they keep their replicas until the brokers notice that those no longer
// suffice.
type idleTopic struct {
	number    int
	name, uid string
}

const idleRanges = 1 << maxDepth

// renewIdleTopic replaces the idle topic in a cluster with zones.
func (x *chaos) renewIdleTopic() {
	if len(x.zones) == 0 {
		return
	}
	if x.idle.uid != "" {
		x.deleteTopic(x.idle.name, x.idle.uid)
	}
	x.idle.number++
	x.idle.name = fmt.Sprint("idle-", x.idle.number)
	x.idle.uid = x.createTopic(x.idle.name, idleRanges, untieredPolicy, x.idle.name)
	x.retry("open the segments of "+x.idle.name, func() error {
		ranges := map[string]bool{}
		x.administer("list the segments of "+x.idle.name, func(ctx context.Context, api adminAPI) error {
			segments, err := listAllSegments(ctx, api, x.idle.name)
			for _, s := range segments {
				ranges[s.GetRange()] = true
			}
			return err
		})
		if len(ranges) != idleRanges {
			return fmt.Errorf("%d of %d ranges have a segment", len(ranges), idleRanges)
		}
		return nil
	})
}

// awaitAllRanges is awaitProgress that also writes and reads the idle topic, if there is one. It
// then renews that topic, whose segments are thus placed on the brokers that are left.
func (x *chaos) awaitAllRanges(when string, waited delays) {
	if len(x.zones) == 0 {
		x.awaitProgress(when, waited)
		return
	}
	h := newHistory(x.idle.name, x.t.Errorf)
	h.live = []*view{h.newView("sdk-read")}
	ctx, cancel := context.WithCancel(x.t.Context())
	var clients sync.WaitGroup
	producer, consumer := x.newSDK(x.idle.number), x.newSDK(x.idle.number+1)
	stopClients := sync.OnceFunc(func() {
		cancel()
		clients.Wait()
		_, _ = producer.Close(ctx), consumer.Close(ctx) // nothing is left to flush
	})
	defer stopClients()
	for _, key := range spreadKeys(sdkWriter) {
		record := client.Record{Key: []byte(key), Value: []byte(h.recordSend(key))}
		clients.Go(func() {
			if err := producer.Produce(ctx, h.topic, record); err == nil {
				h.recordAck(key)
			} else if ctx.Err() == nil {
				x.reportFailure("produce to "+h.topic, err)
			}
		})
	}
	clients.Go(func() { x.readWithSDK(ctx, consumer, h.live[0]) })
	all := x.planGoals(1)
	all[h] = h.planGoal(0)
	x.awaitGoals(when, all, waited)
	stopClients()
	defer x.watchProgress(when, waited)()
	x.renewIdleTopic()
}
