package kafka

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/storage"
)

func TestUnfinishedNativeTransactionIsListedInEveryPartitionOfItsTopics(t *testing.T) {
	inv.Covers(t, "INV-B36")
	written, other := storage.TopicUID{1}, storage.TopicUID{2}
	open := transaction.Record{ID: "native", Stamp: 1, Native: true, State: transaction.Open}
	open.Targets = []transaction.Target{{Topic: written, Partitions: []int32{0}}}
	table := transaction.NewTable(transaction.Commit{}, []transaction.Record{open})
	for number := range int32(2) {
		if got := listWriters(table, written, number); len(got) != 1 {
			t.Errorf("partition %d has the writers %v, want one", number, got)
		}
	}
	if got := listWriters(table, other, 0); len(got) > 0 {
		t.Errorf("another topic has the writers %v, want none", got)
	}
}
