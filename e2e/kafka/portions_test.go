package kafka

import (
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestRequestOfSeveralPortionsIsStored(t *testing.T) {
	inv.Covers(t, "INV-L3")
	t.Parallel()
	const partitions = 12
	c := start(t, testcluster.New(t, 1))
	for topic, options := range map[string][]kgo.Opt{
		"plain":         {kgo.ProducerBatchCompression(kgo.NoCompression())},
		"compressed":    nil,
		"transactional": {kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.TransactionalID("a")},
		"both":          {kgo.TransactionalID("b")},
	} {
		c.createPartitioned(topic, partitions)
		k := c.connect(append(options, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ManualFlushing(),
			kgo.TransactionTimeout(time.Hour))...)
		isTransactional := k.BeginTransaction() == nil
		var sent kgo.FirstErrPromise
		for _, size := range []int{1, 990_000} { // the client sends them together once it knows the topic
			for p := range int32(partitions) {
				record := &kgo.Record{Topic: topic, Partition: p, Value: make([]byte, size)}
				k.Produce(t.Context(), record, sent.Promise())
			}
			check(t, k.Flush(t.Context()))
		}
		check(t, sent.Err())
		if isTransactional {
			check(t, k.EndTransaction(t.Context(), kgo.TryCommit))
		}
		c.wantCount(topic, 2*partitions)
	}
}

func TestLargeRequestWithoutAWriteGrantGetsAnError(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t, "t")
	w, _ := c.signIn(c.addUser(&v1.User{Name: "reader", Grants: &v1.Grants{Read: []string{"t"}}}))
	large := request("t", 0, 0, kmsg.Record{Value: make([]byte, 1e6)})
	for range 2 {
		wantError(t, w.produce(large), kerr.TopicAuthorizationFailed)
	}
	c.wantCount("t", 0)
}
