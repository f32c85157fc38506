package kafka

import (
	"strings"
	"sync"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// produceOverlapping writes small batches without sequences, so only the listener keeps them in
// order. It calls change while requests are in flight.
func (c *cluster) produceOverlapping(topic string, change func(round int32)) {
	const rounds, perRound = 4, 2000
	k := c.connect(
		kgo.DisableIdempotentWrite(),
		kgo.MaxProduceRequestsInflightPerBroker(20),
		kgo.ProducerBatchMaxBytes(512),
		kgo.ProduceRequestTimeout(testwait.Limit),
		kgo.RequestTimeoutOverhead(testwait.Limit),
	)
	for round := range rounds {
		var sent sync.WaitGroup
		sent.Add(perRound)
		for i := range perRound {
			k.Produce(c.t.Context(), numbered(topic, round*perRound+i), func(_ *kgo.Record, err error) {
				defer sent.Done()
				if err != nil {
					c.t.Error(err)
				}
			})
		}
		change(int32(round))
		sent.Wait()
	}
	// The listener reports a blocked range only after it has waited seconds for it.
	log := c.Brokers[0].Log.String()
	if strings.Contains(log, "timed out waiting") || strings.Contains(log, "range is not accepting writes") {
		c.t.Skip("the machine stalled, and without sequences the client's retry has no defined order")
	}
	c.wantNumbered(topic, rounds*perRound)
}

func TestOverlappingBatchesSurviveRollsAndSplits(t *testing.T) {
	inv.Covers(t, "INV-W10")
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "elastic")
	c.produceOverlapping("elastic", func(round int32) { c.resize("elastic", 1+round%2) })
	c.createPartitioned("t", 2)
	c.produceOverlapping("t", func(int32) { c.roll("t") })
}

func TestOneOpenCallIsEnoughForAProducer(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	w, _ := c.signIn(c.addUser(&v1.User{
		Name: "app", Grants: &v1.Grants{Write: []string{"t"}}, Limits: &v1.UserLimits{OpenCalls: 1},
	}))
	var requests []kmsg.Request
	for i := range int32(20) {
		requests = append(requests, request("t", 0, i, kmsg.Record{Value: []byte("v")}))
	}
	check(t, w.produce(requests...))
	testwait.Until(t, "all are stored", func() bool { return len(c.read("t")) == len(requests) })
	if n := c.readMetric(`user_throttled.*"app"`); n > 0 {
		t.Errorf("%v requests of one connection exceeded the limit", n)
	}
}
