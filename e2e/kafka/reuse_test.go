package kafka

import (
	"fmt"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestOffsetOfADeletedTopicHidesNoRecordOfItsSuccessor(t *testing.T) {
	inv.Covers(t, "INV-W1")
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	c.send(spread("t", 0, 5, 1)...)
	for round, partitions := range []int32{2, 0} {
		old := place{0, c.findOffset("t", 0, latest)}
		testcluster.Call(t, c.native.Admin().DeleteTopic, &v1.DeleteTopicRequest{Name: "t"})
		testcluster.Call(t, c.native.Admin().CreateTopic,
			&v1.CreateTopicRequest{Name: "t", Nonce: fmt.Sprint(round), KafkaPartitions: partitions})
		if partitions == 0 {
			c.repartition("t", 1)
		}
		sent := ledger{}.add(c.send(spread("t", 0, 10, 1)...)...)

		page, _ := c.dial(0).fetch("t", old, 1<<20)
		check(t, page.Err)
		sent.wantEqual(t, page.Records)

		check(t, c.dial(0).commit("g", "t", old, "")) // a commit that arrives late
		c.wantLag(10)
		k := c.connect(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit(),
			kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()))
		sent.wantEqual(t, c.poll(k, 10))
		k.LeaveGroup()
		check(t, c.dial(0).deleteGroup("g"))
	}
}
