package upgrade

import (
	"errors"
	"fmt"
	"maps"
	"strconv"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const accountsTopic = "accounts"

// accounts is a topic that gets transactions and partitions through brokers of both versions. The
// values of each key count up from 0.
type accounts struct {
	t          *testing.T
	brokers    []*broker
	partitions int32
	sequence   uint64
	committed  map[string]int // records, by key
}

func newAccounts(t *testing.T, brokers []*broker) *accounts {
	t.Helper()
	testcluster.Call(t, connect(t, "none", brokers...).Admin().CreateTopic,
		&v1.CreateTopicRequest{Name: accountsTopic, KafkaPartitions: 1, Partitioner: "xxhash"})
	return &accounts{t: t, brokers: brokers, partitions: 1, committed: map[string]int{}}
}

// transactAndAddPartitions adds a partition through each broker, during a Kafka transaction and
// between native ones. It then reads the topic through each.
func (a *accounts) transactAndAddPartitions() {
	k := openKafka(a.t, a.brokers[0], kgo.TransactionalID("accountant"), kgo.DefaultProduceTopic(accountsTopic),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))
	for i, b := range a.brokers {
		c, commits := connect(a.t, "none", b), i != 1
		a.commitNative(c)
		record := kgo.KeyStringRecord(fmt.Sprint("kafka-", a.partitions), "0")
		if err := errors.Join(k.BeginTransaction(), k.ProduceSync(a.t.Context(), record).FirstErr()); err != nil {
			a.t.Fatal(err)
		}
		a.partitions++
		testcluster.Call(a.t, c.Admin().UpdateTopic,
			&v1.UpdateTopicRequest{
				Name: accountsTopic, KafkaPartitions: &a.partitions, Accept: []string{"moved-keys"},
			})
		if err := k.EndTransaction(a.t.Context(), kgo.TransactionEndTry(commits)); err != nil {
			a.t.Fatal(err)
		}
		if commits {
			a.committed[string(record.Key)]++
		}
		a.commitNative(c)
	}
	for _, b := range a.brokers {
		a.checkRecords(connect(a.t, "none", b))
	}
}

// commitNative writes to several keys. Every other transaction names a partition, so its keys are
// placed before its commit.
func (a *accounts) commitNative(c *client.Client) {
	text := func(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }
	write := &v1.TopicWrite{Topic: accountsTopic}
	add := func(key string, partition *int32) {
		value := strconv.Itoa(a.committed[key])
		write.Records = append(write.Records, &v1.Record{Key: text(key), Value: text(value), ToPartition: partition})
		a.committed[key]++
	}
	for i := range 16 {
		add(fmt.Sprint("native-", i), nil)
	}
	a.sequence++
	if a.sequence%2 == 0 {
		add(fmt.Sprint("named-", a.sequence), new(a.partitions-1))
	}
	req := &v1.TransactRequest{Producer: "teller", Sequence: a.sequence, Writes: []*v1.TopicWrite{write}}
	testwait.NoError(a.t, "the transaction is committed", func() error {
		_, err := c.Transactions().Transact(a.t.Context(), req)
		return err
	})
}

func (a *accounts) checkRecords(c *client.Client) {
	reader, err := c.Consume(accountsTopic, client.ConsumeConfig{ExitAtEnd: true, FailOnGap: true})
	if err != nil {
		a.t.Fatal(err)
	}
	stored := map[string]int{}
	for r, err := range reader.Records(a.t.Context()) {
		if err != nil {
			a.t.Fatal(err)
		}
		if want := strconv.Itoa(stored[string(r.Key)]); string(r.Value) != want {
			a.t.Fatalf("key %s has the value %s instead of %s", r.Key, r.Value, want)
		}
		stored[string(r.Key)]++
	}
	if !maps.Equal(stored, a.committed) {
		a.t.Errorf("the keys have %v records, want %v", stored, a.committed)
	}
}
