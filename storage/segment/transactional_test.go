package segment

import (
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// Released brokers refuse the flag, and must compute the same footers of version 1.
func TestOnlyVersion2FootersShowTransactions(t *testing.T) {
	for _, isVersion2 := range []bool{false, true} {
		summary := NewSummary(Header{IndexesTimes: isVersion2}, 100)
		for i, producer := range []storage.ProducerID{{1}, producers.LaneID(1, 0), {1}} {
			h := batch.Header{Base: summary.End.Next(), Records: 1, Producer: producer}
			if err := summary.Add(&h, make([]byte, batch.HeaderSize)); err != nil {
				t.Fatal(err)
			}
			got, err := ParseFooter(summary.Footer(), 100)
			if want := isVersion2 && i > 0; err != nil || got.Transactional != want {
				t.Errorf("version 2 is %t, batch %d: got %t, %v", isVersion2, i, got.Transactional, err)
			}
		}
	}
}
