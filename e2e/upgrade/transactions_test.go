package upgrade

import (
	"errors"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The formats of feature level 19: the topic "ledger" has a native transaction, and a Kafka
// transaction for it is open.

const (
	transactionsLevel = 19
	openTransaction   = "sink"
)

// appendToLedger sends a transaction of the native producer, and reports whether it is a duplicate.
func appendToLedger(t *testing.T, c *client.Client, sequence uint64, value string) bool {
	t.Helper()
	records := []*v1.Record{{Value: &v1.Payload{Form: &v1.Payload_Text{Text: value}}}}
	return testcluster.Call(t, c.Transactions().Transact, &v1.TransactRequest{
		Producer: "teller", Sequence: sequence, Writes: []*v1.TopicWrite{{Topic: "ledger", Records: records}},
	}).GetDuplicate()
}

func writeTransactions(t *testing.T, b *broker) {
	t.Helper()
	c := connect(t, "none", b)
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "ledger", KafkaPartitions: 1})
	appendToLedger(t, c, 1, "a")
	k := openKafka(t, b, kgo.TransactionalID(openTransaction), kgo.TransactionTimeout(time.Hour))
	if err := errors.Join(k.BeginTransaction(),
		k.ProduceSync(t.Context(), &kgo.Record{Topic: "ledger", Value: []byte("b")}).FirstErr()); err != nil {
		t.Fatal(err)
	}
}

// commitOpenTransaction does what Flink does after a restart.
func commitOpenTransaction(t *testing.T, b *broker, c *client.Client) {
	t.Helper()
	k := openKafka(t, b)
	open := testcluster.Call(t, c.Transactions().GetTransaction, &v1.GetTransactionRequest{Id: openTransaction}).
		GetTransaction()
	end := &kmsg.EndTxnRequest{
		TransactionalID: openTransaction,
		ProducerID:      open.GetProducerId(),
		ProducerEpoch:   int16(open.GetProducerEpoch()),
		Commit:          true,
	}
	testwait.NoError(t, "the open transaction is committed", func() error {
		res, err := end.RequestWith(t.Context(), k)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(res.ErrorCode)
	})
}

// checkTransactions expects that a bucket has neither the open transaction nor the sequence.
func checkTransactions(t *testing.T, b *broker, c *client.Client, restored bool) {
	t.Helper()
	want, got := "ac", ""
	if !restored {
		want = "abc"
		if !appendToLedger(t, c, 1, "a") {
			t.Error("the release's transaction is not recognized")
		}
		commitOpenTransaction(t, b, c)
	}
	appendToLedger(t, c, 2, "c")
	reader, err := c.Consume("ledger", client.ConsumeConfig{ExitAtEnd: true, FailOnGap: true})
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range reader.Records(t.Context()) {
		got += string(r.Value)
		if err != nil {
			t.Fatal(err)
		}
	}
	if got != want {
		t.Errorf("the ledger has %q, want %q", got, want)
	}
}
